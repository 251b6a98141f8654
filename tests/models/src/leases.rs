//! Can a lease end early, if the leader renews it in its memory?
//!
//! A renewal in the log *opens* the lease. The leader then renews it in memory, each time after a
//! quorum has confirmed its leadership. When the renewals stop, it *closes* the lease with a
//! command that has the deadline. The first entry of a term closes the lease with a full TTL.
//!
//! Raft is trusted, so there is one log. Its entries may commit late, and the leader may apply them
//! later still. A power cut of all members is an election. The cluster's clock shows real time
//! here, because a clock that stands still only makes a lease end later. For the same reason, the
//! model has no grace period.
//!
//! `docs/design/store.md` has the design, and `crates/store/src/service/leases/` the
//! code.

use stateright::{Model, Property};

use crate::Case;

const TTL: u8 = 2;

const TIME_MAX: u8 = 4;

pub const CASES: &[Leases] = &[
    Leases { fault: Fault::LateCommits, mutant: None },
    Leases { fault: Fault::LateApply, mutant: None },
    Leases { fault: Fault::Elections, mutant: None },
    Leases { fault: Fault::Elections, mutant: Some(Mutant::AcceptsAnyLeadersBarrier) },
    Leases { fault: Fault::Elections, mutant: Some(Mutant::ShortensTtlAtElection) },
    Leases { fault: Fault::Elections, mutant: Some(Mutant::RestartsAtEachElection) },
    Leases { fault: Fault::LateCommits, mutant: Some(Mutant::UsesStoreClock) },
    Leases { fault: Fault::LateCommits, mutant: Some(Mutant::ClosesAnyOpening) },
    Leases { fault: Fault::LateCommits, mutant: Some(Mutant::RenewsWhileClosing) },
    Leases { fault: Fault::LateCommits, mutant: Some(Mutant::ReopeningForgetsRenewals) },
    Leases { fault: Fault::LateApply, mutant: Some(Mutant::IgnoresUnappliedEntries) },
];

#[derive(Debug, Clone, Copy)]
pub struct Leases {
    fault: Fault,
    mutant: Option<Mutant>,
}

/// In each case, one entry may wait for its commit, and a closing command may arrive late.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    /// Two of four entries may wait for their commit, and the store's clock skips long gaps.
    LateCommits,
    /// The leader may apply each of three entries long after its commit.
    LateApply,
    /// There are two elections, and three entries.
    Elections,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Mutant {
    /// A deposed leader confirms a renewal after a read barrier, which the new leader has served.
    AcceptsAnyLeadersBarrier,
    /// A new leader assumes less than a full TTL.
    ShortensTtlAtElection,
    /// Each election restarts the TTL, even that of a closed lease.
    RestartsAtEachElection,
    /// The deadline in the leader's memory is on the store's clock.
    UsesStoreClock,
    /// A closing command does not name the opening that it closes.
    ClosesAnyOpening,
    /// The leader renews in memory after it has proposed to close the lease.
    RenewsWhileClosing,
    /// The leader overlooks a revocation that is committed, but that it has not applied.
    IgnoresUnappliedEntries,
    /// A second opening replaces the time of the last renewal in memory, even with an earlier one.
    ReopeningForgetsRenewals,
}

#[derive(Debug, Clone, Hash, PartialEq)]
pub struct State {
    now: u8,
    term: u8,
    last_index: u8,
    uncommitted: Vec<Entry>,
    /// The store after all committed entries.
    committed: Store,
    /// The last committed entry, until the leader has applied it.
    unapplied: Option<Entry>,
    /// The leader's store.
    applied: Store,
    memory: Option<Memory>,
    /// The last closing command. It may reach any leader's log, at any time and repeatedly.
    closing: Option<Command>,
    /// Whether a deposed leader would still renew the lease.
    has_deposed_leader: bool,
    /// The time until which the client may rely on its lease.
    promised: Option<u8>,
}

#[derive(Debug, Clone, Copy, Hash, PartialEq)]
struct Store {
    lease: Lease,
    clock: u8,
    /// The time and the term of the last entry.
    log_time: u8,
    term: u8,
    /// The clock at the first election since the last grant or opening.
    first_election: Option<u8>,
}

/// The times are on the store's clock.
#[derive(Debug, Clone, Copy, Hash, PartialEq)]
enum Lease {
    Gone,
    Closed { deadline: u8 },
    Open { opening: u8, since: u8 },
}

#[derive(Debug, Clone, Copy, Hash, PartialEq)]
struct Memory {
    opening: u8,
    deadline: u8,
    is_closing: bool,
}

#[derive(Debug, Clone, Copy, Hash, PartialEq)]
struct Entry {
    index: u8,
    term: u8,
    time: u8,
    command: Command,
}

#[derive(Debug, Clone, Copy, Hash, PartialEq)]
pub enum Command {
    ClockEntry,
    Grant,
    Open,
    Revoke,
    Close { opening: u8, deadline: u8 },
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Step {
    Wait,
    Append(Command),
    Commit,
    Apply,
    RenewAtDeposedLeader,
    RenewInMemory,
    BeginClosing,
    Elect { keeps_uncommitted: bool },
}

impl Case for Leases {
    fn is_mutant(&self) -> bool {
        self.mutant.is_some()
    }
}

impl Model for Leases {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        let store =
            Store { lease: Lease::Open { opening: 0, since: 0 }, clock: 0, log_time: 0, term: 0, first_election: None };
        vec![State {
            now: 0,
            term: 0,
            last_index: 0,
            uncommitted: Vec::new(),
            committed: store,
            unapplied: None,
            applied: store,
            memory: Some(Memory { opening: 0, deadline: TTL, is_closing: false }),
            closing: None,
            has_deposed_leader: false,
            promised: Some(TTL),
        }]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        use Step::*;
        steps.extend([Wait, Commit, Apply, RenewAtDeposedLeader, RenewInMemory, BeginClosing]);
        steps.extend([Elect { keeps_uncommitted: true }, Elect { keeps_uncommitted: false }]);
        steps.extend([Command::ClockEntry, Command::Open, Command::Revoke].map(Append));
        steps.extend(state.closing.map(Append));
        if state.committed.lease == Lease::Gone {
            steps.push(Append(Command::Grant));
        }
    }

    fn next_state(&self, before: &State, step: Step) -> Option<State> {
        let (entries_max, uncommitted_max) = if self.fault == Fault::LateCommits { (4, 2) } else { (3, 1) };
        let mut state = before.clone();
        match step {
            Step::Wait if state.now < TIME_MAX => state.now += 1,
            Step::Append(command) if state.last_index < entries_max && state.uncommitted.len() < uncommitted_max => {
                state.last_index += 1;
                state.uncommitted.push(Entry { index: state.last_index, term: state.term, time: state.now, command });
            }
            Step::Commit if !state.uncommitted.is_empty() && state.unapplied.is_none() => {
                self.commit(&mut state);
            }
            Step::Apply => {
                let entry = state.unapplied.take()?;
                self.apply_at_leader(&mut state, entry);
            }
            Step::RenewAtDeposedLeader if state.has_deposed_leader && self.is(Mutant::AcceptsAnyLeadersBarrier) => {
                state.promised = Some(state.now + TTL);
            }
            Step::RenewInMemory => self.renew_in_memory(&mut state)?,
            Step::BeginClosing => {
                // The leader may close at any time, so this covers a lease with a long TTL, too.
                let memory = state.memory.as_mut()?;
                memory.is_closing = true;
                state.closing = Some(Command::Close { opening: memory.opening, deadline: memory.deadline });
            }
            Step::Elect { keeps_uncommitted } if self.fault == Fault::Elections && state.term < 2 => {
                if !keeps_uncommitted {
                    state.uncommitted.clear();
                }
                state.has_deposed_leader |= state.memory.take().is_some_and(|memory| !memory.is_closing);
                state.term += 1;
            }
            _ => return None,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always("a lease lasts as long as was promised", |_, state| {
                state.committed.lease != Lease::Gone || state.promised.is_none_or(|promised| state.now > promised)
            }),
            Property::<Self>::always("elections add one TTL at most", |_, state| match state.committed {
                Store { lease: Lease::Closed { deadline }, first_election: Some(first), .. } => deadline <= first + TTL,
                _ => true,
            }),
            Property::<Self>::sometimes("a renewal in memory outlasts the logged TTL", |_, state| {
                matches!(state.committed.lease, Lease::Open { since: 0, .. }) && state.promised > Some(2 * TTL)
            }),
            Property::<Self>::sometimes("a lease expires after it was closed", |_, state| {
                state.committed.lease == Lease::Gone && state.promised.is_some() && state.closing.is_some()
            }),
        ]
    }
}

impl Leases {
    fn is(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    fn commit(&self, state: &mut State) {
        let entry = state.uncommitted.remove(0);
        let has_effect = self.apply(&mut state.committed, entry);
        if self.fault == Fault::LateApply {
            state.unapplied = Some(entry);
        } else {
            self.apply_at_leader(state, entry);
        }
        match entry.command {
            Command::Grant | Command::Open if has_effect => state.promised = state.promised.max(Some(entry.time + TTL)),
            Command::Revoke => state.promised = None,
            _ => {}
        }
    }

    /// Applies an entry, and returns whether its command had an effect.
    fn apply(&self, store: &mut Store, entry: Entry) -> bool {
        store.clock = self.clock_at(store, entry.time);
        store.log_time = entry.time;
        if entry.term > store.term {
            store.term = entry.term;
            store.first_election.get_or_insert(store.clock);
            let ttl = if self.is(Mutant::ShortensTtlAtElection) { TTL - 1 } else { TTL };
            let restarts = match store.lease {
                Lease::Gone => false,
                Lease::Closed { .. } => self.is(Mutant::RestartsAtEachElection),
                Lease::Open { .. } => true,
            };
            if restarts {
                store.lease = Lease::Closed { deadline: store.clock + ttl };
            }
        }
        store.expire();

        store.lease = match (entry.command, store.lease) {
            (Command::Grant, Lease::Gone) => Lease::Closed { deadline: store.clock + TTL },
            (Command::Open, Lease::Open { .. } | Lease::Closed { .. }) => {
                Lease::Open { opening: entry.index, since: store.clock }
            }
            (Command::Revoke, _) => Lease::Gone,
            (Command::Close { opening, deadline }, Lease::Open { opening: current, .. })
                if opening == current || self.is(Mutant::ClosesAnyOpening) =>
            {
                let skipped = if self.is(Mutant::UsesStoreClock) { 0 } else { store.log_time - store.clock };
                Lease::Closed { deadline: deadline.saturating_sub(skipped) }
            }
            _ => return false,
        };
        store.first_election = None;
        store.expire();
        true
    }

    /// Applies the next entry to the leader's store, and updates the leader's memory.
    fn apply_at_leader(&self, state: &mut State, entry: Entry) {
        self.apply(&mut state.applied, entry);
        let Lease::Open { opening, since } = state.applied.lease else {
            state.memory = None;
            return;
        };
        if state.applied.term != state.term || state.memory.is_some_and(|memory| memory.opening == opening) {
            return;
        }

        let elapsed = self.clock_at(&state.applied, state.now) - since;
        let mut deadline = self.memory_clock(state) - elapsed + TTL;
        if let Some(memory) = state.memory
            && !self.is(Mutant::ReopeningForgetsRenewals)
        {
            deadline = deadline.max(memory.deadline);
        }
        state.memory = Some(Memory { opening, deadline, is_closing: false });
    }

    /// Confirms a renewal with a quorum, and serves it. A delay between the two steps would only
    /// make the deadline in memory later.
    fn renew_in_memory(&self, state: &mut State) -> Option<()> {
        let is_revoked = state.unapplied.is_some_and(|entry| entry.command == Command::Revoke);
        if is_revoked && !self.is(Mutant::IgnoresUnappliedEntries) {
            return None;
        }
        let now = self.memory_clock(state);
        let memory = state.memory.as_mut()?;
        if memory.is_closing && !self.is(Mutant::RenewsWhileClosing) {
            return None;
        }
        memory.deadline = now + TTL;
        state.promised = Some(state.now + TTL);
        Some(())
    }

    fn memory_clock(&self, state: &State) -> u8 {
        if self.is(Mutant::UsesStoreClock) { self.clock_at(&state.applied, state.now) } else { state.now }
    }

    /// Returns the store's clock for an entry with this time.
    fn clock_at(&self, store: &Store, time: u8) -> u8 {
        let gap_max = if self.fault == Fault::LateCommits { 1 } else { TIME_MAX };
        store.clock + gap_max.min(time - store.log_time)
    }
}

impl Store {
    fn expire(&mut self) {
        if matches!(self.lease, Lease::Closed { deadline } if deadline < self.clock) {
            self.lease = Lease::Gone;
        }
    }
}
