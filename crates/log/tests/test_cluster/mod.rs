//! `TestCluster` changes its membership, and names the mistakes of a state machine.

use std::cell::Cell;
use std::io::{self, Read};
use std::sync::Arc;

use parking_lot::Mutex;
use raftkv_cluster::MemberId;
use raftkv_log::{ClusterChange, Error, LogPosition, StateMachine, TestCluster, Timestamp, WriteSnapshot};

const NONE: u8 = 0;
const SNAPSHOT_FAILS: u8 = 1;
const SNAPSHOT_FAILS_AT_SEVEN: u8 = 2;
const SNAPSHOT_OMITS_VALUE: u8 = 3;
const SNAPSHOT_SHARES_VALUE: u8 = 4;
const RESTORE_FAILS: u8 = 5;
const RESTORE_PANICS: u8 = 6;
const RESTORE_OMITS_WRITES: u8 = 7;
const RESTORE_LEAVES_DATA: u8 = 8;
const APPLY_VARIES: u8 = 9;
const INITIAL_VARIES: u8 = 10;
const HASH_VARIES: u8 = 11;

/// Holds the last byte that was written, and counts the writes.
#[derive(Debug)]
struct Register<const MISTAKE: u8> {
    value: Arc<Mutex<u8>>,
    writes: u8,
}

impl<const MISTAKE: u8> Register<MISTAKE> {
    fn fields(&self) -> [u8; 2] {
        [*self.value.lock(), self.writes]
    }
}

impl<const MISTAKE: u8> PartialEq for Register<MISTAKE> {
    fn eq(&self, other: &Self) -> bool {
        self.fields() == other.fields()
    }
}

/// Returns another number at each call, as a clock would.
fn varying() -> u8 {
    thread_local!(static CALLS: Cell<u8> = const { Cell::new(0) });
    CALLS.replace(CALLS.get().wrapping_add(1))
}

impl<const MISTAKE: u8> StateMachine for Register<MISTAKE> {
    type Command<'a> = u8;
    type Output = ();

    fn initial(_: u64) -> Self {
        Register { value: Arc::default(), writes: if MISTAKE == INITIAL_VARIES { varying() } else { 0 } }
    }

    fn decode(bytes: &[u8]) -> Result<u8, Error> {
        Ok(*bytes.first().ok_or("the command is empty")?)
    }

    fn apply(&mut self, _: LogPosition, value: u8, _: Timestamp) {
        *self.value.lock() = if MISTAKE == APPLY_VARIES { varying() } else { value };
        self.writes += 1;
    }

    fn state_hash(&self) -> u64 {
        if MISTAKE == HASH_VARIES && self.writes > 0 { varying().into() } else { 0 }
    }

    fn snapshot(&self) -> WriteSnapshot {
        let ([value, writes], shared) = (self.fields(), self.value.clone());
        Box::new(move |out| match (MISTAKE, value) {
            (SNAPSHOT_FAILS, _) | (SNAPSHOT_FAILS_AT_SEVEN, 7) => Err(io::Error::other("unsupported value")),
            (SNAPSHOT_OMITS_VALUE, _) => out.write_all(&[0, writes]),
            (SNAPSHOT_SHARES_VALUE, _) => out.write_all(&[*shared.lock(), writes]),
            (RESTORE_LEAVES_DATA, _) => out.write_all(&[value, writes, b'\n']),
            _ => out.write_all(&[value, writes]),
        })
    }

    fn restore(_: u64, data: &mut dyn Read) -> Result<Self, Error> {
        let mut fields = [0; 2];
        data.read_exact(&mut fields)?;
        let [value, writes] = fields;
        let value = Arc::new(Mutex::new(value));
        match MISTAKE {
            RESTORE_FAILS => Err("unknown version".into()),
            RESTORE_PANICS if writes > 0 => panic!("a bug in restore"),
            RESTORE_OMITS_WRITES => Ok(Register { value, writes: 0 }),
            _ => Ok(Register { value, writes }),
        }
    }
}

async fn write<const MISTAKE: u8>(cluster: &mut TestCluster<Register<MISTAKE>>, values: &[u8]) {
    let leader = cluster.leader().await;
    for value in values {
        cluster.handle(leader).write(vec![*value; 100].into()).await.unwrap();
    }
}

/// The weakest test that a user may write: it causes no fault and asserts nothing.
async fn only_write<const MISTAKE: u8>(values: &[u8]) {
    write(&mut TestCluster::<Register<MISTAKE>>::start(3), values).await;
}

#[tokio::test(start_paused = true)]
#[should_panic = "the snapshot cannot be written"]
async fn failing_snapshot_is_caught() {
    only_write::<SNAPSHOT_FAILS>(&[1]).await;
}

#[tokio::test(start_paused = true)]
#[should_panic = "error: unsupported value"]
async fn snapshot_failing_in_one_state_is_caught() {
    only_write::<SNAPSHOT_FAILS_AT_SEVEN>(&[6, 7, 8]).await;
}

#[tokio::test(start_paused = true)]
#[should_panic = "the snapshot loses or changes data"]
async fn lossy_snapshot_of_earlier_state_is_caught() {
    only_write::<SNAPSHOT_OMITS_VALUE>(&[1, 0]).await;
}

#[tokio::test(start_paused = true)]
#[should_panic = "the snapshot includes a later write"]
async fn snapshot_of_live_state_is_caught() {
    only_write::<SNAPSHOT_SHARES_VALUE>(&[1]).await;
}

#[tokio::test(start_paused = true)]
#[should_panic = "the snapshot cannot be restored"]
async fn failing_restore_is_caught() {
    only_write::<RESTORE_FAILS>(&[1]).await;
}

#[tokio::test(start_paused = true)]
#[should_panic = "a bug in restore"]
async fn panicking_restore_is_caught() {
    only_write::<RESTORE_PANICS>(&[1]).await;
}

#[tokio::test(start_paused = true)]
#[should_panic = "the snapshot loses or changes data"]
async fn restore_that_loses_a_field_is_caught() {
    only_write::<RESTORE_OMITS_WRITES>(&[1]).await;
}

#[tokio::test(start_paused = true)]
#[should_panic = "did not read the snapshot to its end"]
async fn restore_that_leaves_data_is_caught() {
    only_write::<RESTORE_LEAVES_DATA>(&[1]).await;
}

#[tokio::test(start_paused = true)]
#[should_panic = "the states differ after the same commands"]
async fn nondeterministic_apply_is_caught() {
    only_write::<APPLY_VARIES>(&[1]).await;
}

#[tokio::test(start_paused = true)]
#[should_panic = "the states differ from the start"]
async fn nondeterministic_initial_state_is_caught() {
    only_write::<INITIAL_VARIES>(&[1]).await;
}

#[tokio::test(start_paused = true)]
#[should_panic = "`state_hash` is"]
async fn unstable_state_hash_is_caught() {
    only_write::<HASH_VARIES>(&[1]).await;
}

#[tokio::test(start_paused = true)]
#[should_panic = "the states differ between members 2 and 3"]
async fn change_outside_of_the_log_is_caught() {
    let mut cluster = TestCluster::<Register<NONE>>::start(3);
    cluster.handle(MemberId(3)).read_stale(|register| *register.value.lock() = 1);
    cluster.assert_equal_states().await;
}

#[tokio::test(start_paused = true)]
async fn local_field_can_be_excluded() {
    let mut cluster = TestCluster::<Register<RESTORE_OMITS_WRITES>>::start_comparing(3, |state| *state.value.lock());
    write(&mut cluster, &[1]).await;
    cluster.assert_equal_states().await;
}

#[tokio::test(start_paused = true)]
async fn state_survives_wiping_each_member_in_turn() {
    let mut cluster = TestCluster::<Register<NONE>>::start(3);
    cluster.leader().await;
    cluster.crash(MemberId(1)).await;
    for id in 1..=3 {
        write(&mut cluster, &[9; 30]).await;
        assert_eq!(cluster.wipe(MemberId(id)).await, MemberId(id + 3));
    }
    cluster.crash(MemberId(6)).await;
    cluster.restart(MemberId(6));
    cluster.assert_equal_states().await;
    let log = cluster.handle(MemberId(6));
    assert_eq!((log.id(), log.read(Register::fields).await), (MemberId(6), Ok([9, 90])));
    assert_eq!(Vec::from_iter(log.status().await.unwrap().members.iter().map(|member| member.id.0)), [4, 5, 6]);
}

#[tokio::test(start_paused = true)]
#[should_panic = "the cluster has no quorum"]
async fn wipe_without_quorum_fails() {
    let mut cluster = TestCluster::<Register<NONE>>::start(2);
    let leader = cluster.leader().await;
    cluster.wipe(leader).await;
}

#[tokio::test(start_paused = true)]
async fn added_members_outlive_the_first() {
    let mut cluster = TestCluster::<Register<NONE>>::start(1);
    write(&mut cluster, &[1]).await;
    assert_eq!([cluster.add().await, cluster.add().await], [MemberId(2), MemberId(3)]);
    cluster.crash(MemberId(1)).await;
    write(&mut cluster, &[2]).await;
    assert_eq!(cluster.handle(MemberId(3)).read(Register::fields).await, Ok([2, 2]));
}

#[tokio::test(start_paused = true)]
async fn removed_member_does_not_fail_the_test() {
    let mut cluster = TestCluster::<Register<NONE>>::start(3);
    let leader = cluster.leader().await;
    let removed = cluster.handle(leader).reconfigure(ClusterChange::Remove(MemberId(leader.0 % 3 + 1))).await.unwrap();
    assert!(cluster.handle(removed).barrier().await.is_err());
    cluster.assert_equal_states().await;
}
