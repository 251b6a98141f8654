//! Looks for a valid order of the operations on one register.
//!
//! `History::check` calls it once for each key. `violation` calls it repeatedly with fewer
//! constraints to find a small contradiction.
//!
//! The search goes through calls and responses in time order. It keeps every possible
//! *configuration*: the value of the register and the open operations that have taken effect. An
//! operation takes effect as late as possible: at its response, or when an operation that is about
//! to finish needs it first. This is just-in-time linearization (Lowe, "Testing for
//! linearizability", after Wing and Gong). If no configuration is left, no valid order exists.
//!
//! Lowe's search tries open writes in every order. Here writes do not read and reads do not write,
//! so fewer orders are enough. Each rule moves operations within a valid order and keeps it valid:
//!
//! - A read takes effect as soon as the register has its value, because nothing depends on when it
//!   does.
//! - Open writes before the last one are *buried*: the next write overwrites them immediately.
//!   Their order does not matter.
//! - Once all reads of a value have been called, its open writes are buried at the next
//!   opportunity, together with those reads. They could serve no later read. While reads of the
//!   value are still to come, its only write is not buried.
//! - Of the open writes of one value, the one with the earliest response takes effect first. They
//!   are interchangeable.
//! - All values that no later read returns count as the same value.
//! - If two configurations differ only in the writes with an unknown outcome, the one that used
//!   fewer is enough.
//!
//! If each write has a unique value, one configuration is left at each instant, and the search is a
//! single pass. Choices remain if many writes have the same value, as Delete does: how many of them
//! to bury.
//!
//! These rules do not hold for operations that read and write. `revisions` checks those.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// The number of the initial value.
pub const FIRST: u32 = 0;
/// Stands for all values that no later read returns.
const UNREAD: u32 = u32::MAX;
/// The empty order.
const NOTHING: usize = usize::MAX;

/// The part of an operation that matters for the order.
#[derive(Debug, Clone, Copy)]
pub struct Access {
    pub invoked: u64,
    /// None if the outcome is unknown: the write takes effect at any time after its call, or never.
    /// The search gets no reads with an unknown outcome.
    pub returned: Option<u64>,
    pub effect: Effect,
}

/// Values are numbers from 0 without gaps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    Write(u32),
    Read(u32),
}

impl Effect {
    pub fn value(self) -> u32 {
        match self {
            Effect::Write(value) | Effect::Read(value) => value,
        }
    }
}

/// The result of a search. Numbers are positions in the slice of accesses.
#[derive(Debug)]
pub enum SearchResult {
    Linearizable {
        steps: u64,
    },
    /// No order allows the operation `stuck` at the time of its response. `order` is one of the
    /// longest valid orders before it.
    Stuck {
        stuck: usize,
        order: Vec<usize>,
        steps: u64,
    },
    GaveUp {
        steps: u64,
    },
}

pub fn search(accesses: &[Access], steps_max: u64) -> SearchResult {
    let mut search = Search::new(accesses, steps_max);
    let mut frontier = Frontier::default();
    frontier.insert(Configuration { value: FIRST, applied: Vec::new(), unknown: Vec::new(), order: NOTHING });
    for (_, event, at) in search.events() {
        frontier = match event {
            Event::Call => search.call(frontier, at),
            Event::Response => {
                let mut next = Frontier::default();
                for configuration in frontier.configurations() {
                    search.respond(configuration, at, &mut next);
                }
                if search.steps > steps_max {
                    return SearchResult::GaveUp { steps: search.steps };
                }
                if next.0.is_empty() {
                    return SearchResult::Stuck { stuck: at, order: search.longest(&frontier), steps: search.steps };
                }
                search.open.retain(|open| *open != at);
                next
            }
            Event::Forget => search.forget(frontier, at),
        };
    }
    SearchResult::Linearizable { steps: search.steps }
}

/// At equal times, calls come before responses: the clock may be too coarse to prove the opposite.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Call,
    Response,
    /// The last read that a write with an unknown outcome could serve has finished.
    Forget,
}

/// A possible state of the register and its open operations.
#[derive(Debug, Clone)]
struct Configuration {
    value: u32,
    /// Operations that have taken effect but have no response yet; sorted.
    applied: Vec<usize>,
    /// Writes with an unknown outcome that have taken effect; sorted.
    unknown: Vec<usize>,
    /// Index in `Search::orders`.
    order: usize,
}

/// All possible configurations, by value and operations without a response. For each, the sets of
/// unknown writes that it used. No set contains another.
#[derive(Debug, Default)]
struct Frontier(BTreeMap<(u32, Vec<usize>), Vec<Used>>);

/// The difference between configurations with the same value and the same operations without a
/// response.
#[derive(Debug)]
struct Used {
    unknown: Vec<usize>,
    order: usize,
}

impl Frontier {
    fn insert(&mut self, new: Configuration) {
        let within = |a: &[usize], b: &[usize]| a.iter().all(|one| b.binary_search(one).is_ok());
        let used = self.0.entry((new.value, new.applied)).or_default();
        if !used.iter().any(|old| within(&old.unknown, &new.unknown)) {
            used.retain(|old| !within(&new.unknown, &old.unknown));
            used.push(Used { unknown: new.unknown, order: new.order });
        }
    }

    fn configurations(&self) -> impl Iterator<Item = Configuration> {
        self.0.iter().flat_map(|((value, applied), used)| {
            used.iter().map(|Used { unknown, order }| Configuration {
                value: *value,
                applied: applied.clone(),
                unknown: unknown.clone(),
                order: *order,
            })
        })
    }
}

/// The open operations on one value that have not taken effect in a configuration.
#[derive(Debug, Default)]
struct Waiting {
    /// Writes with a response, in the order of their responses. Writes without one follow.
    writes: Vec<usize>,
    acknowledged: usize,
    is_read: bool,
}

struct Search<'a> {
    accesses: &'a [Access],
    /// Operations that were called and are neither finished nor forgotten.
    open: Vec<usize>,
    /// For each value, the number of reads and of writes that are not called yet.
    reads_to_come: Vec<usize>,
    writes_to_come: Vec<usize>,
    /// Each order as a linked list: its last access, the index of the order before it, and its
    /// length.
    orders: Vec<(usize, usize, usize)>,
    steps: u64,
    /// The search stops after this many steps, because its time and memory grow with them.
    steps_max: u64,
}

impl<'a> Search<'a> {
    fn new(accesses: &'a [Access], steps_max: u64) -> Self {
        let values = accesses.iter().map(|access| access.effect.value()).max().map_or(0, |value| value as usize + 1);
        let (reads_to_come, writes_to_come) = (vec![0; values], vec![0; values]);
        Search { accesses, open: Vec::new(), reads_to_come, writes_to_come, orders: Vec::new(), steps: 0, steps_max }
    }

    /// Returns all events in time order, and counts the calls to come for each value.
    fn events(&mut self) -> Vec<(u64, Event, usize)> {
        let mut last_read = vec![None; self.reads_to_come.len()];
        for access in self.accesses {
            if let Effect::Read(value) = access.effect {
                last_read[value as usize] = last_read[value as usize].max(access.returned);
            }
        }
        let mut events = Vec::with_capacity(self.accesses.len() * 2);
        for (at, access) in self.accesses.iter().enumerate() {
            let value = access.effect.value() as usize;
            match (access.returned, last_read[value]) {
                (Some(returned), _) => events.push((returned, Event::Response, at)),
                // It can serve reads until the last of them has finished.
                (None, Some(until)) if access.invoked <= until => events.push((until, Event::Forget, at)),
                // No read can have seen it. A write does not read, so no other operation needs it,
                // and any order is also valid without it. This holds for Delete too: it stays only
                // if a later read found nothing. (With compare-and-set, a write that another one
                // may have seen would have to stay.)
                (None, _) => continue,
            }
            events.push((access.invoked, Event::Call, at));
            match access.effect {
                Effect::Read(_) => self.reads_to_come[value] += 1,
                Effect::Write(_) => self.writes_to_come[value] += 1,
            }
        }
        events.sort_unstable();
        events
    }

    fn call(&mut self, frontier: Frontier, at: usize) -> Frontier {
        self.open.push(at);
        let value = match self.accesses[at].effect {
            Effect::Write(value) => {
                self.writes_to_come[value as usize] -= 1;
                return frontier;
            }
            Effect::Read(value) => value,
        };
        self.reads_to_come[value as usize] -= 1;
        let mut next = Frontier::default();
        for mut configuration in frontier.configurations() {
            self.steps += 1;
            if configuration.value == value {
                self.take_effect(&mut configuration, at);
                self.set(&mut configuration, value);
            }
            next.insert(configuration);
        }
        next
    }

    /// Adds to `next` every configuration that is possible once `at` has finished. If `at` has not
    /// taken effect yet, open writes are buried first, then the last write and the reads of each
    /// value follow.
    fn respond(&mut self, configuration: Configuration, at: usize, next: &mut Frontier) {
        self.steps += 1;
        let mut reached = vec![configuration];
        if reached[0].applied.binary_search(&at).is_err() {
            let mut waiting = self.waiting(&reached[0]);
            let value = self.accesses[at].effect.value();
            let Some(last) = waiting.get_mut(&value).and_then(Waiting::take_first) else {
                return;
            };
            for (buried, waiting) in &waiting {
                let counts = self.counts(*buried, waiting, *buried == value);
                let mut more = Vec::new();
                for configuration in reached {
                    for count in counts.clone() {
                        if self.steps > self.steps_max {
                            return;
                        }
                        let mut configuration = configuration.clone();
                        for write in &waiting.writes[..count] {
                            self.write(&mut configuration, *write);
                        }
                        more.push(configuration);
                    }
                }
                reached = more;
            }
            for configuration in &mut reached {
                self.write(configuration, last);
            }
        }
        for mut configuration in reached {
            configuration.applied.retain(|applied| *applied != at);
            next.insert(configuration);
        }
    }

    /// Returns how many open writes of a value may be buried. `is_last` says that the register has
    /// this value afterwards.
    fn counts(&self, value: u32, waiting: &Waiting, is_last: bool) -> RangeInclusive<usize> {
        // A write without a response takes effect only if a read needs it.
        let for_a_read = usize::from(waiting.is_read && !is_last && !waiting.writes.is_empty());
        let most = waiting.acknowledged.max(for_a_read);
        if self.reads_to_come[value as usize] == 0 {
            return most..=most;
        }
        let leaves_none = most == waiting.writes.len() && self.writes_to_come[value as usize] == 0;
        0..=if leaves_none && !is_last { most.saturating_sub(1) } else { most }
    }

    fn waiting(&self, configuration: &Configuration) -> BTreeMap<u32, Waiting> {
        let mut waiting: BTreeMap<u32, Waiting> = BTreeMap::new();
        for at in &self.open {
            let access = self.accesses[*at];
            let happened = if access.returned.is_some() { &configuration.applied } else { &configuration.unknown };
            if happened.binary_search(at).is_ok() {
                continue;
            }
            let waiting = waiting.entry(access.effect.value()).or_default();
            match access.effect {
                Effect::Read(_) => waiting.is_read = true,
                Effect::Write(_) => {
                    waiting.writes.push(*at);
                    waiting.acknowledged += usize::from(access.returned.is_some());
                }
            }
        }
        for waiting in waiting.values_mut() {
            waiting.writes.sort_by_key(|at| (self.accesses[*at].returned.unwrap_or(u64::MAX), *at));
        }
        waiting
    }

    /// Applies a write and the open reads of its value.
    fn write(&mut self, configuration: &mut Configuration, at: usize) {
        self.take_effect(configuration, at);
        let value = self.accesses[at].effect.value();
        for next in 0..self.open.len() {
            let open = self.open[next];
            let reads = self.accesses[open].effect == Effect::Read(value);
            if reads && configuration.applied.binary_search(&open).is_err() {
                self.take_effect(configuration, open);
            }
        }
        self.set(configuration, value);
    }

    fn set(&self, configuration: &mut Configuration, value: u32) {
        configuration.value = if self.reads_to_come[value as usize] == 0 { UNREAD } else { value };
    }

    fn take_effect(&mut self, configuration: &mut Configuration, at: usize) {
        self.steps += 1;
        let has_response = self.accesses[at].returned.is_some();
        let set = if has_response { &mut configuration.applied } else { &mut configuration.unknown };
        let index = set.binary_search(&at).expect_err("an operation takes effect once");
        set.insert(index, at);
        let count = self.orders.get(configuration.order).map_or(0, |order| order.2) + 1;
        self.orders.push((at, configuration.order, count));
        configuration.order = self.orders.len() - 1;
    }

    fn forget(&mut self, frontier: Frontier, at: usize) -> Frontier {
        self.open.retain(|open| *open != at);
        let mut next = Frontier::default();
        for mut configuration in frontier.configurations() {
            configuration.unknown.retain(|unknown| *unknown != at);
            next.insert(configuration);
        }
        next
    }

    fn longest(&self, frontier: &Frontier) -> Vec<usize> {
        let orders = frontier.configurations().map(|configuration| configuration.order);
        let longest = orders.max_by_key(|order| self.orders.get(*order).map_or(0, |order| order.2));
        let mut next = longest.expect("the frontier is not empty");
        let mut order = Vec::new();
        while let Some((at, before, _)) = self.orders.get(next) {
            order.push(*at);
            next = *before;
        }
        order.reverse();
        order
    }
}

impl Waiting {
    fn take_first(&mut self) -> Option<usize> {
        if self.writes.is_empty() {
            return None;
        }
        self.acknowledged = self.acknowledged.saturating_sub(1);
        Some(self.writes.remove(0))
    }
}
