//! `/v1/clients`: the load that each client puts on this member.

use raftkv_json_types::{ClientList, ClientLoad};
use raftkv_store::Requirement;

use super::{ApiRequest, HandlerResult, Success};

/// A response lists only this many clients, the busiest ones.
const CLIENTS_MAX: usize = 256;

pub async fn get(request: &ApiRequest<'_>) -> HandlerResult {
    request.kv.authorize(Requirement::RootTo("list the clients")).await?;

    let (activities, covered) = request.api.limits.net.budget.clients();
    // Just after the start, a single request would otherwise look like a high rate.
    let seconds = covered.as_secs_f64().max(1.0);
    let rate = |count: u64| (100.0 * count as f64 / seconds).round() / 100.0;
    let mut clients = Vec::from_iter(activities.into_iter().map(|((address, user), activity)| ClientLoad {
        address: address.to_string(),
        user,
        connections: activity.connections,
        watchers: activity.watchers,
        memory_bytes: activity.memory_bytes,
        leases_per_second: rate(activity.new_leases),
        requests_per_second: rate(activity.requests),
        received_bytes_per_second: rate(activity.received_bytes),
        sent_bytes_per_second: rate(activity.sent_bytes),
        recent_request: activity.recent_request().map(str::to_owned),
    }));
    clients.sort_by(|one, other| other.weight().total_cmp(&one.weight()));
    let omitted = clients.len().saturating_sub(CLIENTS_MAX);
    clients.truncate(CLIENTS_MAX);

    let service = &request.api.service;
    Success::large_json(service.position(), &ClientList { member: service.id(), clients, omitted }, request.client)
}
