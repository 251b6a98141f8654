//! Checks six models of raftkv's own protocols in every state that they can reach.
//!
//! Each model is checked as designed, and then once for each *mutant*: the same model without one
//! safeguard. The design must have no counterexample, and each mutant must have one.
//! `tests/models/README.md` explains what the models leave out.

mod forks;
mod leases;
mod members;
mod promotions;
mod reads;
mod sectors;

use std::fmt::Debug;
use std::hash::Hash;
use std::process::ExitCode;
use std::time::Instant;

use stateright::{Checker, Expectation, HasDiscoveries, Model};

fn main() -> ExitCode {
    let results = [
        check_all(sectors::CASES),
        check_all(forks::CASES),
        check_all(members::CASES),
        check_all(promotions::CASES),
        check_all(reads::CASES),
        check_all(leases::CASES),
    ];
    if results.contains(&false) { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// A model with the faults that it may have, and perhaps without one of its safeguards.
trait Case:
    Model<State: Clone + Hash + PartialEq + Send + Sync, Action: Clone + Debug + PartialEq>
    + Debug
    + Copy
    + Send
    + Sync
    + 'static
{
    fn is_mutant(&self) -> bool;
}

/// Returns whether each case has the expected result.
fn check_all(cases: &[impl Case]) -> bool {
    let failures = cases.iter().filter(|case| !check(**case));
    failures.count() == 0
}

/// Explores a case, and prints the result. A breadth-first search finds the shortest counterexample.
fn check(case: impl Case) -> bool {
    let began = Instant::now();
    let checker = case.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    println!("{case:?}: {} states in {:.1?}", checker.unique_state_count(), began.elapsed());

    let mut is_refuted = false;
    let mut unreached = Vec::new();
    for property in case.properties() {
        match (property.expectation, checker.discovery(property.name)) {
            (Expectation::Always, Some(path)) => {
                is_refuted = true;
                println!("    \"{}\" is false after:", property.name);
                for step in path.into_actions() {
                    println!("        {step:?}");
                }
            }
            (Expectation::Sometimes, None) => unreached.push(property.name),
            _ => {}
        }
    }

    let failure = match (case.is_mutant(), is_refuted) {
        (true, false) => "the model does not refute this mutant".to_owned(),
        (false, true) => "the design has a counterexample".to_owned(),
        // A model that never gets anywhere would satisfy every invariant.
        (false, false) if !unreached.is_empty() => format!("the model never reaches {unreached:?}"),
        _ => return true,
    };
    println!("    FAILED: {failure}");
    false
}
