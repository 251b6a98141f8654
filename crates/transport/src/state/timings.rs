//! Measures the round-trip time to a peer with the timing frames on the control streams of both
//! directions.
//!
//! For example, member 1 sends a timing frame with its clock reading, 5,000 ms. Member 2 sends its
//! own next timing frame 300 ms after member 1's frame has arrived, so it echoes 5,300 ms. If
//! member 1 receives the echo at 5,340 ms, the round trip took 40 ms. The clocks need not agree,
//! and no frame waits for a response.

use std::time::Duration;

use crate::protocol::version_8::Timing;

/// The state of the timing exchange with one process of a peer. In all methods, `now` is this
/// member's monotonic clock.
#[derive(Default)]
pub struct Timings {
    /// The clock reading in the peer's last timing frame, and the local time at which that frame
    /// arrived. Cleared once this member has echoed the reading.
    unechoed: Option<(u64, Duration)>,
    /// The peer's ping digest, from the last frame that completed a round trip. Cleared by
    /// `take_ping_digest`.
    ping_digest: Option<u64>,
}

impl Timings {
    /// Returns the frame to send now.
    pub fn next(&mut self, now: Duration, ping_digest: u64) -> Timing {
        let echo =
            |(sent_micros, arrived): (u64, Duration)| sent_micros.wrapping_add(micros(now.saturating_sub(arrived)));
        Timing { sent_micros: micros(now), echo_micros: self.unechoed.take().map_or(0, echo), ping_digest }
    }

    /// Records a frame from the peer. Returns the round-trip time, if the frame has an echo.
    pub fn receive(&mut self, timing: Timing, now: Duration) -> Option<Duration> {
        self.unechoed = Some((timing.sent_micros, now));
        if timing.echo_micros == 0 {
            return None;
        }
        let round_trip = now.checked_sub(Duration::from_micros(timing.echo_micros))?;
        self.ping_digest = Some(timing.ping_digest);
        Some(round_trip)
    }

    /// Returns the peer's digest, if the streams have measured a round trip since the last call.
    pub fn take_ping_digest(&mut self) -> Option<u64> {
        self.ping_digest.take()
    }
}

fn micros(time: Duration) -> u64 {
    time.as_micros() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip_excludes_the_wait_for_the_echo() {
        let at = Duration::from_millis;
        let (mut one, mut two) = (Timings::default(), Timings::default());
        assert_eq!(two.receive(one.next(at(5000), 1), at(90_000)), None);
        assert_eq!(one.receive(two.next(at(90_300), 2), at(5340)), Some(at(40)));
        assert_eq!([one.take_ping_digest(), one.take_ping_digest(), two.take_ping_digest()], [Some(2), None, None]);
        assert_eq!(one.receive(two.next(at(91_300), 2), at(6340)), None, "member 2 has received nothing since");
    }
}
