//! Large writes on a link with limited bandwidth. The clock is simulated.

use raftkv_channels::{Applied, propose_channel, respond};
use raftkv_log::{Handle, LogPosition, MemberId};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::*;
use crate::command::Envelope;
use crate::{Leadership, Service};

const VALUE_BYTES: usize = 100_000;
const ROUND_TRIP: Duration = Duration::from_millis(50);

/// Returns a service whose log sends one write after the other, and commits each a round trip later.
fn behind_link(bytes_per_second: u32) -> Service {
    let (sender, mut requests) = propose_channel(1024);
    tokio::spawn(async move {
        let mut sent_at = Instant::now();
        while let Some(Request::Write { command, reply }) = requests.recv().await {
            sent_at = sent_at.max(Instant::now()) + Duration::from_secs(command.len() as u64) / bytes_per_second;
            tokio::spawn(async move {
                tokio::time::sleep_until(sent_at + ROUND_TRIP).await;
                respond(reply, Ok(Applied { position: LogPosition { index: 2, term: 1 }, output: Default::default() }));
            });
        }
    });
    let (_, leadership) = watch::channel(Leadership { leader: Some(MemberId(1)), ..Leadership::default() });
    Service::new(MemberId(1), Handle::new(sender, leadership, Member::start().applier.view(), Vec::new()), 1)
}

async fn put(service: Service, bytes: usize) -> Result<(), Error> {
    let value = vec![0; bytes];
    let envelope = Envelope::from(Command::Put { key: b"key", value: &value });
    service.session(&caller()).propose(&envelope, &[]).await.map(drop)
}

async fn burst(service: &Service) -> Vec<Result<(), Error>> {
    JoinSet::from_iter((0..64).map(|_| put(service.clone(), VALUE_BYTES))).join_all().await
}

/// The 64 writes of the load would fill the link for more than 10 s.
#[tokio::test(start_paused = true)]
async fn small_writes_overtake_a_bulk_load() {
    for client_timeout in [Duration::from_secs(60), Duration::from_millis(700)] {
        let service = behind_link(600_000);
        let mut load = JoinSet::new();
        for service in vec![service.clone(); 64] {
            load.spawn(async move {
                loop {
                    timeout(client_timeout, put(service.clone(), VALUE_BYTES)).await.ok();
                }
            });
        }
        for _ in 0..15 {
            assert_eq!(timeout(Duration::from_millis(1500), put(service.clone(), 10)).await, Ok(Ok(())));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn burst_fills_a_slow_link_and_the_rest_is_rejected() {
    let outcomes = burst(&behind_link(600_000)).await;
    let errors = Vec::from_iter(outcomes.into_iter().filter_map(Result::err));
    assert!((25..=34).contains(&errors.len()), "the link carries 30 of 64 writes in 5 s: {}", errors.len());
    assert!(errors.iter().all(|error| *error == Error::NotApplied(Rejection::Busy)), "{errors:?}");
}

#[tokio::test(start_paused = true)]
async fn single_write_beyond_the_window_succeeds() {
    assert_eq!(put(behind_link(300_000), 1 << 20).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn fast_link_soon_takes_all_writes_at_once() {
    let service = behind_link(1_000_000_000);
    for round_trips in [6, 1] {
        assert_eq!(timeout((round_trips + 1) * ROUND_TRIP, burst(&service)).await, Ok(vec![Ok(()); 64]));
    }
}
