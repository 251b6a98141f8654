//! Captures panic messages of simulated tasks, so that the oracle can report them.

use std::cell::RefCell;
use std::sync::Once;

thread_local! {
    static LAST: RefCell<String> = const { RefCell::new(String::new()) };
    static CAUGHT: RefCell<bool> = const { RefCell::new(false) };
}

/// Keeps the panics of this thread for [`last`] instead of printing them.
pub fn keep() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if CAUGHT.with_borrow(|caught| *caught) {
                LAST.with_borrow_mut(|last| *last = panic.to_string());
            } else {
                print(panic);
            }
        }));
    });
    CAUGHT.set(true);
}

/// Prints the panics of this thread again.
pub fn print() {
    CAUGHT.set(false);
}

/// Returns the last panic of this thread and forgets it.
pub fn last() -> String {
    LAST.take()
}
