//! `GET /v1/history`: the changes of a range with their time and user, from the newest to the
//! oldest. Also compacts the history, and resolves the moments that other reads accept.
//!
//! A *moment* is a revision, an RFC 3339 time, or a duration ago such as `10m`.

use raftkv_front_end::http::error::{ApiError, quoted};
use raftkv_json_types::{Borrowed, Change, HistoryPage, KeyVersion, OldestMoment};
use raftkv_store::moment::{self, Moment, Time};
use raftkv_store::{Error, Failed, HistoryCursor, HistoryQuery, KeyRange, KeyValue, OPS_MAX, PastChange, Revisioned};

use super::fields::borrow;
use super::{ApiRequest, HandlerResult, Success, cursor};

const LIMIT_DEFAULT: u64 = 100;
const LIMIT_MAX: u64 = 10_000;

pub async fn get(request: &mut ApiRequest<'_>) -> HandlerResult {
    let keys = request.parameters.range()?.unwrap_or(KeyRange::ALL);
    let limit = request.parameters.number("limit")?.unwrap_or(LIMIT_DEFAULT);
    if !(1..=LIMIT_MAX).contains(&limit) {
        return Err(ApiError::bad_request(format!("limit= must be from 1 to {LIMIT_MAX}")));
    }
    let cursor = request.parameters.bytes("cursor").map(|cursor| decode(&cursor)).transpose()?;
    let consistency = request.parameters.consistency()?;
    let (after, before) = match cursor {
        // The cursor already has the revisions of the first page. A relative moment such as `10m`
        // would resolve to a later revision with each page.
        Some(cursor) => {
            request.parameters.ignore("since");
            request.parameters.ignore("at");
            cursor
        }
        None => {
            let since = request.since(&keys).await?;
            let at = request.moment("at", &keys).await?;
            // The range ends after all changes of revision `at`, which defaults to the highest
            // possible revision. `after` is 0 without `since=`.
            (since.unwrap_or(0), HistoryCursor { revision: at.unwrap_or(i64::MAX as u64), skip: usize::MAX })
        }
    };

    let query = HistoryQuery { keys, after, before, limit: limit as usize };
    let Revisioned { header, value: (page, oldest) } = request.kv.history(query, consistency).await?;
    // A compaction between two pages must not look like the end. With `after == 0`, the client has
    // asked only for as much as the history still has.
    let is_start_compacted = after != 0 && after < oldest.revision && !request.api.service.has_changes_after(after);
    let is_end_compacted = before.revision < oldest.revision;
    if is_start_compacted || is_end_compacted {
        return Err(ApiError::from(Error::BeforeHistory(oldest)).header(header));
    }

    let response = HistoryPage {
        revision: header.revision,
        oldest: OldestMoment { revision: oldest.revision, time: Time(oldest.unix_millis).into() },
        room_bytes: request.api.service.history_room_bytes(after)?,
        value_bytes_max: request.api.service.value_bytes_max(),
        txn_ops_max: OPS_MAX,
        changes: page.changes.iter().map(describe).collect(),
        cursor: page.next.map(|HistoryCursor { revision, skip }| cursor::encode([after, revision, skip as u64], &[])),
    };
    Success::large_json(header, &response, request.client)
}

/// `POST /v1/compact`: discards the history before a revision.
pub async fn compact(request: &mut ApiRequest<'_>) -> HandlerResult {
    let revision = request.parameters.number("revision")?;
    let revision = revision.ok_or_else(|| ApiError::bad_request("revision= is missing"))?;
    Ok(Success::done(request.kv.compact(revision, request.headers.idempotency_key()).await?.header))
}

/// Returns the revision after which the changes begin, and the position at which they end.
fn decode(cursor: &[u8]) -> Result<(u64, HistoryCursor), ApiError> {
    let (numbers @ [after, revision, skip], key) = cursor::decode(cursor)?;
    if !key.is_empty() || numbers.iter().any(|number| i64::try_from(*number).is_err()) {
        return Err(cursor::invalid());
    }
    Ok((after, HistoryCursor { revision, skip: skip as usize }))
}

fn describe<'a>(change: &'a PastChange) -> Change<Borrowed<'a>> {
    let PastChange { revision, origin, key, before, after } = change;
    let version = |KeyValue { value, revisions }: &'a KeyValue| KeyVersion {
        value: borrow(value),
        mod_revision: revisions.modify,
        version: revisions.version,
        lease: revisions.lease,
    };
    Change {
        revision: *revision,
        time: Time(origin.unix_millis).into(),
        user: change.user().map(str::to_owned),
        kind: change.kind().to_owned(),
        key: borrow(key),
        after: after.as_ref().map(version),
        prev: before.as_ref().map(version),
    }
}

impl ApiRequest<'_> {
    /// Consumes `revision=` or `at=`, and returns the revision at which to read `keys`.
    pub(super) async fn revision(&mut self, keys: &KeyRange<'_>) -> Result<Option<u64>, ApiError> {
        let revision = self.parameters.number("revision")?;
        match (revision, self.moment("at", keys).await?) {
            (Some(_), Some(_)) => Err(ApiError::bad_request("use either revision= or at=")),
            (revision, at) => Ok(revision.or(at)),
        }
    }

    /// Consumes a moment, and returns its revision.
    async fn moment(&mut self, name: &'static str, keys: &KeyRange<'_>) -> Result<Option<u64>, ApiError> {
        let Some(text) = self.parameters.bytes(name) else { return Ok(None) };
        // Boxed, so that this rare case does not enlarge every request's future.
        let resolve = Box::pin(async {
            let moment = self.parse_moment(name, &text).await?;
            Ok::<_, ApiError>(self.kv.revision_at(keys, moment).await?)
        });
        Ok(Some(resolve.await?.value))
    }

    /// Consumes `since=`, and returns the revision after which the changes begin.
    async fn since(&mut self, keys: &KeyRange<'_>) -> Result<Option<u64>, ApiError> {
        let Some(text) = self.parameters.bytes("since") else { return Ok(None) };
        let moment = self.parse_moment("since", &text).await?;
        match self.kv.revision_at(keys, moment).await {
            Ok(found) => Ok(Some(found.value)),
            // The moment is older than the store, whose history still has every change.
            Err(Failed { error: Error::BeforeHistory(oldest), .. }) if oldest.revision == 1 => Ok(Some(1)),
            // The revision is no longer readable, but the changes after it may be.
            Err(Failed { error: Error::BeforeHistory(oldest), .. })
                if moment == Moment::Revision(oldest.revision - 1) =>
            {
                Ok(Some(oldest.revision - 1))
            }
            Err(error) => Err(error.into()),
        }
    }

    async fn parse_moment(&mut self, name: &str, text: &[u8]) -> Result<Moment, ApiError> {
        // A duration counts from the cluster's time, which a member knows after a read barrier.
        self.api.service.caught_up().await?;
        if str::from_utf8(text).is_ok_and(moment::is_now) {
            return Ok(Moment::Revision(self.api.service.position().revision));
        }
        let now = Time(self.api.service.now().unix_millis);
        let moment = str::from_utf8(text).ok().and_then(|text| moment::parse(text, now));
        let invalid = || ApiError::bad_request(format!("{name}= must be {}, not {}", moment::FORMS, quoted(text)));
        moment.ok_or_else(invalid)
    }
}
