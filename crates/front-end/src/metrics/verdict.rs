//! Exports the *verdict*, the health assessment that `raftkv status` shows, as metrics. The alerts
//! in `deploy/prometheus/` are built on them.
//!
//! A verdict takes a call to each peer, so a member computes it only for a scrape. If that takes
//! too long, as with a frozen peer, the scrape gets the previous verdict. The member then keeps
//! computing verdicts in the background, so that the next scrapes find a recent one without a wait.

use std::time::Duration;

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use raftkv_diagnosis::Verdict;
use raftkv_log::metrics::add;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use super::gauge;

/// How long a scrape waits for a new verdict.
const WAIT_MAX: Duration = Duration::from_millis(500);

/// The pause after each verdict, which limits the calls that an anonymous client can cause.
const PAUSE: Duration = Duration::from_secs(2);

/// A scrape accepts a verdict of this age without a wait. It covers the pause and a slow verdict.
const FRESH_AGE_MAX: Duration = Duration::from_secs(6);

/// How long a scrape keeps slow verdicts coming, and the age at which a verdict is dropped.
const SCRAPE_INTERVAL_MAX: Duration = Duration::from_secs(150);

/// If the node takes longer than this, it counts as not responding.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(10);

/// The last verdict, and the means to ask for the next one.
#[derive(Debug, Default)]
pub struct VerdictCache {
    scraped: Notify,
    last: watch::Sender<Option<CachedVerdict>>,
}

#[derive(Debug, Clone)]
pub(super) struct CachedVerdict {
    /// `None` if the node has not responded.
    pub verdict: Option<Verdict>,
    computed_at: Instant,
}

impl VerdictCache {
    /// Computes the verdicts that the scrapes need. Never returns.
    pub async fn refresh<E, F: Future<Output = Result<Verdict, E>>>(&self, compute: impl Fn() -> F) {
        loop {
            self.scraped.notified().await;
            let end = Instant::now() + SCRAPE_INTERVAL_MAX;
            let mut is_slow = true;
            while is_slow && Instant::now() < end {
                let start = Instant::now();
                let verdict = timeout(VERDICT_TIMEOUT, compute()).await.ok().and_then(Result::ok);
                is_slow = start.elapsed() >= WAIT_MAX;
                self.last.send_replace(Some(CachedVerdict { verdict, computed_at: Instant::now() }));
                sleep(PAUSE).await;
            }
        }
    }

    /// Returns the verdict for a scrape, or `None` if there is only an outdated one.
    pub(super) async fn get(&self) -> Option<CachedVerdict> {
        self.scraped.notify_one();
        let is_younger = |cached: &CachedVerdict, age| cached.computed_at.elapsed() < age;
        let mut last = self.last.subscribe();
        let fresh = last.wait_for(|last| last.as_ref().is_some_and(|cached| is_younger(cached, FRESH_AGE_MAX)));
        // After the timeout, the previous verdict must do.
        drop(timeout(WAIT_MAX, fresh).await);
        self.last.borrow().clone().filter(|cached| is_younger(cached, SCRAPE_INTERVAL_MAX))
    }
}

/// Adds the metrics of a verdict. Without a verdict, `accepts_writes` is 0.
pub fn sample(to: &mut Registry, verdict: Option<&Verdict>) {
    let accepts_writes = verdict.is_some_and(|verdict| verdict.accepts_writes);
    let tolerated_failures = verdict.map_or(0, |verdict| verdict.tolerated_failures);
    gauge(to, "accepts_writes", "1 if the cluster accepts writes, as far as this member can see", accepts_writes);
    gauge(
        to,
        "tolerated_failures",
        "Number of additional voter failures that the cluster can tolerate",
        tolerated_failures,
    );

    let problems: Family<[(&str, String); 2], Gauge> =
        add(to, "problem", "1 for each problem that `raftkv status` reports");
    for problem in verdict.iter().flat_map(|verdict| &verdict.problems) {
        let member = problem.member.map(|id| id.to_string()).unwrap_or_default();
        problems.get_or_create(&[("name", problem.name.clone()), ("member", member)]).set(1);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;
    use raftkv_log::MemberId;

    use super::*;

    const QUICK: Duration = Duration::from_millis(10);
    const FROZEN_PEER: Duration = Duration::from_secs(2);
    const HOUR: Duration = Duration::from_secs(3600);

    /// A member whose verdicts take `delay`, and have their number as the tolerated failures.
    #[derive(Default)]
    struct Member {
        cache: VerdictCache,
        delay: Mutex<Duration>,
        verdicts: Mutex<usize>,
    }

    impl Member {
        fn start(delay: Duration) -> Arc<Member> {
            let member = Arc::new(Member { delay: Mutex::new(delay), ..Member::default() });
            let shared = member.clone();
            tokio::spawn(async move { shared.cache.refresh(|| shared.verdict()).await });
            member
        }

        async fn verdict(&self) -> Result<Verdict, ()> {
            let delay = *self.delay.lock();
            sleep(delay).await;
            *self.verdicts.lock() += 1;
            Ok(Verdict {
                seen_by: MemberId(1),
                summary: String::new(),
                accepts_writes: true,
                tolerated_failures: *self.verdicts.lock(),
                problems: Vec::new(),
                members: Vec::new(),
                slow_parts: None,
            })
        }

        /// Returns the number of the verdict that a scrape gets, and its wait.
        async fn scrape(&self) -> (Option<usize>, Duration) {
            let start = Instant::now();
            let cached = self.cache.get().await;
            (cached.map(|cached| cached.verdict.unwrap().tolerated_failures), start.elapsed())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn each_scrape_gets_the_only_new_verdict() {
        let member = Member::start(QUICK);
        for (number, seconds) in (1..).zip([3600, 15, 60, 3600]) {
            sleep(Duration::from_secs(seconds)).await;
            assert_eq!(member.scrape().await, (Some(number), QUICK));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn frequent_scrapes_cause_a_verdict_every_2_s() {
        let member = Member::start(QUICK);
        for _ in 0..90 {
            member.scrape().await;
            sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(*member.verdicts.lock(), 5);
    }

    #[tokio::test(start_paused = true)]
    async fn frozen_peer_delays_one_scrape_by_500_ms() {
        let member = Member::start(QUICK);
        member.scrape().await;
        *member.delay.lock() = FROZEN_PEER;
        sleep(Duration::from_secs(60)).await;
        assert_eq!(member.scrape().await, (Some(1), WAIT_MAX));
        for seconds in [15, 60, 60, 60, 60, 60, 60] {
            let before = *member.verdicts.lock();
            sleep(Duration::from_secs(seconds)).await;
            let (number, wait) = member.scrape().await;
            assert!(number > Some(before) && wait.is_zero(), "verdict {number:?} after {wait:?}");
        }

        sleep(HOUR).await;
        let verdicts = *member.verdicts.lock();
        sleep(HOUR).await;
        assert_eq!(*member.verdicts.lock(), verdicts, "the scrapes have ended");
        assert_eq!(member.scrape().await, (None, WAIT_MAX), "the last verdict is outdated");
    }

    #[tokio::test(start_paused = true)]
    async fn hung_node_has_no_verdict_after_10_s() {
        let member = Member::start(HOUR);
        member.scrape().await;
        sleep(VERDICT_TIMEOUT).await;
        assert!(member.cache.get().await.unwrap().verdict.is_none());
    }
}
