//! Lets blocking work take simulated time, so that other requests overlap with it. Such work hashes
//! a password, runs a script or a long read, applies a slow entry, or accesses a snapshot.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use fastrand::Rng;

use crate::world::Millis;

thread_local! {
    static RNG: RefCell<Rng> = const { RefCell::new(Rng::with_seed(0)) };
    static MILLIS_MAX: Cell<Millis> = const { Cell::new(0) };
}

/// From now on, each piece of blocking work takes up to `millis_max`.
pub fn slow_down(rng: Rng, millis_max: Millis) {
    RNG.set(rng);
    MILLIS_MAX.set(millis_max);
    raftkv_base::blocking::in_place_with_delay(|| {
        Duration::from_millis(RNG.with_borrow_mut(|rng| rng.u64(0..=MILLIS_MAX.get() / 2)))
    });
}
