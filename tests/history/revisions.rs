//! Checks requests whose answers name a revision of the store.
//!
//! The revisions say in which order the server did everything, and a watch says what each revision
//! changed. So this check does not search for an order. It goes through the changes, and each answer
//! must fit the state at its revision. The order must also agree with the times of the requests.
//! This covers conditions, and transactions over several keys.

use std::collections::BTreeMap;

/// What each revision changed, as a watcher saw it. `None` is a deletion.
pub type Changes = BTreeMap<u64, BTreeMap<String, Option<String>>>;

/// A key's value and the revision of its last write.
type State = BTreeMap<String, (u64, String)>;

/// Operations on different keys, done at once if all conditions hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// Keys whose last write must have this revision. 0 stands for a missing key.
    pub conditions: Vec<(String, u64)>,
    pub operations: Vec<Operation>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    Get(String),
    Put(String, String),
    Delete(String),
    Add(String, i64),
}

/// A request with its answer. Clients repeat a request until they get one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answered {
    pub client: u64,
    pub request: Request,
    pub invoked: u64,
    pub at: u64,
    /// The revision of the write, or of the state that was read.
    pub revision: u64,
    pub answer: Answer,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// A condition did not hold.
    Rejected,
    /// One result for each operation: the value that `Get` found, the new number of `Add`, and how
    /// many keys `Delete` deleted.
    Done(Vec<Option<String>>),
}

impl Answered {
    /// Whether the request made the change of its revision.
    fn writes(&self) -> bool {
        let Answer::Done(results) = &self.answer else { return false };
        self.request.operations.iter().zip(results).any(|(operation, result)| match operation {
            Operation::Get(_) => false,
            Operation::Put(..) | Operation::Add(..) => true,
            Operation::Delete(_) => result.as_deref() != Some("0"),
        })
    }
}

/// Checks that one order of all requests explains every answer and every change. The error names
/// the requests or changes that do not fit.
pub fn check(answered: &[Answered], changes: &Changes) -> Result<(), String> {
    check_times(answered)?;
    let mut state = State::new();
    let mut changes = changes.iter().peekable();
    let mut order: Vec<_> = answered.iter().collect();
    // Those that changed nothing saw the state after the change.
    order.sort_by_key(|one| (one.revision, !one.writes()));
    for one in order {
        let seen = if one.writes() { one.revision - 1 } else { one.revision };
        if let Some(change) = changes.next_if(|(revision, _)| **revision <= seen) {
            return Err(format!("no request made this change, or two made it: {change:?}\nThe next answer: {one:?}"));
        }
        let (expected, expected_change) = run(&one.request, &state);
        if one.answer != expected {
            return Err(format!("this answer should be {expected:?}: {one:?}\nThe state before it: {state:?}"));
        }
        if one.writes() {
            let change = changes.next_if(|(revision, _)| **revision == one.revision).map(|(_, change)| change);
            if change != Some(&expected_change) {
                return Err(format!("this write changed {change:?}: {one:?}"));
            }
            for (key, value) in expected_change {
                match value {
                    Some(value) => drop(state.insert(key, (one.revision, value))),
                    None => drop(state.remove(&key)),
                }
            }
        }
    }
    changes.next().map_or(Ok(()), |change| Err(format!("no request made this change: {change:?}")))
}

/// A request must see everything that was answered before it began.
fn check_times(answered: &[Answered]) -> Result<(), String> {
    let (mut by_call, mut by_answer): (Vec<_>, Vec<_>) = (answered.iter().collect(), answered.iter().collect());
    by_call.sort_by_key(|one| one.invoked);
    by_answer.sort_by_key(|one| one.at);
    let mut earlier = by_answer.into_iter().peekable();
    let mut newest: Option<&Answered> = None;
    for one in by_call {
        while let Some(next) = earlier.next_if(|earlier| earlier.at < one.invoked) {
            newest = newest.filter(|newest| newest.revision >= next.revision).or(Some(next));
        }
        if let Some(newest) = newest
            && newest.revision + u64::from(one.writes()) > one.revision
        {
            return Err(format!("{newest:?}\nwas answered before this request began, which misses it:\n{one:?}"));
        }
    }
    Ok(())
}

/// Returns the right answer to a request, and what it changes.
fn run(request: &Request, state: &State) -> (Answer, BTreeMap<String, Option<String>>) {
    let mut changes = BTreeMap::new();
    let revision = |key| state.get(key).map_or(0, |(revision, _)| *revision);
    if request.conditions.iter().any(|(key, expected)| revision(key) != *expected) {
        return (Answer::Rejected, changes);
    }
    let value = |key| state.get(key).map(|(_, value)| value.clone());
    let results = request.operations.iter().map(|operation| match operation {
        Operation::Get(key) => value(key),
        Operation::Put(key, value) => {
            changes.insert(key.clone(), Some(value.clone()));
            None
        }
        Operation::Delete(key) => {
            let exists = state.contains_key(key);
            if exists {
                changes.insert(key.clone(), None);
            }
            Some(u8::from(exists).to_string())
        }
        Operation::Add(key, by) => {
            let number: i64 = value(key).map_or(0, |value| value.parse().expect("only Add writes this key"));
            let sum = Some((number + by).to_string());
            changes.insert(key.clone(), sum.clone());
            sum
        }
    });
    let answer = Answer::Done(results.collect());
    (answer, changes)
}
