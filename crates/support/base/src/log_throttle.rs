//! Rate limiting for log messages.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

const INTERVAL: Duration = Duration::from_secs(1);

/// Limits a log message to one line per second and suppresses the rest.
#[derive(Debug, Default)]
pub struct LogThrottle {
    last: Mutex<Option<Instant>>,
}

impl LogThrottle {
    /// Returns whether a line may be written now. If so, the caller must write it.
    pub fn is_due(&self) -> bool {
        self.is_due_at(Instant::now())
    }

    fn is_due_at(&self, now: Instant) -> bool {
        let mut last = self.last.lock();
        let is_due = last.is_none_or(|last| now.saturating_duration_since(last) >= INTERVAL);
        if is_due {
            *last = Some(now);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frequent_line_is_due_once_per_second() {
        let throttle = LogThrottle::default();
        let start = Instant::now();
        let due = (0..10_000).filter(|millis| throttle.is_due_at(start + Duration::from_millis(*millis))).count();
        assert_eq!(due, 10);
    }
}
