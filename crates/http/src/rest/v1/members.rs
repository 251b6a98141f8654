//! `/v1/members`: the members of the cluster, their names and their URLs.

use hyper::{Method, StatusCode};
use raftkv_kv::{
    Change, ChangeFailure, Conflict, JoinRequest, ListedMember, Member, PeerUrl, Profile, Revisioned, URLS_MAX,
};
use serde_json::{Value, json};

use super::{HandlerResult, Request, Success};
use crate::body;
use crate::client::Client;
use crate::error::ApiError;
use crate::request_body::RequestBody;

/// Maximum size of one member's URLs. A host name has up to 253 bytes.
const URLS_BYTES_MAX: usize = URLS_MAX * 512;

pub async fn all(request: Request<'_>) -> HandlerResult {
    match *request.method {
        Method::GET | Method::HEAD => list(request).await,
        Method::POST => add(request).await,
        _ => Err(ApiError::method("GET, HEAD, POST")),
    }
}

async fn list(mut request: Request<'_>) -> HandlerResult {
    let Revisioned { header, value: members } = members(&mut request).await?;
    let members: Vec<Value> = members.iter().map(|member| describe(member, request.client.is_tls)).collect();
    Ok(Success::json(header, &json!({ "members": members })))
}

/// Reports each member's role and log position.
pub async fn positions(request: Request<'_>) -> HandlerResult {
    request.reject_unused()?;
    let Revisioned { header, value } = request.kv.positions().await.map_err(ApiError::read)?;
    Ok(Success::json(header, &json!({ "positions": value })))
}

/// Responds once all members have verified themselves. A finding is a result, not an error.
pub async fn verify(request: Request<'_>) -> HandlerResult {
    request.reject_unused()?;
    let Revisioned { header, value } = request.kv.verify().await.map_err(ApiError::write)?;
    Ok(Success::json(header, &value))
}

/// Describes the cluster to a member that was started with `--join` and this client URL.
pub async fn discover(request: Request<'_>) -> HandlerResult {
    request.reject_unused()?;
    let Revisioned { header, value } = request.kv.discovery_report().await.map_err(ApiError::read)?;
    Ok(Success::json(header, &value))
}

/// Adds a member whose ID the cluster chooses.
async fn add(mut request: Request<'_>) -> HandlerResult {
    let stays_learner = request.parameters.flag("learner")?;
    request.headers.idempotency_key()?;
    request.reject_unused()?;
    let urls = read_urls(request.client, request.body).await?;
    let join_request = JoinRequest { urls, stays_learner, ..JoinRequest::default() };
    let membership = request.kv.membership().await.map_err(ApiError::write)?;
    let Revisioned { header, value: id } =
        membership.reconfigure(Change::Join(join_request)).await.map_err(ApiError::change)?;
    Ok(Success { status: StatusCode::CREATED, ..Success::json(header, &json!({ "id": id })) })
}

/// Responds to a request for `ID`, `ID/promote` or `ID/lead`.
pub async fn respond(mut request: Request<'_>, path: &str) -> HandlerResult {
    let (id, action) = path.split_once('/').map_or((path, None), |(id, action)| (id, Some(action)));
    let id = member_id(id.as_bytes(), "a member ID must be a positive integer")?;
    // Membership changes are idempotent, so the idempotency key is not needed.
    request.headers.idempotency_key()?;
    let change = match *request.method {
        Method::POST if action == Some("promote") => Change::Promote(id),
        Method::POST if action == Some("lead") => Change::Lead(id),
        _ if matches!(action, Some("promote" | "lead")) => return Err(ApiError::method("POST")),
        _ if action.is_some() => return Err(ApiError::no_path()),
        Method::GET | Method::HEAD => {
            let Revisioned { header, value: members } = members(&mut request).await?;
            let missing = || ApiError::new(StatusCode::NOT_FOUND, format!("there is no member {id}")).header(header);
            let member = members.iter().find(|member| member.status.id == id).ok_or_else(missing)?;
            return Ok(Success::json(header, &describe(member, request.client.is_tls)));
        }
        Method::PUT => return put(request, id).await,
        Method::DELETE => Change::Remove(id),
        _ => return Err(ApiError::method("GET, HEAD, PUT, DELETE")),
    };
    request.reject_unused()?;
    let membership = request.kv.membership().await.map_err(ApiError::write)?;
    let changed = membership.reconfigure(change).await.map_err(ApiError::change)?;
    Ok(Success::done(changed.header))
}

/// Adds a member or changes its URLs. With `If-Match: *`, the member must exist.
async fn put(mut request: Request<'_>, id: u64) -> HandlerResult {
    let must_exist = request.headers.must_exist();
    request.reject_unused()?;
    let member = Member { id, urls: read_urls(request.client, request.body).await? };
    let membership = request.kv.membership().await.map_err(ApiError::write)?;
    let changed = if must_exist {
        membership.update_member(member).await
    } else {
        membership.reconfigure(Change::Add(member)).await
    };
    match changed {
        Ok(done) => Ok(Success::done(done.header)),
        Err(Revisioned { header, value: ChangeFailure::Conflict(Conflict::NoMember(_)) }) if must_exist => {
            Err(ApiError::new(StatusCode::PRECONDITION_FAILED, format!("there is no member {id}")).header(header))
        }
        Err(failure) => Err(ApiError::change(failure)),
    }
}

async fn members(request: &mut Request<'_>) -> Result<Revisioned<Vec<ListedMember>>, ApiError> {
    let consistency = request.parameters.consistency()?;
    request.reject_unused()?;
    request.kv.members(consistency).await.map_err(ApiError::read)
}

fn describe(ListedMember { status, leads, lag }: &ListedMember, uses_tls: bool) -> Value {
    let Profile { name, client_urls, .. } = &status.profile;
    json!(raftkv_http_types::Member {
        id: status.id,
        name: name.clone(),
        urls: status.urls.iter().map(ToString::to_string).collect(),
        client_urls: client_urls.iter().map(|url| url.for_client(uses_tls)).collect(),
        secrets: status.secrets.clone(),
        votes: status.votes,
        leads: *leads,
        up: lag.map(|lag| lag.is_up).or(status.connection.as_ref().map(|peer| peer.stream_in)),
        behind: lag.map(|lag| lag.entries),
        leader_priority: lag.and_then(|lag| lag.priority),
    })
}

/// Parses a member ID in canonical form. `/03` may be a key.
pub fn member_id(id: &[u8], usage: &'static str) -> Result<u64, ApiError> {
    let number = std::str::from_utf8(id).ok().and_then(|id| id.parse::<u64>().ok());
    match number.filter(|number| number.to_string().as_bytes() == id) {
        Some(0) => Err(ApiError::bad_request("not applied: ID 0 is reserved; IDs start at 1")),
        Some(id) => Ok(id),
        None => Err(ApiError::bad_request(usage)),
    }
}

/// Reads a body with the peer URLs of a member.
pub async fn read_urls(client: &Client, body: &mut RequestBody) -> Result<Vec<PeerUrl>, ApiError> {
    let too_large = || ApiError::too_large(&format!("the URLs of a member have up to {URLS_BYTES_MAX} bytes"));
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
            return Err(ApiError::bad_request(format!("not applied: {url} is named twice")));
        }
        if urls.len() == URLS_MAX {
            return Err(ApiError::bad_request(format!("not applied: a member has at most {URLS_MAX} URLs")));
        }
        urls.push(url);
    }
    Ok(urls)
}
