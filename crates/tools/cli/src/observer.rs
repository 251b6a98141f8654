//! Shows the progress and the warnings of [`raftkv_copy`] on stderr.

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use raftkv_copy::{Activity, Observer, Progress, ShowProgress};

use crate::error::{warn, warn_in_lines};

pub const STDERR: Observer = Observer { on_message: warn, on_lines: warn_in_lines, on_activity: progress_bar };

/// Returns a bar that shows only on a terminal, and only until it is dropped.
fn progress_bar(activity: Activity) -> ShowProgress {
    let template = match activity {
        Activity::Reading => "reading {pos} keys",
        Activity::Writing => "writing {bar:40} {pos} of {len} keys",
    };
    let style = ProgressStyle::with_template(template).expect("the template is valid");
    let bar = ProgressBar::no_length().with_style(style).with_finish(ProgressFinish::AndClear);
    Box::new(move |Progress { done, total }| {
        if let Some(total) = total {
            bar.set_length(total as u64);
        }
        bar.set_position(done as u64);
    })
}
