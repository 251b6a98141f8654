//! A separate type for each clock, so that mixing up two clocks is a compile error.
//! `docs/design/store.md` describes the rules of each clock.
//!
//! The clocks agree until the first outage. They then drift apart, because each clock skips a
//! different part of an outage. Only these functions convert between them:
//!
//! ```text
//! cluster ──▶ store     State::time_at, State::time_back_at, State::clock_back_at
//! Unix   ◀──▶ store     StoreTime::clock_at, StoreTime::unix_millis_at
//! cluster ──▶ renewal   RenewalClock::now
//! renewal ──▶ cluster   RenewalClock::cluster_instant_at
//! ```

use raftkv_cluster::Timestamp;
use serde::{Deserialize, Serialize};

/// While a deadline or a lease exists, the leader writes an entry at least this often.
pub const ENTRY_INTERVAL_MILLIS_MAX: u64 = 5000;

/// The minimum interval between two clock entries. Deadlines that are close together thus share an
/// fsync.
pub const ENTRY_INTERVAL_MILLIS_MIN: u64 = 3;

/// While leases exist, the store's clock advances by at most this much between two entries. A
/// longer gap means that the log could not commit an entry, so clients could not renew either.
pub const GAP_MILLIS_MAX: u64 = ENTRY_INTERVAL_MILLIS_MAX + 1000;

/// A reading of any one clock.
pub trait Instant: Copy + Ord {
    /// Returns the reading with this number of milliseconds.
    fn from_millis(millis: u64) -> Self;

    /// Returns the number of milliseconds.
    fn millis(self) -> u64;
}

/// Defines the type of a clock's readings, in milliseconds. All its arithmetic saturates.
macro_rules! instant {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        pub struct $name(pub u64);

        impl Instant for $name {
            fn from_millis(millis: u64) -> Self {
                Self(millis)
            }

            fn millis(self) -> u64 {
                self.0
            }
        }

        impl $name {
            /// Returns the instant that is `millis` later.
            pub fn after(self, millis: u64) -> Self {
                Self(self.0.saturating_add(millis))
            }

            /// Returns the instant that is `millis` earlier.
            pub fn before(self, millis: u64) -> Self {
                Self(self.0.saturating_sub(millis))
            }

            /// Returns the time from `earlier` to this instant, or 0 if `earlier` is later.
            pub fn millis_since(self, earlier: Self) -> u64 {
                self.0.saturating_sub(earlier.0)
            }
        }
    };
}

instant! {
    /// A reading of the cluster's clock. The leader stamps each entry with this clock.
    ClusterInstant
}

instant! {
    /// A reading of the store's clock. The deadlines of leases and relative TTLs use this clock.
    StoreInstant
}

instant! {
    /// A reading of the renewal clock. The deadlines in the leader's memory use this clock.
    RenewalInstant
}

instant! {
    /// A reading of the cluster's Unix time. Absolute deadlines use this clock.
    UnixInstant
}

impl ClusterInstant {
    /// Returns the monotonic part of the cluster's time.
    pub fn of(time: Timestamp) -> Self {
        ClusterInstant(time.clock_millis)
    }

    /// Returns how much of the time since `last` counts against leases, if no client could renew
    /// in between.
    pub fn counted_millis_since(self, last: Self) -> u64 {
        self.millis_since(last).min(GAP_MILLIS_MAX)
    }
}

/// The store's time. It is a [`Timestamp`] with the store's clock in place of the cluster's.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StoreTime {
    /// The clock for deadlines.
    pub clock: StoreInstant,
    /// The wall-clock time since 1970.
    pub unix_millis: u64,
}

impl StoreTime {
    /// Returns the clock for absolute deadlines.
    pub fn unix(self) -> UnixInstant {
        UnixInstant(self.unix_millis)
    }

    /// Converts an absolute deadline to the store's clock. The result holds until the next outage.
    pub fn clock_at(self, deadline: UnixInstant) -> StoreInstant {
        self.clock.after(deadline.millis_since(self.unix())).before(self.unix().millis_since(deadline))
    }

    /// Converts a deadline to Unix time.
    pub fn unix_millis_at(self, deadline: StoreInstant) -> u64 {
        deadline.0.saturating_add(self.unix_millis).saturating_sub(self.clock.0)
    }
}
