//! Orders the keys of a read by their value or one of their revisions.

use std::cmp::Ordering;

use raftkv_base::rare_paths::count_reached;

use super::page::Found;
use crate::command::{Order, OrderBy};
use crate::cost::WorkLimit;
use crate::result::ApplyError;

/// A key with what it is sorted by. Reading that from the version in each comparison would miss the
/// CPU cache.
struct Ranked<'s> {
    rank: Rank<'s>,
    found: Found<'s>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Rank<'s> {
    Number(u64),
    Bytes(&'s [u8]),
}

impl<'s> Ranked<'s> {
    fn new(found: Found<'s>, by: OrderBy) -> Self {
        let (key, version) = found;
        let (revisions, value) = version.parts().expect("a range has only keys that exist");
        let rank = match by {
            OrderBy::Key => Rank::Bytes(key),
            OrderBy::Value => Rank::Bytes(value),
            OrderBy::CreateRevision => Rank::Number(revisions.create),
            OrderBy::ModRevision => Rank::Number(revisions.modify),
            OrderBy::Version => Rank::Number(revisions.version),
        };
        Ranked { rank, found }
    }

    /// Keys of the same rank are in ascending order.
    fn compare(&self, other: &Self, order: Order) -> Ordering {
        let ordering = self.rank.cmp(&other.rank);
        let ordering = if order.descending { ordering.reverse() } else { ordering };
        ordering.then_with(|| self.found.0.cmp(other.found.0))
    }
}

/// Returns a sorted list that starts with the first `count` keys in this order. It holds at most
/// twice as many keys in memory, however long the range is.
pub(super) fn first_sorted<'s>(
    found: impl Iterator<Item = Result<Found<'s>, ApplyError>>,
    order: Order,
    count: usize,
    work_limit: &WorkLimit,
) -> Result<impl ExactSizeIterator<Item = Found<'s>>, ApplyError> {
    let mut first = Vec::new();
    // The earliest dropped key in this order. Keys after it cannot be among the first `count`.
    let mut first_dropped: Option<Ranked<'_>> = None;
    for found in found {
        let ranked = Ranked::new(found?, order.by);
        if let Rank::Bytes(bytes) = ranked.rank {
            work_limit.scan(bytes.len())?;
        }
        if first_dropped.as_ref().is_some_and(|dropped| dropped.compare(&ranked, order).is_lt()) {
            continue;
        }
        first.push(ranked);
        if first.len() == 2 * count {
            count_reached("store: a sorted read drops keys early");
            first.select_nth_unstable_by(count, |one, other| one.compare(other, order));
            first_dropped = first.drain(count..).next();
        }
    }
    first.sort_unstable_by(|one, other| one.compare(other, order));
    Ok(first.into_iter().map(|ranked| ranked.found))
}
