//! `/v1/members`: the members of the cluster, their names and their URLs.
//!
//! A membership change is idempotent, so its handler ignores the idempotency key.

use hyper::StatusCode;
use raftkv_front_end::http::body;
use raftkv_front_end::http::client::ConnectedClient;
use raftkv_front_end::http::error::ApiError;
use raftkv_front_end::http::request_body::RequestBody;
use raftkv_front_end::monitor;
use raftkv_json_types::{self as json, AddedMember, ErrorCode, MemberList, PositionList};
use raftkv_store::{
    ChangeFailure, ClusterChange, Conflict, JoinRequest, ListedMember, Member, MemberId, PeerUrl, Profile, Revisioned,
    URLS_MAX,
};

use super::{ApiRequest, HandlerResult, Success};

/// Maximum size of one member's URLs. A host name has up to 253 bytes.
const URLS_BYTES_MAX: usize = URLS_MAX * 512;

pub async fn list(request: &mut ApiRequest<'_>) -> HandlerResult {
    let Revisioned { header, value: members } = members(request).await?;
    let members = members.iter().map(|member| describe(member, request.client.is_tls)).collect();
    Ok(Success::json(header, &MemberList { members }))
}

/// Reports each member's role and log position.
pub async fn positions(request: &ApiRequest<'_>) -> HandlerResult {
    let Revisioned { header, value } = request.kv.positions().await?;
    Ok(Success::json(header, &PositionList { positions: value }))
}

/// Reports the health of the cluster. A problem is part of the body, not an HTTP error.
pub async fn verdict(request: &ApiRequest<'_>) -> HandlerResult {
    let Revisioned { header, value: (verdict, reports) } = request.kv.verdict().await?;
    let slow_parts = monitor::describe_slow_parts(request.api, reports);
    Ok(Success::json(header, &json::Verdict { slow_parts, ..verdict }))
}

/// Responds once all members have checked their memory and files. Corruption is reported in the
/// body, not as an HTTP error.
pub async fn verify(request: &ApiRequest<'_>) -> HandlerResult {
    let Revisioned { header, value } = request.kv.verify().await?;
    Ok(Success::json(header, &value))
}

/// Responds once this member has erased deleted data from its files. What remains is in the body.
pub async fn erase(request: &ApiRequest<'_>) -> HandlerResult {
    let Revisioned { header, value } = request.kv.erase().await?;
    Ok(Success::json(header, &value))
}

/// Describes the cluster to a member that was started with `--join` and this client URL.
pub async fn discover(request: &ApiRequest<'_>) -> HandlerResult {
    let Revisioned { header, value } = request.kv.discovery_report().await?;
    Ok(Success::json(header, &value))
}

/// Adds a member whose ID the cluster chooses.
pub async fn add(request: &mut ApiRequest<'_>) -> HandlerResult {
    let stays_learner = request.parameters.flag("learner")?;
    let urls = read_urls(request.client, request.body).await?;
    let join_request = JoinRequest { urls, stays_learner, ..JoinRequest::default() };
    let membership = request.kv.membership().await?;
    let Revisioned { header, value: id } = membership.reconfigure(ClusterChange::Join(join_request)).await?;
    Ok(Success { status: StatusCode::CREATED, ..Success::json(header, &AddedMember { id }) })
}

pub async fn remove(request: &ApiRequest<'_>) -> HandlerResult {
    change(request, ClusterChange::Remove(id_in_path(request)?)).await
}

pub async fn promote(request: &ApiRequest<'_>) -> HandlerResult {
    change(request, ClusterChange::Promote(id_in_path(request)?)).await
}

pub async fn lead(request: &ApiRequest<'_>) -> HandlerResult {
    change(request, ClusterChange::Lead(id_in_path(request)?)).await
}

async fn change(request: &ApiRequest<'_>, change: ClusterChange) -> HandlerResult {
    let membership = request.kv.membership().await?;
    Ok(Success::done(membership.reconfigure(change).await?.header))
}

pub async fn get(request: &mut ApiRequest<'_>) -> HandlerResult {
    let id = id_in_path(request)?;
    let Revisioned { header, value: members } = members(request).await?;
    let Some(member) = members.iter().find(|member| member.status.id == id) else {
        return Err(ApiError::new(ErrorCode::NotFound, format!("there is no member {id}")).header(header));
    };
    Ok(Success::json(header, &describe(member, request.client.is_tls)))
}

/// Adds a member or changes its URLs. With `If-Match: *`, the member must exist.
pub async fn put(request: &mut ApiRequest<'_>) -> HandlerResult {
    let id = id_in_path(request)?;
    let must_exist = request.headers.must_exist()?;
    let member = Member { id, urls: read_urls(request.client, request.body).await? };
    let membership = request.kv.membership().await?;
    let changed = if must_exist {
        membership.update_member(member).await
    } else {
        membership.reconfigure(ClusterChange::Add(member)).await
    };
    match changed {
        Ok(done) => Ok(Success::done(done.header)),
        Err(failed) if must_exist && matches!(failed.error, ChangeFailure::Conflict(Conflict::NoMember(_))) => {
            Err(ApiError::new(ErrorCode::ConditionFailed, format!("there is no member {id}")))
        }
        Err(failure) => Err(failure.into()),
    }
}

async fn members(request: &mut ApiRequest<'_>) -> Result<Revisioned<Vec<ListedMember>>, ApiError> {
    let consistency = request.parameters.consistency()?;
    Ok(request.kv.members(consistency).await?)
}

fn describe(ListedMember { status, peer_urls, leads, lag }: &ListedMember, uses_tls: bool) -> json::Member {
    let Profile { name, client_urls, .. } = &status.profile;
    let up = match lag {
        Some(lag) => Some(lag.is_reachable()),
        // Without the leader's report, this member's own connection to the peer decides.
        None => status.connection.as_ref().map(|peer| peer.stream_in),
    };
    json::Member {
        id: status.id,
        name: name.clone(),
        urls: peer_urls.clone(),
        client_urls: client_urls.iter().map(|url| url.for_client(uses_tls)).collect(),
        secrets: status.secrets.clone(),
        votes: status.votes,
        leads: *leads,
        up,
        behind: lag.map(|lag| lag.entries),
        health: lag.map(|lag| lag.health.name().to_owned()),
    }
}

fn id_in_path(request: &ApiRequest<'_>) -> Result<MemberId, ApiError> {
    member_id(request.argument("id").as_bytes(), || ApiError::bad_request("a member ID must be a positive integer"))
}

/// Parses a member ID. Only the canonical form is accepted, because a client that sends `/03`
/// probably means a key.
pub fn member_id(id: &[u8], usage: impl Fn() -> ApiError) -> Result<MemberId, ApiError> {
    let number = std::str::from_utf8(id).ok().and_then(|id| id.parse::<u64>().ok());
    let Some(number) = number else { return Err(usage()) };
    let is_canonical = number.to_string().as_bytes() == id;
    if !is_canonical {
        return Err(usage());
    }
    if number == 0 {
        return Err(ApiError::bad_request("ID 0 is reserved; IDs start at 1").not_applied());
    }
    Ok(MemberId(number))
}

/// Reads a body with the peer URLs of a member.
pub async fn read_urls(client: &ConnectedClient, body: &mut RequestBody) -> Result<Vec<PeerUrl>, ApiError> {
    let too_large = || ApiError::too_large(&format!("a member's URLs must not exceed {URLS_BYTES_MAX} bytes"));
    addresses(&body::read(client, body, URLS_BYTES_MAX, too_large).await?.bytes)
}

/// Parses URLs with `+` between them.
///
/// An invalid URL is rejected before it is replicated. In raftexample, a trailing slash prevented
/// every later start.
pub fn addresses(body: &[u8]) -> Result<Vec<PeerUrl>, ApiError> {
    let text = std::str::from_utf8(body)
        .map_err(|_| ApiError::bad_request("invalid URL: the body is not UTF-8").not_applied())?;
    let mut urls: Vec<PeerUrl> = Vec::new();
    for url in text.split('+') {
        let url = PeerUrl::parse(url).map_err(|error| ApiError::bad_request(format!("{error}")).not_applied())?;
        if urls.contains(&url) {
            return Err(ApiError::bad_request(format!("{url} is listed twice")).not_applied());
        }
        if urls.len() == URLS_MAX {
            return Err(ApiError::bad_request(format!("a member can have at most {URLS_MAX} URLs")).not_applied());
        }
        urls.push(url);
    }
    Ok(urls)
}
