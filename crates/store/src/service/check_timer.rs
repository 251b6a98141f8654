//! Paces the background checks whose result depends only on the store and the shared settings.
//!
//! A check after each write would slow down a busy member, and a periodic one would keep waking an
//! idle member. So a check runs after a change, but at most once per [`INTERVAL`].

use std::future::pending;
use std::time::Duration;

use raftkv_log::Handle;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::settings::SharedSettings;
use crate::state_machine::Store;

/// The shortest time between two checks, and the longest from a change to the next check.
const INTERVAL: Duration = Duration::from_millis(100);

/// Tells one task when to check again. Create it before the first check, so that it misses nothing.
pub struct CheckTimer {
    state: watch::Receiver<()>,
    settings: watch::Receiver<SharedSettings>,
}

impl CheckTimer {
    pub fn new(log: &Handle<Store>) -> Self {
        CheckTimer { state: log.watch_state(), settings: log.watch_settings() }
    }

    /// Waits for [`INTERVAL`], and then until something has changed since the last check.
    pub async fn due(&mut self) {
        sleep(INTERVAL).await;
        tokio::select! {
            biased;
            Ok(()) = self.state.changed() => {}
            Ok(()) = self.settings.changed() => {}
            // The member has stopped.
            else => pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::pin::pin;

    use raftkv_log::TestCluster;
    use tokio::time::{Instant, timeout};

    use super::*;
    use crate::Service;

    const MINUTE: Duration = Duration::from_secs(60);

    #[tokio::test(start_paused = true)]
    async fn check_is_due_only_after_a_change() {
        let state = watch::Sender::new(());
        let settings = watch::Sender::new(SharedSettings::default());
        let mut timer = CheckTimer { state: state.subscribe(), settings: settings.subscribe() };

        let began = Instant::now();
        state.send_replace(());
        timeout(MINUTE, timer.due()).await.unwrap();
        assert_eq!(began.elapsed(), INTERVAL);

        {
            let mut due = pin!(timer.due());
            timeout(MINUTE, &mut due).await.expect_err("nothing has changed");
            settings.send_replace(SharedSettings::default());
            timeout(Duration::ZERO, due).await.expect("the interval has already passed");
        }

        drop((state, settings));
        timeout(MINUTE, timer.due()).await.expect_err("the member has stopped");
    }

    #[tokio::test(start_paused = true)]
    async fn idle_service_wakes_once_per_second() {
        let mut cluster = TestCluster::start_comparing(3, |store: &Store| store.expect_loaded().clone());
        let leader = cluster.leader().await;
        let service = Service::new(leader, cluster.handle(leader), 1024);
        let mut background = pin!(async { tokio::join!(service.run(), service.clone().lead()) });
        let mut wake_ups = 0;
        let counted = poll_fn(|context| {
            wake_ups += 1;
            background.as_mut().poll(context)
        });
        timeout(MINUTE, counted).await.unwrap_err();
        assert!(wake_ups < 80, "{wake_ups} wake-ups in a minute");
    }
}
