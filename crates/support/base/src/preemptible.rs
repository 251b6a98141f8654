//! Lets a test switch threads between the steps of a hand-off.
//!
//! For example, one thread sets a flag and then wakes a task, while the task registers its waker
//! and then reads the flag. If both fields are [`Preemptible`], a test can interleave these four
//! steps in any order. `tests/support/interleavings/README.md` has the design.

use std::cell::Cell;
use std::ops::Deref;

use parking_lot::{Mutex, MutexGuard};

thread_local! {
    /// Set while a test simulates several threads as coroutines on this OS thread. The function
    /// switches between them.
    static SCHEDULER: Cell<Option<fn(ThreadState)>> = const { Cell::new(None) };
}

/// Whether the thread that calls the scheduler could continue.
#[derive(Debug, Clone, Copy)]
pub enum ThreadState {
    /// It is about to access a shared value.
    Runnable,
    /// It waits for a mutex, so another thread must run.
    Blocked,
}

/// A value that threads share. A test's scheduler may switch threads before each access. In a
/// release build, this is only the value.
#[derive(Debug, Default)]
pub struct Preemptible<T>(T);

impl<T> Preemptible<T> {
    /// Wraps a value.
    pub fn new(value: T) -> Self {
        Preemptible(value)
    }

    /// Returns the value.
    pub fn into_inner(self) -> T {
        self.0
    }
}

impl<T> Deref for Preemptible<T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        if let Some(switch) = scheduler() {
            switch(ThreadState::Runnable);
        }
        &self.0
    }
}

impl<T> Preemptible<Mutex<T>> {
    /// Locks the mutex. In a test, this yields to the holder until the mutex is free. Blocking
    /// would deadlock, because the holder is a coroutine on the same OS thread.
    #[inline]
    pub fn lock(&self) -> MutexGuard<'_, T> {
        if let Some(switch) = scheduler() {
            switch(ThreadState::Runnable);
            while self.0.is_locked() {
                switch(ThreadState::Blocked);
            }
        }
        self.0.lock()
    }
}

#[inline]
fn scheduler() -> Option<fn(ThreadState)> {
    if cfg!(debug_assertions) { SCHEDULER.get() } else { None }
}

/// Runs `test`, and meanwhile calls `switch` before each access to a [`Preemptible`] value on this
/// thread. A release build never calls `switch`.
pub fn with_scheduler<T>(switch: fn(ThreadState), test: impl FnOnce() -> T) -> T {
    SCHEDULER.set(Some(switch));
    let output = test();
    SCHEDULER.set(None);
    output
}
