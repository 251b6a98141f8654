//! Compares the checker with a brute-force search on random small histories. It also checks that
//! each reported contradiction is real and minimal.

use proptest::prelude::*;

use super::{history, operation};
use crate::{Call, Operation, Outcome, pipelines};

/// Returns whether the operations `left` have a valid order from `value` on. Tries every order in
/// which each client's completed operations stay in sequence.
fn has_order(left: &[Operation], value: Option<&[u8]>) -> bool {
    let is_completed = |operation: &Operation| matches!(operation.outcome, Outcome::Done { .. });
    if !left.iter().any(is_completed) {
        return true;
    }
    (0..left.len()).any(|at| {
        let next = &left[at];
        let is_later = |other: &Operation| matches!(other.outcome, Outcome::Done { at, .. } if at < next.invoked);
        let overtakes = |earlier: &Operation| earlier.client == next.client && is_completed(earlier);
        if left.iter().any(is_later) || is_completed(next) && left[..at].iter().any(overtakes) {
            return false;
        }
        let value = match (&next.call, &next.outcome) {
            (_, Outcome::NotApplied) | (Call::Get, Outcome::Unknown) => return false,
            (Call::Put(put), _) => Some(put.as_slice()),
            (Call::Delete, _) => None,
            (Call::Get, Outcome::Done { read, .. }) if read.as_deref() == value => value,
            (Call::Get, Outcome::Done { .. }) => return false,
        };
        has_order(&[&left[..at], &left[at + 1..]].concat(), value)
    })
}

/// Returns `all` operations, with an unknown outcome for those that are not in `core`.
fn only(all: &[Operation], core: &[Operation]) -> Vec<Operation> {
    let mut all = all.to_vec();
    for operation in &mut all {
        if !core.contains(operation) && operation.outcome != Outcome::NotApplied {
            operation.outcome = Outcome::Unknown;
        }
    }
    all
}

/// Returns up to `count` operations with few values, so that many random histories are
/// linearizable.
fn operations(count: usize) -> impl Strategy<Value = Vec<Operation>> {
    let one = (0..8u8, 0..3u8, 0..4u8, 0..16u64, 0..10u64, 0..8u8);
    proptest::collection::vec(one, 1..=count).prop_map(|drawn| {
        let make = |(client, (call, value, read, invoked, took, outcome))| {
            let name = |value: u8| vec![b'a' + value];
            let call = match call {
                0..=2 => Call::Put(name(value)),
                3 => Call::Delete,
                _ => Call::Get,
            };
            let read = if call == Call::Get && read > 0 { Some(name(read - 1)) } else { None };
            let outcome = match outcome {
                0 => Outcome::Unknown,
                1 if call != Call::Get => Outcome::NotApplied,
                _ => Outcome::Done { at: invoked + took, read },
            };
            operation(client, call, invoked, outcome)
        };
        (0..).zip(drawn).map(make).collect()
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 4000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn small_pipelines_match_brute_force(mut operations in operations(7)) {
        // Every three operations form a pipeline: they share the client and the times of the first.
        for pipeline in operations.chunks_mut(3) {
            let Operation { client, invoked, .. } = pipeline[0];
            for operation in pipeline {
                (operation.client, operation.invoked) = (client, invoked);
                if let Outcome::Done { at, .. } = &mut operation.outcome {
                    *at = invoked + 5;
                }
            }
        }
        prop_assert_eq!(pipelines::check(&history(&operations)).is_ok(), has_order(&operations, None));
    }

    #[test]
    fn small_histories_match_brute_force(operations in operations(7)) {
        match history(&operations).check() {
            Ok(_) => prop_assert!(has_order(&operations, None), "passed, but has no valid order"),
            Err(violation) => {
                prop_assert!(!has_order(&operations, None), "has a valid order, but:\n{violation}");
                let core = violation.contradict();
                prop_assert!(
                    !has_order(&only(&operations, core), None),
                    "the reported operations do not contradict each other:\n{violation}"
                );
                for at in 0..core.len() {
                    let less = [&core[..at], &core[at + 1..]].concat();
                    prop_assert!(
                        has_order(&only(&operations, &less), None),
                        "operation {at} is not part of the contradiction:\n{violation}"
                    );
                }
            }
        }
    }
}
