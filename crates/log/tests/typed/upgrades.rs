//! Two versions of a program, which differ in each way that the documentation allows.

use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use raftkv_cluster::MemberId;
use raftkv_log::{Failure, Member, Options, PeerUrl, Rejection, Replica, Startup};
use raftkv_log::{Replicated, StateMachine, Timestamp, Typed};
use serde::{Deserialize, Serialize};

#[derive(Default, Serialize, Deserialize)]
struct Old {
    sum: u8,
}

#[derive(Serialize, Deserialize)]
enum OldCommand {
    Add { amount: u8 },
}

impl Replicated for Old {
    type Command = OldCommand;
    type Output = u8;

    fn apply(&mut self, OldCommand::Add { amount }: OldCommand, _: Timestamp) -> u8 {
        self.sum += amount;
        self.sum
    }
}

#[derive(Default, Serialize, Deserialize)]
struct New {
    #[serde(default)]
    resets: u8,
    #[serde(rename = "sum")]
    total: u8,
}

#[derive(Serialize, Deserialize)]
enum NewCommand {
    Reset,
    Add {
        #[serde(default)]
        bonus: u8,
        amount: u8,
    },
}

impl Replicated for New {
    type Command = NewCommand;
    type Output = u8;

    const VERSION: u32 = 2;

    fn apply(&mut self, command: NewCommand, _: Timestamp) -> u8 {
        match command {
            NewCommand::Reset => *self = New { resets: self.resets + 1, total: 0 },
            NewCommand::Add { bonus, amount } => self.total += amount + bonus,
        }
        self.total
    }

    fn required_version(command: &NewCommand) -> u32 {
        if matches!(command, NewCommand::Add { bonus: 0, .. }) { 1 } else { 2 }
    }
}

/// Users have these bytes on their disks, so the formats must not change.
#[test]
fn both_versions_read_the_stored_formats() {
    assert!(matches!(
        Typed::<New>::decode(b"\x92\x01\x81\xa3Add\x81\xa6amount\x07"),
        Ok(NewCommand::Add { bonus: 0, amount: 7 })
    ));
    assert!(Typed::<Old>::decode(b"\x92\x02\x81\xa3Add\x81\xa6amount\x07").is_err());

    let stored = b"\x92\x82\xacclock_millis\x05\xabunix_millis\x06\x81\xa3sum\x07";
    let new = Typed::<New>::restore(1, &mut &stored[..]).unwrap();
    let old = Typed::<Old>::restore(1, &mut &snapshot(&new)[..]).unwrap();
    assert_eq!(snapshot(&old), stored);
}

fn snapshot(state: &impl StateMachine) -> Vec<u8> {
    let mut bytes = Vec::new();
    state.snapshot()(&mut bytes).unwrap();
    bytes
}

#[tokio::test]
async fn new_commands_wait_for_the_last_upgrade() {
    let dir = tempfile::tempdir().unwrap();
    let listeners = [(); 2].map(|()| Arc::new(TcpListener::bind("127.0.0.1:0").unwrap()));
    let url = |listener: &TcpListener| PeerUrl::parse(&format!("http://{}", listener.local_addr().unwrap())).unwrap();
    let members = Vec::from_iter(
        (1..).zip(&listeners).map(|(id, listener)| Member { id: MemberId(id), urls: vec![url(listener)] }),
    );
    let options = |id: u64| {
        let mut options =
            Options::new(Startup::cluster(MemberId(id), members.clone()), dir.path().join(id.to_string()));
        options.peer_listener = Some(listeners[id as usize - 1].clone());
        options.segment_bytes = raftkv_log::SEGMENT_BYTES_MIN;
        options.request_timeout = Duration::from_secs(60);
        options
    };
    let upgrade = async |mut old: Replica<Typed<Old>>| {
        let id = old.handle().id();
        old.stop();
        old.ended().await.unwrap();
        drop(old);
        Replica::<Typed<New>>::start(options(id.0)).await.unwrap()
    };
    let start_old = |id| Replica::<Typed<Old>>::start(options(id));
    let (old, other) = tokio::try_join!(start_old(1), start_old(2)).unwrap();
    assert_eq!(other.handle().propose(OldCommand::Add { amount: 1 }).await, Ok(1));

    let new = upgrade(other).await;
    let too_old = Err(Failure::Rejected(Rejection::NotUnderstood { member: MemberId(1) }));
    assert_eq!(new.handle().propose(NewCommand::Add { bonus: 0, amount: 1 }).await, Ok(2));
    assert_eq!(new.handle().propose(NewCommand::Add { bonus: 5, amount: 1 }).await, too_old);
    assert_eq!(new.handle().propose(NewCommand::Reset).await, too_old);
    assert_eq!(old.handle().propose(OldCommand::Add { amount: 1 }).await, Ok(3));

    let upgraded = upgrade(old).await;
    // The leader logs the version of each member shortly after its start.
    let accepted = tokio::time::timeout(Duration::from_secs(60), async {
        loop {
            let outcome = upgraded.handle().propose(NewCommand::Add { bonus: 5, amount: 1 }).await;
            if !matches!(outcome, Err(Failure::Rejected(Rejection::NotUnderstood { .. }))) {
                return outcome;
            }
        }
    });
    assert_eq!(accepted.await.unwrap(), Ok(9));
}
