//! Tells a hung member from a slow cluster. Requests, renewals, watches and backups share this rule.
//!
//! A member is *hung* if it is silent for unusually long, and then loses a *race*: the client
//! probes that member first and the others a little later, and another one passes first. A probe
//! is a request for `/readyz`. It needs a quorum, so a member that is cut off cannot pass.
//!
//! For example, a follower freezes while it has a request. The client probes it after 0.4 s, and
//! probes the next member after 0.7 s. That one passes, so the request moves there. If the cluster
//! is merely slow, the first member passes thanks to its head start, and no request is repeated.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{Shared, select_all};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::http::Client;
use crate::liveness::Race;

/// The silence after which an open watch starts a race. A watch is often silent for long.
pub(crate) const WATCH_SILENCE: Duration = Duration::from_millis(2500);
/// Each race that the silent member wins doubles the silence before the next one, up to this time.
const DOUBLED_SILENCE_MAX: Duration = Duration::from_secs(3);

/// A member fails a probe by itself after 1 s, so a much longer head start would not help it.
const HEAD_START_MAX: Duration = Duration::from_millis(1500);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause after a failed probe is a quarter of the race's age, within these limits.
const PROBE_PAUSE_MIN: Duration = Duration::from_millis(250);
const PROBE_PAUSE_MAX: Duration = Duration::from_secs(5);

impl Client {
    /// Waits until a member counts as hung, and returns the member that replaces it.
    ///
    /// The caller has waited for the member since `since`. A race starts when the client has heard
    /// nothing from the member for `silence`. A race that another request has started counts, too.
    pub(crate) async fn until_hung(&self, member: usize, since: Instant, mut silence: Duration) -> usize {
        let races = async {
            loop {
                let suspicious_at = self.liveness.silent_since(member, since) + silence;
                if Instant::now() < suspicious_at {
                    sleep_until(suspicious_at).await;
                } else {
                    self.race(member).await;
                    silence = silence.max(DOUBLED_SILENCE_MAX.min(silence * 2));
                }
            }
        };
        tokio::select! {
            biased;
            winner = self.liveness.until_replaced(member, since) => winner,
            never = races => never,
        }
    }

    /// Returns the running race for a silent member, or starts one. It lasts until a member passes.
    pub(crate) fn race(&self, silent: usize) -> Shared<Race> {
        self.liveness.join_race(silent, || self.clone().run_race(silent).boxed().shared())
    }

    async fn run_race(self, silent: usize) {
        let head_start = HEAD_START_MAX.min(self.liveness.patience() * 3 / 4);
        let count = self.endpoints().len();
        let lane = |nth: usize| Box::pin(self.until_passed((silent + nth) % count, head_start * nth as u32));
        let ((), nth, _) = select_all((0..count).map(lane)).await;
        self.liveness.record_race(silent, (silent + nth) % count);
    }

    /// Probes a member after `delay`, and again until it passes.
    async fn until_passed(&self, member: usize, delay: Duration) {
        let began = Instant::now();
        sleep(delay).await;
        loop {
            let sent = Instant::now();
            if timeout(PROBE_TIMEOUT, self.probe(member)).await == Ok(true) {
                return self.liveness.record_time(sent);
            }
            sleep((began.elapsed() / 4).clamp(PROBE_PAUSE_MIN, PROBE_PAUSE_MAX)).await;
        }
    }
}
