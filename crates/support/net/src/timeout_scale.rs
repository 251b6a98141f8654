//! Lengthens the timeouts between members for a slow network.

use std::time::Duration;

/// The default timeouts suit election timeouts up to this one.
const ELECTION_TIMEOUT_DEFAULT: Duration = Duration::from_secs(1);

/// The factor by which a member lengthens each wait for a peer.
///
/// An operator with distant members raises the election timeout, and all other timeouts grow in
/// proportion. So a timeout that spans several shorter waits still outlasts them. A lower election
/// timeout does not shorten the other timeouts.
#[derive(Debug, Clone, Copy, Default)]
pub struct TimeoutScale {
    election_timeout: Duration,
}

impl TimeoutScale {
    pub fn new(election_timeout: Duration) -> Self {
        TimeoutScale { election_timeout }
    }

    /// Returns the timeout to use instead of `default`.
    pub fn apply(self, default: Duration) -> Duration {
        default.mul_f64(self.election_timeout.div_duration_f64(ELECTION_TIMEOUT_DEFAULT).max(1.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_grows_and_never_shrinks() {
        let scaled = |millis| TimeoutScale::new(Duration::from_millis(millis)).apply(Duration::from_secs(2));
        assert_eq!([0, 200, 1000, 1500, 10_000].map(scaled), [2, 2, 2, 3, 20].map(Duration::from_secs));
    }
}
