//! Remembers when the cluster last elected a leader, to the nearest sample.

use std::mem;
use std::ops::Range;

use raftkv_log::Leadership;
use tokio::time::Instant;

/// Detects elections by comparing each sample of the leadership with the previous sample.
pub struct Elections {
    leadership: Leadership,
    sampled: Instant,
    /// The most recent period in which the leadership changed or there was no leader. It runs from
    /// the sample before that period to the sample that saw its end, or to the latest sample if
    /// there is still no leader.
    pub last: Option<Range<Instant>>,
}

impl Elections {
    pub fn new() -> Self {
        Elections { leadership: Leadership::default(), sampled: Instant::now(), last: None }
    }

    pub fn sample(&mut self, leadership: Leadership) {
        let has_changed = mem::replace(&mut self.leadership, leadership) != leadership;
        let previous = mem::replace(&mut self.sampled, Instant::now());
        if has_changed || leadership.leader.is_none() {
            let ongoing = self.last.take().filter(|election| election.end == previous);
            self.last = Some(ongoing.map_or(previous, |election| election.start)..self.sampled);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use raftkv_log::MemberId;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn election_covers_only_the_time_without_a_leader() {
        let mut elections = Elections::new();
        let start = Instant::now();
        for leader in [None, Some(1), Some(1), None, None, Some(2), Some(2)] {
            tokio::time::advance(Duration::from_secs(1)).await;
            elections.sample(Leadership { leader: leader.map(MemberId), ..Leadership::default() });
        }
        assert_eq!(elections.last, Some(start + Duration::from_secs(3)..start + Duration::from_secs(6)));
    }
}
