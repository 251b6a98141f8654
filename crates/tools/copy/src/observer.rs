//! Passes progress and warnings to the caller.

use std::fmt::Display;

/// The functions through which the caller follows a copy.
#[derive(Debug, Clone, Copy)]
pub struct Observer {
    /// Gets a warning or a note for the user. A line break in it belongs to a name.
    pub on_message: fn(String),
    /// Gets a note that has several lines.
    pub on_lines: fn(String),
    /// Learns that an activity begins. The result is dropped when the activity ends.
    pub on_activity: fn(Activity) -> ShowProgress,
}

/// Work that may take long.
#[derive(Debug, Clone, Copy)]
pub enum Activity {
    Reading,
    Writing,
}

/// How far an [`Activity`] is, in keys.
#[derive(Debug, Clone, Copy)]
pub struct Progress {
    pub done: usize,
    /// A read does not know its total.
    pub total: Option<usize>,
}

/// Gets the progress of one [`Activity`].
pub type ShowProgress = Box<dyn Fn(Progress)>;

impl Observer {
    pub(crate) fn warn(&self, message: impl Display) {
        (self.on_message)(message.to_string());
    }

    pub(crate) fn start_reading(&self) -> KeyCounter {
        KeyCounter { progress: Progress { done: 0, total: None }, show: (self.on_activity)(Activity::Reading) }
    }

    pub(crate) fn start_writing(&self, keys: usize) -> KeyCounter {
        let (progress, show) = (Progress { done: 0, total: Some(keys) }, (self.on_activity)(Activity::Writing));
        show(progress);
        KeyCounter { progress, show }
    }
}

/// Counts the keys of an activity, which ends when this is dropped.
pub(crate) struct KeyCounter {
    progress: Progress,
    show: ShowProgress,
}

impl KeyCounter {
    pub fn add(&mut self, keys: usize) {
        self.progress.done += keys;
        (self.show)(self.progress);
    }

    /// Takes over the progress of work that runs elsewhere.
    pub fn set(&mut self, done: usize, total: usize) {
        self.progress = Progress { done, total: Some(total) };
        (self.show)(self.progress);
    }
}
