//! Members that hang, and members that are only slow.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::{Instant, advance, pause, resume, sleep, timeout};

use super::{ALL, OK, empty_response};
use crate::{Client, Error};

const PROBE: &str = "GET /readyz";
const DEADLINE: Duration = Duration::from_secs(60);

/// A response and its delay in milliseconds, or `None` for no response.
type Reply = Option<(u64, String)>;

/// A member that records the heads of its requests, and keeps its connections open.
struct Member {
    address: String,
    requests: watch::Receiver<Vec<String>>,
}

impl Member {
    async fn start(to_probe: Reply, to_others: Reply) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (record, requests) = watch::channel(Vec::new());
        let shared = Arc::new((record, to_probe, to_others));
        tokio::spawn(async move {
            loop {
                let (mut connection, shared) = (listener.accept().await.unwrap().0, Arc::clone(&shared));
                tokio::spawn(async move {
                    let (record, to_probe, to_others) = &*shared;
                    let mut head = String::new();
                    while !head.ends_with("\r\n\r\n") {
                        head.push(connection.read_u8().await?.into());
                    }
                    let reply = if head.starts_with(PROBE) { to_probe } else { to_others };
                    record.send_modify(|requests| requests.push(head));
                    if let Some((delay, response)) = reply {
                        sleep(Duration::from_millis(*delay)).await;
                        connection.write_all(response.as_bytes()).await?;
                    }
                    connection.read_to_end(&mut Vec::new()).await
                });
            }
        });
        Member { address, requests }
    }

    async fn frozen() -> Self {
        Member::start(None, None).await
    }

    fn requests(&self, start: &str) -> Vec<String> {
        self.requests.borrow().iter().filter(|head| head.starts_with(start)).cloned().collect()
    }

    async fn wait_probed(&mut self, times: usize) {
        let is_probed = |all: &Vec<String>| all.iter().filter(|head| head.starts_with(PROBE)).count() >= times;
        timeout(DEADLINE, self.requests.wait_for(is_probed)).await.unwrap().unwrap();
    }
}

fn client(members: &[&Member]) -> Client {
    let endpoints = Vec::from_iter(members.iter().map(|member| member.address.as_str())).join(",");
    Client::new(&endpoints).unwrap().timeout(Duration::from_secs(30))
}

fn five_after(delay: u64) -> Reply {
    Some((delay, format!("{OK}content-length: 1\r\nconnection: close\r\n\r\n5")))
}

fn error(status: &str, code: &str) -> Reply {
    Some((0, empty_response(&format!("{status}\r\nx-error-code: {code}"))))
}

fn unavailable() -> Reply {
    error("503 Service Unavailable", "unavailable")
}

#[tokio::test]
async fn write_leaves_a_member_without_a_quorum() {
    let cut_off = Member::start(unavailable(), None).await;
    let healthy = Member::start(five_after(0), five_after(0)).await;
    assert_eq!(client(&[&cut_off, &healthy]).add("n", 5).await.unwrap(), 5);
    assert!(!healthy.requests(PROBE).is_empty());

    let [first, second] = [cut_off, healthy].map(|member| {
        let [write] = member.requests("POST").try_into().unwrap();
        write.lines().find_map(|line| line.strip_prefix("idempotency-key: ")).unwrap().to_owned()
    });
    assert_eq!((&first, first.len()), (&second, 16));
}

/// The member passes its probes, as if only the connection of the write were dead.
#[tokio::test]
async fn write_leaves_a_dead_connection() {
    let first = Member::start(five_after(0), None).await;
    let second = Member::start(None, five_after(0)).await;
    assert_eq!(client(&[&first, &second]).timeout(Duration::from_secs(8)).add("n", 5).await.unwrap(), 5);
}

#[tokio::test]
async fn stale_read_moves_without_a_quorum() {
    let (frozen, alone) = (Member::frozen().await, Member::start(unavailable(), five_after(0)).await);
    assert_eq!(client(&[&frozen, &alone]).get_stale("n").await.unwrap().unwrap().value, "5");
    assert_eq!(alone.requests("").len(), 1);
}

#[tokio::test]
async fn slow_member_gets_few_probes_and_no_duplicates() {
    let slow = Member::start(five_after(0), five_after(600)).await;
    let other = Member::start(five_after(2000), five_after(0)).await;
    let client = client(&[&slow, &other]);
    for _ in 0..8 {
        let (one, two) = tokio::join!(client.add("n", 5), client.add("n", 5));
        assert_eq!((one.unwrap(), two.unwrap()), (5, 5));
    }
    assert_eq!((slow.requests("POST").len(), other.requests("POST").len()), (16, 0));
    // Usually there are 2.
    assert!(slow.requests(PROBE).len() <= 5, "{:?}", slow.requests(PROBE));
}

#[tokio::test]
async fn refusal_is_not_final_while_an_attempt_is_open() {
    let late = Member::start(None, five_after(2000)).await;
    let busy = Member::start(five_after(0), unavailable()).await;
    assert_eq!(client(&[&late, &busy]).add("n", 5).await.unwrap(), 5);

    let frozen = Member::frozen().await;
    let strict = Member::start(five_after(0), error("413 Payload Too Large", "too_large")).await;
    for second in [busy, strict] {
        let outcome = client(&[&frozen, &second]).timeout(Duration::from_secs(3)).add("n", 5).await;
        assert!(matches!(outcome, Err(Error::Unknown(_))), "{outcome:?}");
    }
}

#[tokio::test]
async fn user_change_goes_to_one_member_only() {
    let (frozen, healthy) = (Member::frozen().await, Member::start(five_after(0), five_after(0)).await);
    let members = client(&[&frozen, &healthy]);
    // The race has no time limit here, so a stall of the test cannot change its winner.
    members.race(0).await;
    members.delete_user("ann").await.unwrap();
    assert_eq!((frozen.requests("DELETE").len(), healthy.requests("DELETE").len()), (0, 1));

    let freezing = Member::start(five_after(0), None).await;
    let other = Member::start(None, five_after(0)).await;
    let outcome = client(&[&freezing, &other]).timeout(Duration::from_secs(3)).delete_user("ann").await;
    assert!(matches!(outcome, Err(Error::Unknown(_))), "{outcome:?}");
    assert!(freezing.requests("")[0].starts_with(PROBE) && other.requests("DELETE").is_empty());
}

/// Both members serve the stream, but take 2.5 s to answer a probe.
#[tokio::test]
async fn watch_stays_if_all_members_are_slow() {
    let stream = || Some((0, format!("{OK}x-raft-revision: 1\r\n\r\n")));
    let mut own = Member::start(five_after(2500), stream()).await;
    let other = Member::start(five_after(4000), stream()).await;
    let client = client(&[&own, &other]);
    tokio::spawn(async move { client.watch(ALL, None).await.unwrap().next().await });
    own.wait_probed(2).await;
    assert_eq!((own.requests("GET /v1/watch").len(), other.requests("GET /v1/watch").len()), (1, 0));
}

#[tokio::test]
async fn backup_leaves_a_hung_member() {
    let (frozen, healthy) = (Member::frozen().await, Member::start(five_after(0), five_after(0)).await);
    let mut backup = client(&[&frozen, &healthy]).backup().await.unwrap();
    assert_eq!(backup.next().await.unwrap().unwrap(), "5");
    assert!(!healthy.requests(PROBE).is_empty());
}

/// The only member sends the backup after 50 s.
#[tokio::test]
async fn backup_waits_only_for_a_member_that_responds() {
    for responds in [true, false] {
        let mut member = Member::start(five_after(0).filter(|_| responds), five_after(50_000)).await;
        let client = client(&[&member]);
        let liveness = client.liveness.clone();
        let backup = tokio::spawn(async move { client.backup().await });
        member.wait_probed(1).await;
        for _ in 0..5 {
            // A step of the clock would make a probe time out, so wait until one has passed.
            let stepped = Instant::now();
            while responds && !backup.is_finished() && liveness.silent_since(0, stepped) == stepped {
                sleep(Duration::from_millis(10)).await;
            }
            pause();
            advance(Duration::from_secs(10)).await;
            resume();
        }
        assert_eq!(timeout(DEADLINE, backup).await.unwrap().unwrap().is_ok(), responds);
    }
}
