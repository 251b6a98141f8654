//! `/v1/members`: the members of the cluster, their names and their URLs.

use hyper::body::Incoming;
use hyper::{Method, StatusCode};
use serde_json::{Value, json};

use super::{Outcome, Request, Success};
use crate::api::http::reply::ApiError;
use crate::api::http::{Api, body};
use raftkv_kv::{Change, JoinRequest, ListedMember, Member, PeerUrl, Profile, Revisioned, URLS_MAX};

/// Bytes of the URLs of one member. A host name has up to 253.
const URLS_BYTES_MAX: usize = URLS_MAX * 512;

pub async fn list(mut request: Request<'_>) -> Outcome {
    let Revisioned { header, value: members } = members(&mut request).await?;
    let members: Vec<Value> = members.iter().map(describe).collect();
    Ok(Success::json(header, &json!({ "members": members })))
}

/// Adds a member whose ID the cluster chooses.
pub async fn add(mut request: Request<'_>) -> Outcome {
    let stays_learner = request.parameters.flag("learner")?;
    request.headers.once()?;
    request.end()?;
    let urls = read_urls(request.api, request.body).await?;
    let join_request = JoinRequest { id: 0, urls, stays_learner, directory: None };
    let Revisioned { header, value: id } =
        request.kv.reconfigure(Change::Join(join_request)).await.map_err(ApiError::change)?;
    Ok(Success { status: StatusCode::CREATED, ..Success::json(header, &json!({ "id": id })) })
}

/// Answers a request for `ID`, `ID/promote` or `ID/lead`.
pub async fn answer(mut request: Request<'_>, path: &str) -> Outcome {
    let (id, action) = path.split_once('/').map_or((path, None), |(id, action)| (id, Some(action)));
    let id = member_id(id.as_bytes(), "the ID of a member is a whole number from 1")?;
    // A change may be repeated without its help, because it finds itself made.
    request.headers.once()?;
    let change = match *request.method {
        Method::POST if action == Some("promote") => {
            request.end()?;
            Change::Promote(id)
        }
        Method::POST if action == Some("lead") => {
            request.end()?;
            Change::Lead(id)
        }
        _ if matches!(action, Some("promote" | "lead")) => return Err(ApiError::method("POST")),
        _ if action.is_some() => return Err(ApiError::no_path()),
        Method::GET | Method::HEAD => {
            let Revisioned { header, value: members } = members(&mut request).await?;
            let missing = || ApiError::new(StatusCode::NOT_FOUND, format!("there is no member {id}")).header(header);
            let member = members.iter().find(|member| member.status.id == id).ok_or_else(missing)?;
            return Ok(Success::json(header, &describe(member)));
        }
        Method::PUT => {
            request.end()?;
            Change::Add(Member { id, urls: read_urls(request.api, request.body).await? })
        }
        Method::DELETE => {
            request.end()?;
            Change::Remove(id)
        }
        _ => return Err(ApiError::method("GET, HEAD, PUT, DELETE")),
    };
    let changed = request.kv.reconfigure(change).await.map_err(ApiError::change)?;
    Ok(Success::done(changed.header))
}

async fn members(request: &mut Request<'_>) -> Result<Revisioned<Vec<ListedMember>>, ApiError> {
    let consistency = request.parameters.consistency()?;
    request.end()?;
    request.kv.members(consistency).await.map_err(ApiError::read)
}

fn describe(ListedMember { status, leads, lag }: &ListedMember) -> Value {
    let Profile { name, client_urls, .. } = &status.profile;
    json!({
        "id": status.id,
        "name": name,
        "urls": status.urls,
        "client_urls": client_urls,
        "votes": status.votes,
        "leads": leads,
        "up": lag.map(|lag| lag.is_up),
        "behind": lag.map(|lag| lag.entries),
    })
}

/// Reads the ID of a member, as this server writes it. `/03` may be the name of a key.
pub fn member_id(id: &[u8], usage: &'static str) -> Result<u64, ApiError> {
    let number = std::str::from_utf8(id).ok().and_then(|id| id.parse::<u64>().ok());
    match number.filter(|number| number.to_string().as_bytes() == id) {
        Some(0) => Err(ApiError::bad_request("not applied: ID 0 means nobody; IDs start at 1")),
        Some(id) => Ok(id),
        None => Err(ApiError::bad_request(usage)),
    }
}

/// Reads a body with the peer URLs of a member.
pub async fn read_urls(api: &Api, body: &mut Incoming) -> Result<Vec<PeerUrl>, ApiError> {
    let too_large = || {
        let reason = format!("not applied: the URLs of a member have up to {URLS_BYTES_MAX} bytes");
        ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, reason)
    };
    addresses(&body::read(api, body, URLS_BYTES_MAX, too_large).await?.bytes)
}

/// Parses URLs with `+` between them.
///
/// An invalid URL is refused before it is replicated. In raftexample, one with a trailing slash
/// prevented every later start.
pub fn addresses(body: &[u8]) -> Result<Vec<PeerUrl>, ApiError> {
    let text =
        std::str::from_utf8(body).map_err(|_| ApiError::bad_request("not applied: the body is no URL: not UTF-8"))?;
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
