//! `/v1/members`: the members of the cluster, their names and their URLs.

use hyper::{Method, StatusCode};
use raftkv_front_end::http::body;
use raftkv_front_end::http::client::ConnectedClient;
use raftkv_front_end::http::error::ApiError;
use raftkv_front_end::http::request_body::RequestBody;
use raftkv_front_end::monitor;
use raftkv_json_types::{self as json, AddedMember, MemberList, PositionList};
use raftkv_store::{
    ChangeFailure, ClusterChange, Conflict, JoinRequest, ListedMember, Member, MemberId, PeerUrl, Profile, Revisioned,
    URLS_MAX,
};

use super::{ApiRequest, HandlerResult, Success};

/// Maximum size of one member's URLs. A host name has up to 253 bytes.
const URLS_BYTES_MAX: usize = URLS_MAX * 512;

/// Responds to a request for the collection, `/v1/members`.
pub async fn all(request: ApiRequest<'_>) -> HandlerResult {
    match *request.method {
        Method::GET | Method::HEAD => list(request).await,
        Method::POST => add(request).await,
        _ => Err(ApiError::method("GET, HEAD, POST")),
    }
}

async fn list(mut request: ApiRequest<'_>) -> HandlerResult {
    let Revisioned { header, value: members } = members(&mut request).await?;
    let members = members.iter().map(|member| describe(member, request.client.is_tls)).collect();
    Ok(Success::json(header, &MemberList { members }))
}

/// Reports each member's role and log position.
pub async fn positions(request: ApiRequest<'_>) -> HandlerResult {
    request.reject_unused()?;
    let Revisioned { header, value } = request.kv.positions().await.map_err(ApiError::read)?;
    Ok(Success::json(header, &PositionList { positions: value }))
}

/// Reports the health of the cluster. A problem is part of the body, not an HTTP error.
pub async fn verdict(request: ApiRequest<'_>) -> HandlerResult {
    request.reject_unused()?;
    let Revisioned { header, value: (verdict, reports) } = request.kv.verdict().await.map_err(ApiError::read)?;
    let slow_parts = monitor::describe_slow_parts(request.api, reports);
    Ok(Success::json(header, &json::Verdict { slow_parts, ..verdict }))
}

/// Responds once all members have checked their memory and files. Corruption is reported in the
/// body, not as an HTTP error.
pub async fn verify(request: ApiRequest<'_>) -> HandlerResult {
    request.reject_unused()?;
    let Revisioned { header, value } = request.kv.verify().await.map_err(ApiError::write)?;
    Ok(Success::json(header, &value))
}

/// Responds once this member has erased deleted data from its files. What remains is in the body.
pub async fn erase(request: ApiRequest<'_>) -> HandlerResult {
    request.reject_unused()?;
    let Revisioned { header, value } = request.kv.erase().await.map_err(ApiError::write)?;
    Ok(Success::json(header, &value))
}

/// Describes the cluster to a member that was started with `--join` and this client URL.
pub async fn discover(request: ApiRequest<'_>) -> HandlerResult {
    request.reject_unused()?;
    let Revisioned { header, value } = request.kv.discovery_report().await.map_err(ApiError::read)?;
    Ok(Success::json(header, &value))
}

/// Adds a member whose ID the cluster chooses.
async fn add(mut request: ApiRequest<'_>) -> HandlerResult {
    let stays_learner = request.parameters.flag("learner")?;
    // The key is ignored. Consuming it keeps `reject_unused` from rejecting the request.
    request.headers.idempotency_key()?;
    request.reject_unused()?;
    let urls = read_urls(request.client, request.body).await?;
    let join_request = JoinRequest { urls, stays_learner, ..JoinRequest::default() };
    let membership = request.kv.membership().await.map_err(ApiError::write)?;
    let Revisioned { header, value: id } =
        membership.reconfigure(ClusterChange::Join(join_request)).await.map_err(ApiError::change)?;
    Ok(Success { status: StatusCode::CREATED, ..Success::json(header, &AddedMember { id }) })
}

/// Responds to a request for `ID`, `ID/promote` or `ID/lead`.
pub async fn respond(mut request: ApiRequest<'_>, path: &str) -> HandlerResult {
    let (id, action) = match path.split_once('/') {
        Some((id, action)) => (id, Some(action)),
        None => (path, None),
    };
    let id = member_id(id.as_bytes(), "a member ID must be a positive integer")?;
    // Membership changes are idempotent, so the idempotency key is not needed.
    request.headers.idempotency_key()?;
    let change = match (action, request.method) {
        (None, &Method::GET | &Method::HEAD) => return get(request, id).await,
        (None, &Method::PUT) => return put(request, id).await,
        (None, &Method::DELETE) => ClusterChange::Remove(id),
        (None, _) => return Err(ApiError::method("GET, HEAD, PUT, DELETE")),
        (Some("promote"), &Method::POST) => ClusterChange::Promote(id),
        (Some("lead"), &Method::POST) => ClusterChange::Lead(id),
        (Some("promote" | "lead"), _) => return Err(ApiError::method("POST")),
        (Some(_), _) => return Err(ApiError::no_path()),
    };
    request.reject_unused()?;
    let membership = request.kv.membership().await.map_err(ApiError::write)?;
    let changed = membership.reconfigure(change).await.map_err(ApiError::change)?;
    Ok(Success::done(changed.header))
}

async fn get(mut request: ApiRequest<'_>, id: MemberId) -> HandlerResult {
    let Revisioned { header, value: members } = members(&mut request).await?;
    let Some(member) = members.iter().find(|member| member.status.id == id) else {
        return Err(ApiError::new(StatusCode::NOT_FOUND, format!("there is no member {id}")));
    };
    Ok(Success::json(header, &describe(member, request.client.is_tls)))
}

/// Adds a member or changes its URLs. With `If-Match: *`, the member must exist.
async fn put(mut request: ApiRequest<'_>, id: MemberId) -> HandlerResult {
    let must_exist = request.headers.must_exist();
    request.reject_unused()?;
    let member = Member { id, urls: read_urls(request.client, request.body).await? };
    let membership = request.kv.membership().await.map_err(ApiError::write)?;
    let changed = if must_exist {
        membership.update_member(member).await
    } else {
        membership.reconfigure(ClusterChange::Add(member)).await
    };
    match changed {
        Ok(done) => Ok(Success::done(done.header)),
        Err(failed) if must_exist && matches!(failed.error, ChangeFailure::Conflict(Conflict::NoMember(_))) => {
            Err(ApiError::new(StatusCode::PRECONDITION_FAILED, format!("there is no member {id}")))
        }
        Err(failure) => Err(ApiError::change(failure)),
    }
}

async fn members(request: &mut ApiRequest<'_>) -> Result<Revisioned<Vec<ListedMember>>, ApiError> {
    let consistency = request.parameters.consistency()?;
    request.reject_unused()?;
    request.kv.members(consistency).await.map_err(ApiError::read)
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

/// Parses a member ID. Only the canonical form is accepted, because a client that sends `/03`
/// probably means a key.
pub fn member_id(id: &[u8], usage: &'static str) -> Result<MemberId, ApiError> {
    let number = std::str::from_utf8(id).ok().and_then(|id| id.parse::<u64>().ok());
    let Some(number) = number else { return Err(ApiError::bad_request(usage)) };
    let is_canonical = number.to_string().as_bytes() == id;
    if !is_canonical {
        return Err(ApiError::bad_request(usage));
    }
    if number == 0 {
        return Err(ApiError::bad_request("not applied: ID 0 is reserved; IDs start at 1"));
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
        .map_err(|_| ApiError::bad_request("not applied: invalid URL: the body is not UTF-8"))?;
    let mut urls: Vec<PeerUrl> = Vec::new();
    for url in text.split('+') {
        let url = PeerUrl::parse(url).map_err(|error| ApiError::bad_request(format!("not applied: {error}")))?;
        if urls.contains(&url) {
            return Err(ApiError::bad_request(format!("not applied: {url} is listed twice")));
        }
        if urls.len() == URLS_MAX {
            return Err(ApiError::bad_request(format!("not applied: a member can have at most {URLS_MAX} URLs")));
        }
        urls.push(url);
    }
    Ok(urls)
}
