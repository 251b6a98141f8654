//! Checks requests whose responses include a store revision.
//!
//! The revisions give the server's execution order, and a watch reports what each revision changed.
//! So this check does not search for an order. It replays the changes, and each response must match
//! the state at its revision. The order must also agree with real time. This covers conditions and
//! multi-key transactions.

use std::collections::BTreeMap;

/// What each revision changed, as a watcher saw it. `None` is a deletion.
pub type Changes = BTreeMap<u64, BTreeMap<String, Option<String>>>;

/// A key's value and the revision of its last write.
pub type State = BTreeMap<String, (u64, String)>;

/// Operations on different keys, applied atomically if all conditions hold.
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

/// A request and its response. Clients retry a request until they get one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exchange {
    pub client: u64,
    pub request: Request,
    pub invoked: u64,
    pub at: u64,
    /// The revision of the write, or of the state that was read.
    pub revision: u64,
    pub outcome: TxnOutcome,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TxnOutcome {
    /// A condition did not hold.
    Rejected,
    /// One result for each operation: the value that `Get` found, the new number of `Add`, and how
    /// many keys `Delete` deleted.
    Done(Vec<Option<String>>),
}

impl Exchange {
    /// Whether the request made the change of its revision.
    pub fn writes(&self) -> bool {
        let TxnOutcome::Done(results) = &self.outcome else { return false };
        self.request.operations.iter().zip(results).any(|(operation, result)| match operation {
            Operation::Get(_) => false,
            Operation::Put(..) | Operation::Add(..) => true,
            Operation::Delete(_) => result.as_deref() != Some("0"),
        })
    }
}

/// What a client believed that the store held at one revision.
#[derive(Debug)]
pub struct View {
    revision: u64,
    /// A long run has many views, and text takes less memory than a map.
    keys: String,
}

impl View {
    pub fn new(revision: u64, keys: &State) -> Self {
        View { revision, keys: format!("{keys:?}") }
    }
}

/// Checks that one order of all requests explains every response and every change. The error names
/// the requests or changes that do not fit.
pub fn check(exchanges: &[Exchange], changes: &Changes) -> Result<(), String> {
    check_times(exchanges)?;
    let mut state = State::new();
    let mut changes = changes.iter().peekable();
    let mut order: Vec<_> = exchanges.iter().collect();
    // A read-only request saw the state after the change at its revision.
    order.sort_by_key(|one| (one.revision, !one.writes()));
    for one in order {
        let seen = if one.writes() { one.revision - 1 } else { one.revision };
        if let Some(change) = changes.next_if(|(revision, _)| **revision <= seen) {
            return Err(format!("no request made this change, or two made it: {change:?}\nThe next request: {one:?}"));
        }
        let (expected, expected_change) = run(&one.request, &state);
        if one.outcome != expected {
            return Err(format!("this outcome should be {expected:?}: {one:?}\nThe state before it: {state:?}"));
        }
        if one.writes() {
            let change = changes.next_if(|(revision, _)| **revision == one.revision).map(|(_, change)| change);
            if change != Some(&expected_change) {
                return Err(format!("this write changed {change:?}: {one:?}"));
            }
            apply(expected_change, one.revision, &mut state);
        }
    }
    changes.next().map_or(Ok(()), |change| Err(format!("no request made this change: {change:?}")))
}

/// Checks that each view equals the result of the writes up to its revision. The error names the
/// first view that differs.
pub fn check_views(exchanges: &[Exchange], views: &[View]) -> Result<(), String> {
    let mut writes = Vec::from_iter(exchanges.iter().filter(|one| one.writes()));
    writes.sort_by_key(|one| one.revision);
    let mut writes = writes.into_iter().peekable();
    let mut views = Vec::from_iter(views);
    views.sort_by_key(|view| view.revision);

    let mut state = State::new();
    for View { revision, keys } in views {
        while let Some(one) = writes.next_if(|one| one.revision <= *revision) {
            let (_, change) = run(&one.request, &state);
            apply(change, one.revision, &mut state);
        }
        if *keys != View::new(*revision, &state).keys {
            return Err(format!("at revision {revision}, the client had {keys}\nThe store had {state:?}"));
        }
    }
    Ok(())
}

fn apply(change: BTreeMap<String, Option<String>>, revision: u64, state: &mut State) {
    for (key, value) in change {
        match value {
            Some(value) => drop(state.insert(key, (revision, value))),
            None => drop(state.remove(&key)),
        }
    }
}

/// A request must see every request that completed before it began.
fn check_times(exchanges: &[Exchange]) -> Result<(), String> {
    let (mut by_call, mut by_response): (Vec<_>, Vec<_>) = (exchanges.iter().collect(), exchanges.iter().collect());
    by_call.sort_by_key(|one| one.invoked);
    by_response.sort_by_key(|one| one.at);
    let mut earlier = by_response.into_iter().peekable();
    let mut newest: Option<&Exchange> = None;
    for one in by_call {
        while let Some(next) = earlier.next_if(|earlier| earlier.at < one.invoked) {
            newest = newest.filter(|newest| newest.revision >= next.revision).or(Some(next));
        }
        if let Some(newest) = newest
            && newest.revision + u64::from(one.writes()) > one.revision
        {
            return Err(format!("{newest:?}\ncompleted before this request began, which misses it:\n{one:?}"));
        }
    }
    Ok(())
}

/// Returns the expected outcome and changes of a request.
fn run(request: &Request, state: &State) -> (TxnOutcome, BTreeMap<String, Option<String>>) {
    let mut changes = BTreeMap::new();
    let revision = |key| state.get(key).map_or(0, |(revision, _)| *revision);
    if request.conditions.iter().any(|(key, expected)| revision(key) != *expected) {
        return (TxnOutcome::Rejected, changes);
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
    let outcome = TxnOutcome::Done(results.collect());
    (outcome, changes)
}
