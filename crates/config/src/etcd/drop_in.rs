//! Reads the settings of etcd for which `raftkv serve` has no flag.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use raftkv_store::state::TOKEN_TTL_MILLIS;
use raftkv_store::{AutoCompaction, Hasher, LoginPolicy, TokenTtl};

use super::input::{SettingValue, Values};
use crate::{Config, DeferredLogLine, DropIn};

// The defaults and limits of etcd.
const TOKEN_TTL: Duration = Duration::from_secs(300);
const BCRYPT_COST: u64 = 10;
const BCRYPT_COSTS: RangeInclusive<u64> = 4..=31;

/// The shortest token TTL that counts from the last use. A shorter one counts from the login,
/// because the store records a token's use only every 10 s.
const SINCE_USE_MIN: Duration = Duration::from_secs(30);

/// Reads the settings that have no flag. `config` holds those that were translated to flags.
pub fn settings(values: &Values, config: &Config, notices: &mut Vec<DeferredLogLine>) -> Result<DropIn, String> {
    let logins = LoginPolicy { hasher: hasher(values, notices)?, token_ttl: Some(token_ttl(values, notices)?) };
    // A certificate from the cluster secret names no host.
    let verifies_peer_address =
        config.tls.peer_tls_cert.is_some() && values.enabled("peer-skip-client-san-verification").is_none();
    Ok(DropIn { logins, verifies_peer_address, peer_source: peer_source(values, config) })
}

/// Reads `--auto-compaction-retention`. As in etcd, 0 turns the compaction off, and a plain number
/// means hours in the mode `periodic`.
pub fn auto_compaction(values: &Values, notices: &mut Vec<DeferredLogLine>) -> Result<Option<AutoCompaction>, String> {
    let counts_revisions = match values.get("auto-compaction-mode") {
        Some(mode) if mode.text == "revision" => true,
        Some(mode) if mode.text != "periodic" => return Err(mode.invalid("use periodic or revision")),
        _ => false,
    };
    let Some(retention) = values.get("auto-compaction-retention") else { return Ok(None) };
    let compaction = match (retention.text.parse::<u64>(), raftkv_store::duration::parse(&retention.text)) {
        (Ok(0), _) | (_, Some(Duration::ZERO)) => return Ok(None),
        (Ok(count), _) if counts_revisions => AutoCompaction::Revisions(count),
        (Ok(hours), _) => AutoCompaction::Periodic(Duration::from_secs(hours.saturating_mul(3600))),
        // etcd starts with this mistake, and keeps one revision per nanosecond.
        (_, Some(_)) if counts_revisions => {
            let advice = "ignoring it; use a number of revisions, or --auto-compaction-mode periodic";
            notices.push(DeferredLogLine::Warning(retention.invalid(advice)));
            return Ok(None);
        }
        (_, Some(period)) => AutoCompaction::Periodic(period),
        (_, None) => return Err(retention.invalid("use a duration like 30m, or a number of hours or revisions")),
    };
    Ok(Some(compaction))
}

fn hasher(values: &Values, notices: &mut Vec<DeferredLogLine>) -> Result<Hasher, String> {
    let mut cost = values.number("bcrypt-cost")?.unwrap_or(BCRYPT_COST);
    if !BCRYPT_COSTS.contains(&cost) {
        let (min, max) = BCRYPT_COSTS.into_inner();
        notices.push(DeferredLogLine::Warning(format!("ignoring --bcrypt-cost {cost}: use {min} to {max}")));
        cost = BCRYPT_COST;
    }
    Ok(Hasher::Bcrypt { cost: cost as u32 })
}

fn token_ttl(values: &Values, notices: &mut Vec<DeferredLogLine>) -> Result<TokenTtl, String> {
    let jwt = values.get("auth-token").filter(|value| value.text.split(',').next() != Some("simple"));
    let ttl = match jwt {
        Some(value) => {
            let ttl = jwt_ttl(value)?;
            notices.push(DeferredLogLine::Warning(format!(
                "{} asks for JWTs, but raftkv issues opaque tokens and rejects externally signed ones. Its tokens work \
                 on all members, and expire {ttl:?} after login",
                value.place
            )));
            ttl
        }
        None => values.number("auth-token-ttl")?.map_or(TOKEN_TTL, Duration::from_secs),
    };
    if ttl > Duration::from_millis(TOKEN_TTL_MILLIS) {
        notices.push(DeferredLogLine::Warning(format!(
            "tokens have a TTL of {ttl:?}, but expire after an hour without use"
        )));
    }
    Ok(if jwt.is_some() || ttl < SINCE_USE_MIN { TokenTtl::SinceLogin(ttl) } else { TokenTtl::SinceUse(ttl) })
}

/// Parses a value such as `jwt,priv-key=FILE,sign-method=RS256,ttl=10m`.
fn jwt_ttl(value: &SettingValue) -> Result<Duration, String> {
    let mut parts = value.text.split(',');
    if parts.next() != Some("jwt") {
        return Err(value.invalid("use simple or jwt"));
    }
    let options: Option<BTreeMap<_, _>> = parts.map(|option| option.split_once('=')).collect();
    let options = options.ok_or_else(|| value.invalid("write each option as NAME=VALUE"))?;
    if options.contains_key("pub-key") && !options.contains_key("priv-key") {
        return Err(value.invalid(
            "raftkv does not accept externally signed JWTs (jwt without priv-key); remove this setting, and let \
             clients log in with passwords or certificates",
        ));
    }
    match options.get("ttl") {
        Some(ttl) => raftkv_store::duration::parse(ttl).ok_or_else(|| value.invalid("use a ttl like 10m")),
        None => Ok(TOKEN_TTL),
    }
}

/// Returns the advertised address to use as the source of peer connections, if any.
///
/// With the feature gate `SetMemberLocalAddr`, it is the first that is not a loopback address.
/// Without the gate, it is the first loopback address, because the system would choose 127.0.0.1
/// for all members.
fn peer_source(values: &Values, config: &Config) -> Option<IpAddr> {
    let gates = values.text("feature-gates").unwrap_or_default();
    let is_requested = gates.split(',').any(|gate| gate.trim().eq_ignore_ascii_case("SetMemberLocalAddr=true"));
    let hosts = config.advertise_peer.iter().flatten().map(|url| url.host().trim_matches(['[', ']']));
    hosts.filter_map(|host| host.parse::<IpAddr>().ok()).find(|address| address.is_loopback() != is_requested)
}
