//! Tests the linearizability checker that other tests rely on. Valid histories pass and each kind
//! of violation is found and explained. Small histories get the same result as from a brute-force
//! search, and large ones take few steps.

mod examples;
mod large;
mod revisions;
mod small;

use crate::{Call, History, Operation, Outcome};

fn history(operations: &[Operation]) -> History {
    let mut history = History::new();
    operations.iter().for_each(|operation| history.push(operation.clone()));
    history
}

/// Returns an operation on the key that most tests use.
fn operation(client: u64, call: Call, invoked: u64, outcome: Outcome) -> Operation {
    Operation { client, key: b"key".to_vec(), call, invoked, outcome }
}

fn put(client: u64, value: &str, invoked: u64, at: u64) -> Operation {
    operation(client, Call::Put(value.into()), invoked, Outcome::Done { at, read: None })
}

fn delete(client: u64, invoked: u64, at: u64) -> Operation {
    operation(client, Call::Delete, invoked, Outcome::Done { at, read: None })
}

/// Returns a read. An empty `value` means that the key did not exist.
fn get(client: u64, value: &str, invoked: u64, at: u64) -> Operation {
    let read = (!value.is_empty()).then(|| value.into());
    operation(client, Call::Get, invoked, Outcome::Done { at, read })
}
