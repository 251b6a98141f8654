//! Lists beside writes. The simulation also compares their results with a model.

use raftkv_memory_budget::Budget;

use super::*;
use crate::command::{Block, Command, Envelope, KeyRange, Op};
use crate::state::{KeyEntry, Observer};
use crate::testing::{Member, caller};

/// Two values fill a part.
const VALUE_BYTES: usize = 100_000;

fn apply(member: &Member, command: Command<'_>) {
    member.apply(member.service.position().index + 1, Envelope { is_long: true, ..command.into() });
}

fn write_ten(member: &Member, prefix: u8, value: u8) {
    for key in 0..10 {
        apply(member, Command::Put { key: &[prefix, 2 * key], value: &vec![value; VALUE_BYTES] });
    }
}

fn compact(member: &Member) {
    apply(member, Command::Compact { revision: member.service.position().revision });
}

/// Writes other keys until the history has dropped all earlier changes.
fn turn_history_over(member: &Member) {
    let revision = member.service.position().revision;
    while member.service.stats().compacted <= revision {
        write_ten(member, b'z', 0);
    }
}

fn query() -> Query<'static> {
    Query::new(KeyRange::Prefix(b"a".into()))
}

async fn open(session: Session<'_>, query: Query<'static>) -> ListParts {
    session.parts(query, Consistency::Stale).await.unwrap().value
}

async fn read_rest(mut list: ListParts) -> Vec<KeyEntry> {
    let mut entries = Vec::new();
    while let Some(part) = list.next().await {
        entries.extend(part.unwrap().entries);
    }
    entries
}

#[tokio::test]
async fn list_outlasts_its_revision() {
    for drop_changes in [compact, turn_history_over] {
        let member = Member::start();
        write_ten(&member, b'a', 1);
        let expected = read_rest(open(member.session(), query()).await).await;
        let list = open(member.session(), Query { count: true, ..query() }).await;

        let then = vec![Op::Delete { keys: KeyRange::between(vec![b'a', 15], None), prev: false }];
        apply(&member, Command::Txn(vec![Block { then, ..Block::default() }]));
        for key in [1, 18, 4, 4, 0] {
            apply(&member, Command::Put { key: &[b'a', key], value: b"new" });
        }
        drop_changes(&member);
        apply(&member, Command::Put { key: &[b'a', 6], value: b"still in the history" });

        assert_eq!(list.preview().next().await.unwrap().unwrap().count, Some(10));
        assert!(read_rest(list.preview()).await == expected);
        assert!(read_rest(list).await == expected);
    }
}

#[tokio::test]
async fn list_pays_only_for_its_unread_keys() {
    let member = Member::start();
    let session = member.session();
    let charged_values = || session.account().bytes() / VALUE_BYTES;
    write_ten(&member, b'a', 1);
    write_ten(&member, b'z', 1);
    let mut list = open(session, query()).await;
    let _names = open(session, Query { keys_only: true, ..query() }).await;
    list.next().await;
    assert!(!member.service.data_memory().has_copies);

    turn_history_over(&member);
    write_ten(&member, b'a', 2);
    assert_eq!(session.account().bytes(), 0, "the history has the old versions");
    compact(&member);
    assert_eq!(charged_values(), 8);
    list.next().await;
    assert_eq!(charged_values(), 6);
    drop(list);
    assert_eq!(charged_values(), 0);
}

#[tokio::test]
async fn list_above_the_budget_fails_and_frees_memory() {
    let too_large = Error::OverBudget { max: 9 * VALUE_BYTES };
    let busy = Error::NotApplied(Rejection::Busy);
    for (budget_values, other_values, error) in [(12, 0, Some(too_large)), (40, 35, Some(busy)), (40, 22, None)] {
        let member = Member::start();
        let budget = Budget::new(budget_values * VALUE_BYTES);
        let others = budget.open().charge(other_values * VALUE_BYTES);
        let caller = Caller { account: budget.open(), ..caller() };
        write_ten(&member, b'a', 1);
        let mut list = open(member.service.session(&caller), query()).await;
        write_ten(&member, b'a', 2);
        compact(&member);
        assert_eq!((caller.account.bytes() == 0, budget.evictions()), (error.is_some(), 0));
        drop(others);
        assert_eq!(list.next().await.unwrap().err(), error);
    }
}

/// The applier has dropped revision 2 from its copy of the state, while readers still see revision
/// 1.
#[tokio::test]
async fn list_waits_for_slow_entry_that_compacts_it() {
    let member = Member::start();
    member.service.log.read_stale(|store| store.lists.on_dropped(&[], 2));
    let finish_entry = async { apply(&member, Command::Put { key: b"a", value: b"1" }) };
    let (list, ()) = tokio::join!(biased; open(member.session(), query()), finish_entry);
    assert_eq!(read_rest(list).await.len(), 1);
}
