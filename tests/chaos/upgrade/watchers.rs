//! Watchers that stay connected until their member stops, and then resume.
//!
//! They follow the number that the lock holders increment. Each must see 1, 2, 3 and so on, without
//! a gap or a duplicate. One uses `/v1` and fails over. Each member also has an etcd watcher that
//! waits for it, and so resumes from the history that the member's previous version has recorded.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures_util::future::{try_join, try_join_all};
use raftkv_client::{Client, Range};
use raftkv_etcd_proto::etcdserverpb::watch_request::RequestUnion;
use raftkv_etcd_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use raftkv_test_support::grpc::{Error, Responses};
use tokio::time::{Instant, sleep};

use super::locks::NUMBER_KEY;
use crate::clients::grpc::{self, unless_unavailable};
use crate::run::{Endpoint, Run};

const HTTP_COUNTER: &str = "HTTP events";
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Shorter than the time after which the gRPC client panics on a silent stream.
const LAST_EVENT_TIMEOUT: Duration = Duration::from_secs(20);

fn etcd_counter(member: Endpoint) -> String {
    format!("etcd events at member {}", member.id)
}

/// Returns the names of the counters of each watcher's events.
pub fn counters(run: &Run) -> Vec<String> {
    run.members().into_iter().map(etcd_counter).chain([HTTP_COUNTER.to_owned()]).collect()
}

/// Runs all watchers. Returns only if one fails.
pub async fn follow(run: &Run, client: &Client) -> anyhow::Result<()> {
    let etcd_watchers = run.members().into_iter().map(|member| follow_etcd(run, member));
    try_join(follow_http(run, client), try_join_all(etcd_watchers)).await.context("a watcher failed")?;
    Ok(())
}

/// Waits until every watcher has seen the `last` number.
pub async fn wait_for(run: &Run, last: u64) -> anyhow::Result<()> {
    let deadline = Instant::now() + LAST_EVENT_TIMEOUT;
    for counter in counters(run) {
        while run.counted(&counter) < last {
            ensure!(Instant::now() < deadline, "only {} of {last} {counter} arrived", run.counted(&counter));
            sleep(RETRY_DELAY).await;
        }
    }
    Ok(())
}

/// Counts an event, whose value must be the next number.
fn record(run: &Run, counter: &str, value: &[u8]) -> anyhow::Result<()> {
    let seen = run.counted(counter);
    let value = String::from_utf8_lossy(value);
    ensure!(value == (seen + 1).to_string(), "among the {counter}, {value:?} follows {seen}");
    run.count(counter, 1);
    Ok(())
}

async fn follow_http(run: &Run, client: &Client) -> anyhow::Result<()> {
    let mut watch = client.watch(Range::Key(NUMBER_KEY.into()), Some(1)).await?;
    loop {
        for event in watch.next().await?.events {
            record(run, HTTP_COUNTER, &event.put.context("the number was deleted")?.value)?;
        }
    }
}

async fn follow_etcd(run: &Run, member: Endpoint) -> anyhow::Result<()> {
    let mut next_revision = 1;
    loop {
        if let Some(mut stream) = unless_unavailable(open(run, member, next_revision).await)? {
            while let Some(response) = unless_unavailable(stream.next::<WatchResponse>().await)?.flatten() {
                ensure!(!response.canceled, "member {} canceled a watch: {response:?}", member.id);
                for event in response.events {
                    let entry = event.kv.context("an event has no key")?;
                    record(run, &etcd_counter(member), &entry.value)?;
                    next_revision = entry.mod_revision + 1;
                }
            }
        }
        sleep(RETRY_DELAY).await;
    }
}

async fn open(run: &Run, member: Endpoint, start_revision: i64) -> Result<Responses, Error> {
    let create = WatchCreateRequest { key: NUMBER_KEY.into(), start_revision, ..Default::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let client = grpc::connect(member.port, run.login.as_ref()).await?;
    client.open("/etcdserverpb.Watch/Watch", &[request]).await
}
