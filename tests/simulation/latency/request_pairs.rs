//! Checks that requests in flight share their round trips and fsyncs, whatever else is sent between
//! them. Each pair of kinds goes through the front ends, on one connection and on two.
//!
//! `docs/performance.md` sums up the exceptions. The check also fails if one of them is obsolete.

use base64::prelude::{BASE64_STANDARD, Engine};
use futures_util::future::join;
use raftkv_cluster::MemberId;
use raftkv_etcd::testing::fuzzing::Connection;
use raftkv_redis::testing::run_pipeline;
use raftkv_store::Service;
use raftkv_store::testing::caller;
use tokio::time::Instant;

use self::Kind::{Etcd, Redis};
use self::Role::{Local, Read, Script, Sequential, Unscripted, Write};
use crate::latency::round_trips::{FSYNC, ROUND_TRIP, check_cluster, service};
use crate::world::{Millis, Shared, lock};

/// Requests of each kind in a pair.
const REQUESTS: u64 = 12;

/// A pair may take this many round trips, and this many fsyncs on each member.
const ROUND_TRIPS_MAX: u64 = 6;
const FSYNCS_MAX: u64 = 6;

/// `#` stands for a key that only this request uses.
#[derive(Debug, Clone, Copy)]
enum Kind {
    /// Commands, separated by commas.
    Redis(Role, &'static str),
    /// The gateway path and the request.
    Etcd(&'static str, &'static str),
}

/// How a Redis command takes part in a pipeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Local,
    Read,
    Write,
    Script,
    /// A read that cannot join a batch of scripts.
    Unscripted,
    /// Waits for the results of all earlier commands.
    Sequential,
}

const KINDS: &[Kind] = &[
    Redis(Write, "MSET # 1 a 1"),
    Redis(Write, "SET # 1 EX 3000 GET"),
    Redis(Write, "SET # 1,DEL #"),
    Redis(Write, "MULTI,INCR #,GET #,EXEC"),
    // Lua's time limit reads the real clock. This command takes the same path.
    Redis(Script, "INCRBYFLOAT # 1"),
    Redis(Read, "GET #"),
    Redis(Read, "DEL missing#"),
    Redis(Read, "MGET # a b c d e f g h"),
    Redis(Read, "MULTI,TTL #,EXEC"),
    Redis(Unscripted, "SCAN 0 MATCH #*,KEYS #*,DBSIZE"),
    Redis(Unscripted, "WAIT 1 0"),
    Redis(Local, "PING,SELECT 0,CLIENT GETNAME,UNWATCH,MULTI,DISCARD"),
    Redis(Sequential, "WATCH #,UNWATCH"),
    Redis(Sequential, "RANDOMKEY,ROLE"),
    Etcd("kv/put", r##"{"key":"#","value":"MQ==","prev_kv":true}"##),
    Etcd("kv/range", r##"{"key":"#"}"##),
    Etcd("kv/deleterange", r##"{"key":"#"}"##),
    Etcd("kv/txn", r##"{"compare":[{"key":"#","version":0}],"success":[{"request_delete_range":{"key":"#"}}]}"##),
    Etcd("watch", r##"{"create_request":{"key":"#"}}"##),
    Etcd("lease/grant", r#"{"TTL":3000}"#),
    Etcd("lease/keepalive", r#"{"ID":1}"#),
    Etcd("lease/timetolive", r#"{"ID":1}"#),
    Etcd("lock/lock", r##"{"name":"#","lease":1}"##),
    Etcd("cluster/member/list", r#"{"linearizable":true}"#),
];

/// Returns whether each request of this pair needs a commit of its own, if they share a connection.
fn is_exception(pair: [Kind; 2]) -> bool {
    matches!(pair, [Redis(Write | Script, _), Redis(Sequential, _)] | [Redis(Script, _), Redis(Unscripted, _)])
}

impl Kind {
    /// Returns the requests. `side` keeps their keys apart from those of the other kind.
    fn requests(self, side: &str) -> Vec<String> {
        let request = |nth| match self {
            Redis(_, commands) => commands.replace('#', &format!("{side}{nth}")),
            Etcd(_, request) => request.replace('#', &BASE64_STANDARD.encode(format!("{side}{nth}"))),
        };
        (0..REQUESTS).map(request).collect()
    }

    /// Sends all requests at once, and waits for their responses.
    async fn send(self, service: &Service, connection: &Connection, requests: Vec<String>) {
        if let Etcd(path, _) = self {
            let responses = connection.send(path, requests.into_iter().map(Into::into).collect()).await;
            return assert_eq!(responses.len() as u64, REQUESTS, "{path}");
        }
        let commands = Vec::from_iter(requests.iter().flat_map(|commands| commands.split(',')));
        let replies = run_pipeline(service.clone(), caller(), &commands).await;
        assert!(!replies.lines().any(|line| line.starts_with('-')), "{replies}");
    }
}

async fn send_pair(service: &Service, [first, second]: [Kind; 2], connections: usize) {
    let etcd = [(); 2].map(|()| Connection::new(service.clone(), caller()));
    let (left, right) = (first.requests("left"), second.requests("right"));
    if matches!(first, Redis(..)) && connections == 1 {
        let interleaved = left.into_iter().zip(right).flat_map(<[String; 2]>::from).collect();
        return first.send(service, &etcd[0], interleaved).await;
    }
    join(first.send(service, &etcd[0], left), second.send(service, &etcd[connections - 1], right)).await;
}

/// Returns the pairs whose cost is not as stated.
async fn measure(world: &Shared, at_leader: bool) -> Vec<String> {
    let leader = MemberId::or_zero(service(world, 1).leadership().leader);
    let service = service(world, if at_leader { leader } else { leader % 3 + 1 });
    let count_fsyncs = || lock(world).host(leader).disk.syncs();
    let mut failures = Vec::new();
    for pair in (0..KINDS.len()).flat_map(|nth| KINDS[nth..].iter().map(move |second| [KINDS[nth], *second])) {
        let connections_min = if matches!(pair, [Redis(..), Etcd(..)]) { 2 } else { 1 };
        for connections in connections_min..=2 {
            let (start, fsyncs_before) = (Instant::now(), count_fsyncs());
            send_pair(&service, pair, connections).await;
            let (millis, fsyncs) = (start.elapsed().as_millis() as Millis, count_fsyncs() - fsyncs_before);
            let is_slow = millis > ROUND_TRIPS_MAX * ROUND_TRIP + FSYNCS_MAX * FSYNC || fsyncs > FSYNCS_MAX;
            if is_slow != (connections == 1 && is_exception(pair)) {
                failures.push(format!("{pair:?} on {connections} connections: {millis} ms, {fsyncs} fsyncs"));
            }
        }
    }
    failures
}

#[tokio::test(start_paused = true)]
#[ignore = "a long run, for scripts/check"]
async fn long_requests_at_a_follower_share_round_trips() {
    check_cluster(3, async |world| measure(world, false).await).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "a long run, for scripts/check"]
async fn long_requests_at_the_leader_share_round_trips() {
    check_cluster(3, async |world| measure(world, true).await).await;
}
