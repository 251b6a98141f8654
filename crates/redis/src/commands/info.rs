//! The sections of `INFO` that monitoring tools read. Each field has the name that Redis uses.

use std::sync::LazyLock;

use raftkv_front_end::Api;
use raftkv_front_end::metrics::ProtocolLabel;
use raftkv_process::process_memory;
use raftkv_store::{ApplyError, Error, KeyCount, KeyRange, Session};

use crate::client::ClientState;
use crate::database::{PREFIXES, Prefix};

/// The Redis version that clients see. They use it to choose their commands.
pub const REDIS_VERSION: &str = "7.2.0";

type Fields = Vec<(&'static str, String)>;

/// The field of each database in the `Keyspace` section.
const DATABASES: [&str; PREFIXES.len()] = [
    "db0", "db1", "db2", "db3", "db4", "db5", "db6", "db7", "db8", "db9", "db10", "db11", "db12", "db13", "db14",
    "db15",
];

/// Identifies this process, so that monitoring detects a restart.
static RUN_ID: LazyLock<String> = LazyLock::new(|| {
    let mut bytes = [0; 20];
    getrandom::fill(&mut bytes).expect("the system has random numbers");
    raftkv_base::hex(&bytes)
});

pub fn server(api: &Api, client: &ClientState) -> Fields {
    let uptime_seconds = api.metrics.started.elapsed().as_secs();
    let mut fields = vec![
        ("redis_version", REDIS_VERSION.to_owned()),
        ("raftkv_version", env!("CARGO_PKG_VERSION").to_owned()),
        ("redis_mode", client.mode().to_owned()),
        ("os", std::env::consts::OS.to_owned()),
        ("arch_bits", usize::BITS.to_string()),
        ("process_id", std::process::id().to_string()),
        ("run_id", RUN_ID.clone()),
        ("server_time_usec", api.service.now().unix_millis.saturating_mul(1000).to_string()),
        ("uptime_in_seconds", uptime_seconds.to_string()),
        ("uptime_in_days", (uptime_seconds / 86_400).to_string()),
    ];
    fields.extend(api.redis_port.get().map(|port| ("tcp_port", port.to_string())));
    fields
}

pub fn clients(api: &Api) -> Fields {
    vec![
        ("connected_clients", api.metrics.redis_connections.get().to_string()),
        ("maxclients", api.limits.net.connections_max.to_string()),
        // There are no blocking commands.
        ("blocked_clients", "0".to_owned()),
    ]
}

/// As in Redis, writes fail when `used_memory` exceeds `maxmemory`.
pub fn memory(api: &Api) -> Fields {
    let used = api.service.size_bytes();
    let max = api.service.quota_bytes();
    let human = |bytes: u64| format!("{:.2}M", bytes as f64 / f64::from(1 << 20));
    let mut fields = vec![
        ("used_memory", used.to_string()),
        ("used_memory_human", human(used)),
        ("maxmemory", max.to_string()),
        ("maxmemory_human", human(max)),
        ("maxmemory_policy", "noeviction".to_owned()),
    ];
    fields.extend(process_memory().map(|memory| ("used_memory_rss", memory.resident_bytes.to_string())));
    fields
}

pub fn stats(api: &Api) -> Fields {
    vec![
        ("total_commands_processed", api.metrics.requests.total(ProtocolLabel::Redis).to_string()),
        ("evicted_keys", "0".to_owned()),
    ]
}

/// Returns the databases that have keys and that the caller may read.
///
/// Every user sees database 0. If the user may not read all its keys, or the member is loading a
/// snapshot, database 0 shows the counts in `public`. These are the totals that the member's status
/// reveals anyway.
pub fn keyspace(kv: &Session<'_>, public: KeyCount) -> Result<Fields, Error> {
    let mut fields = Vec::new();
    for (name, prefix) in DATABASES.into_iter().zip(Prefix::all()) {
        let KeyCount { keys, with_lease } = match count(kv, &prefix.ranges()) {
            Ok(count) => count,
            Err(Error::Apply(ApplyError::Denied(_)) | Error::NotApplied(_)) if name == DATABASES[0] => public,
            Err(Error::Apply(ApplyError::Denied(_)) | Error::NotApplied(_)) => continue,
            Err(error) => return Err(error),
        };
        if keys > 0 {
            // Redis also reports an average TTL of 0 while it has no estimate.
            fields.push((name, format!("keys={keys},expires={with_lease},avg_ttl=0")));
        }
    }
    Ok(fields)
}

fn count(kv: &Session<'_>, ranges: &[KeyRange<'_>]) -> Result<KeyCount, Error> {
    let mut total = KeyCount::default();
    for range in ranges {
        let count = kv.count_stale(range)?.value;
        total.keys += count.keys;
        total.with_lease += count.with_lease;
    }
    Ok(total)
}
