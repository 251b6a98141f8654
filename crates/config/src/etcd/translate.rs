//! Turns etcd's settings into the flags of `raftkv serve`.

use std::cell::LazyCell;
use std::fmt::Display;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytesize::ByteSize;
use raftkv_data_dir::{etcd_directory, member_directory};
use raftkv_tls::Tls12Suite;

use super::input::Values;
use super::members::{InitialCluster, PEER_PORT, urls_in_etcd};
use super::urls::{Url, join};
use crate::sources::Variables;
use crate::{Config, DeferredLogLine, Shares, ranges};

// The defaults of etcd.
const CLIENT_PORT: u16 = 2379;
const HEARTBEAT_MILLIS: u64 = 100;
const ELECTION_MILLIS: u64 = 1000;
/// etcd lets a request wait for this long, plus two election timeouts.
const REQUEST_MILLIS: u64 = 5000;

const CLIENT_LISTENERS: [&str; 2] = ["listen-client-urls", "listen-client-http-urls"];

/// Returns the flags, each as `--name=value`.
pub fn flags(
    values: &Values,
    variables: &Variables,
    notices: &mut Vec<DeferredLogLine>,
) -> Result<Vec<String>, String> {
    let mut translation = Translation { values, flags: Vec::new(), notices };
    translation.membership(variables)?;
    translation.addresses()?;
    translation.certificates()?;
    translation.cipher_suites()?;
    translation.timing()?;
    translation.limits()?;
    translation.monitoring()?;
    Ok(translation.flags)
}

struct Translation<'a> {
    values: &'a Values,
    flags: Vec<String>,
    notices: &'a mut Vec<DeferredLogLine>,
}

impl Translation<'_> {
    /// Adds a flag, unless its value is empty.
    fn set(&mut self, flag: &str, value: impl Display) {
        let value = value.to_string();
        if !value.is_empty() {
            self.flags.push(format!("--{flag}={value}"));
        }
    }

    /// Translates the name, the data directory and the members.
    ///
    /// It sets no `--id`, so a bootstrap needs all members. Otherwise two empty members would start
    /// an empty cluster while the third is still restoring etcd's data.
    fn membership(&mut self, variables: &Variables) -> Result<(), String> {
        let name = self.values.text("name").unwrap_or("default");
        let data_dir = self.data_dir(name, variables);

        // Only unusual settings depend on this, so most starts do not read the directory here.
        let has_store = LazyCell::new(|| may_have_store(&data_dir));
        if let Some(wal) = self.values.get("wal-dir")
            && etcd_directory::has_wal(wal.text.as_ref())
            && !*has_store
        {
            return Err(wal.invalid(format!(
                "it has etcd's WAL, but the data directory {} has no data; mount the data directory, or migrate with \
                 `raftkv restore`. If you have already restored another member, rename the WAL directory and start \
                 again",
                data_dir.display()
            )));
        }
        let InitialCluster { members, mut own_urls, may_bootstrap } =
            InitialCluster::new(self.values, name, || *has_store)?;
        if own_urls.is_empty() {
            match urls_in_etcd(&data_dir, name) {
                Ok(urls) => own_urls = urls,
                Err(why) => self.notices.push(DeferredLogLine::Warning(why)),
            }
        }
        self.set("name", name);
        self.set("data-dir", data_dir.display());
        self.set("cluster", join(members.values().map(|urls| join(urls, "+")), ","));
        self.set("advertise-peer", join(&own_urls, "+"));
        if !may_bootstrap {
            self.set("join", join(members.values().flatten().chain(&own_urls), ","));
        }
        Ok(())
    }

    /// Returns the data directory of the member `name`.
    fn data_dir(&self, name: &str, variables: &Variables) -> PathBuf {
        let default_dir = PathBuf::from(format!("{name}.etcd"));
        let own_dir = crate::sources::named_data_dir(variables);
        match (self.values.text("data-dir"), own_dir) {
            (Some(path), _) => PathBuf::from(path),
            // If etcd's default directory exists, it may hold data, and overrides the variable.
            (None, Some(path)) if !default_dir.exists() => PathBuf::from(path),
            (None, _) => default_dir,
        }
    }

    fn addresses(&mut self) -> Result<(), String> {
        let values = self.values;
        let addresses = |urls: &[Url]| join(urls.iter().map(Url::listen_address), ",");

        let (secure, plain): (Vec<_>, Vec<_>) = client_urls(values)?.into_iter().partition(|url| url.is_https);
        if let Some(url) =
            plain.iter().find(|url| secure.iter().any(|other| other.listen_address() == url.listen_address()))
        {
            return Err(format!(
                "--listen-client-urls lists {url} with both http:// and https://; give them different ports"
            ));
        }
        if secure.is_empty() {
            self.set("listen", addresses(&plain));
        } else {
            self.set("listen", addresses(&secure));
            self.set("listen-plain", addresses(&plain));
        }
        self.set("listen-peer", addresses(&or_default(Url::list(values, "listen-peer-urls")?, PEER_PORT)));

        let metrics = Url::list(values, "listen-metrics-urls")?;
        if let Some(value) = values.get("listen-metrics-urls")
            && metrics.iter().any(|url| url.is_https)
        {
            return Err(
                value.invalid("the metrics port has no TLS; use http://, or read /metrics from the client port")
            );
        }
        self.set("listen-metrics", addresses(&metrics));

        // Without the wildcards, raftkv advertises an address that clients can reach.
        let advertised = Url::list(values, "advertise-client-urls")?;
        self.set("advertise-client", join(advertised.iter().filter(|url| !url.is_wildcard()), ","));

        let origins = values.text("cors").unwrap_or_default().split(',').map(str::trim);
        if origins.clone().any(|origin| origin == "*") {
            let text = "ignoring * in --cors: raftkv does not allow all origins; list each allowed origin";
            self.notices.push(DeferredLogLine::Warning(text.to_owned()));
        }
        self.set("allow-origin", join(origins.filter(|origin| *origin != "*"), ","));
        Ok(())
    }

    fn certificates(&mut self) -> Result<(), String> {
        let values = self.values;
        for (name, flag, needed) in [
            ("cert-file", "tls-cert", &["key-file"][..]),
            ("key-file", "tls-key", &["cert-file"]),
            ("trusted-ca-file", "tls-client-ca", &["cert-file"]),
            ("peer-cert-file", "peer-tls-cert", &["peer-key-file", "peer-trusted-ca-file"]),
            ("peer-key-file", "peer-tls-key", &["peer-cert-file"]),
            ("peer-trusted-ca-file", "peer-tls-ca", &["peer-cert-file"]),
        ] {
            for other in needed {
                require(values, name, other)?;
            }
            self.set(flag, values.text(name).unwrap_or_default());
        }
        require(values, "client-cert-auth", "trusted-ca-file")?;
        require(values, "peer-client-cert-auth", "peer-trusted-ca-file")?;
        // In etcd, the CA alone makes a certificate mandatory. With --client-cert-auth, the
        // certificate also identifies a user.
        if values.get("trusted-ca-file").is_some() {
            self.set("tls-require-client-cert", true);
            self.set("tls-cert-login", values.enabled("client-cert-auth").is_some());
        }
        Ok(())
    }

    /// As in Go, the list restricts only TLS 1.2. Suites that raftkv lacks are left out.
    fn cipher_suites(&mut self) -> Result<(), String> {
        let values = self.values;
        match (values.get("tls-min-version"), values.get("cipher-suites")) {
            (Some(min), _) if min.text == "TLS1.3" => self.set("tls12-cipher-suites", "none"),
            (Some(min), _) if min.text != "TLS1.2" => return Err(min.invalid("use TLS1.2 or TLS1.3")),
            (_, Some(list)) => {
                // Go's older names for ChaCha20 lack the hash.
                let names = list.text.split(',').map(str::trim);
                let names =
                    names.map(|name| if name.ends_with("POLY1305") { format!("{name}_SHA256") } else { name.into() });
                let mut supported = join(names.filter(|name| name.parse::<Tls12Suite>().is_ok()), ",");
                if supported.is_empty() {
                    let advice = "raftkv supports none of these cipher suites for TLS 1.2, so clients need TLS 1.3";
                    self.notices.push(DeferredLogLine::Warning(list.invalid(advice)));
                    supported += "none";
                }
                self.set("tls12-cipher-suites", supported);
            }
            (_, None) => {}
        }
        Ok(())
    }

    fn timing(&mut self) -> Result<(), String> {
        let values = self.values;
        let heartbeat = values.number("heartbeat-interval")?;
        let election = values.number("election-timeout")?;
        if heartbeat.is_some() || election.is_some() {
            let heartbeat = heartbeat.unwrap_or(HEARTBEAT_MILLIS);
            let election = election.unwrap_or(ELECTION_MILLIS);
            let ticks = election / heartbeat;
            let (min, max) = ranges::ELECTION_TICKS.into_inner();
            if !(min as u64..=max as u64).contains(&ticks) {
                return Err(format!(
                    "--election-timeout is {election} ms; use {min} to {max} times the --heartbeat-interval of {heartbeat} ms"
                ));
            }
            self.set("tick", format!("{heartbeat}ms"));
            self.set("election-ticks", ticks);
            self.set("request-timeout", format!("{}ms", election.saturating_mul(2).saturating_add(REQUEST_MILLIS)));
        }
        for (name, flag, range) in [
            ("watch-progress-notify-interval", "etcd-progress-interval", ranges::ETCD_PROGRESS_INTERVAL),
            ("warning-unary-request-duration", "slow-request-threshold", ranges::SLOW_REQUEST_THRESHOLD),
        ] {
            let Some(value) = values.get(name) else { continue };
            let time = match value.text.parse() {
                // etcd's configuration file has a number of nanoseconds.
                Ok(nanos) => Duration::from_nanos(nanos),
                Err(_) => {
                    raftkv_store::duration::parse(&value.text).ok_or_else(|| value.invalid("use a duration like 5s"))?
                }
            };
            if !time.is_zero() {
                self.set(flag, format!("{}ms", time.clamp(*range.start(), *range.end()).as_millis()));
            }
        }
        Ok(())
    }

    fn limits(&mut self) -> Result<(), String> {
        self.limit("snapshot-count", "snapshot-count", ranges::SNAPSHOT_COUNT)?;
        self.limit("max-request-bytes", "max-value-bytes", ranges::MAX_VALUE_BYTES)?;
        self.limit("max-txn-ops", "max-txn-ops", 1..=*ranges::MAX_TXN_OPS.end() as u64)
    }

    /// Lowers a limit to raftkv's maximum, because installers raise these far beyond their needs.
    ///
    /// `name` is etcd's setting, and `flag` is raftkv's.
    fn limit(&mut self, name: &str, flag: &str, range: RangeInclusive<u64>) -> Result<(), String> {
        let Some(number) = self.values.number(name)? else { return Ok(()) };
        let max = *range.end();
        if number > max {
            self.notices.push(DeferredLogLine::Warning(format!(
                "--{name} is {number}, but raftkv accepts at most {max}; using {max}"
            )));
        }
        self.set(flag, number.min(max));
        Ok(())
    }

    fn monitoring(&mut self) -> Result<(), String> {
        let values = self.values;
        self.set("etcd-metrics", true);
        if let Some(level) = values.get("log-level") {
            match level.text.to_ascii_lowercase().as_str() {
                text @ ("debug" | "info" | "warn" | "error") => self.set("log-level", text),
                "dpanic" | "panic" | "fatal" => self.set("log-level", "error"),
                _ => return Err(level.invalid("use debug, info, warn, error, panic or fatal")),
            }
        }
        match values.get("log-format") {
            Some(format) if format.text == "json" => self.set("log-format", "json"),
            Some(format) if format.text == "console" => self.set("log-format", "text"),
            Some(format) => return Err(format.invalid("use json or console")),
            None => {}
        }
        Ok(())
    }
}

/// Returns whether a directory has or had a store of raftkv or of etcd, or is unreadable. The
/// server reports the last two cases when it starts, with a better message than the translation
/// could give.
fn may_have_store(data_dir: &Path) -> bool {
    let Ok(store) = member_directory::find_store(data_dir) else { return true };
    let is_unused = matches!(raftkv_log::owner(&store), Ok(None));
    let had_store = member_directory::find_earlier_store(data_dir).is_some();
    !is_unused || had_store || etcd_directory::find(data_dir).is_some()
}

/// Returns the URLs at which the member listens for clients.
pub fn client_urls(values: &Values) -> Result<Vec<Url>, String> {
    let mut urls = or_default(Url::list(values, "listen-client-urls")?, CLIENT_PORT);
    urls.extend(Url::list(values, "listen-client-http-urls")?);
    Ok(urls)
}

/// Returns `urls`, or etcd's default URL with this port if there are none.
fn or_default(urls: Vec<Url>, port: u16) -> Vec<Url> {
    if urls.is_empty() { vec![Url::localhost(port)] } else { urls }
}

/// Fails if the setting `name` is enabled without the setting `needed`.
fn require(values: &Values, name: &str, needed: &str) -> Result<(), String> {
    match (values.enabled(name), values.get(needed)) {
        (Some(value), None) => Err(format!("{} needs --{needed}; add that setting", value.place)),
        _ => Ok(()),
    }
}

/// Checks that the schemes match the certificates. In etcd, an `https://` URL turns TLS on. In
/// raftkv, a certificate does.
pub fn check_tls(values: &Values, config: &Config) -> Result<(), String> {
    for (names, certificate, is_set) in [
        (&CLIENT_LISTENERS[..], "cert-file", config.tls.tls_cert.is_some()),
        (&["listen-peer-urls"], "peer-cert-file", config.tls.peer_tls_cert.is_some()),
    ] {
        if has_https(values, names)? && !is_set && !config.has_secret() {
            return Err(format!("--{} has an https:// URL; add --{certificate}, or use http://", names[0]));
        }
    }
    Ok(())
}

/// Removes the TLS settings that etcd ignores with a warning.
pub fn remove_unused_tls(values: &mut Values, notices: &mut Vec<DeferredLogLine>) -> Result<(), String> {
    for (urls, prefix) in [(&CLIENT_LISTENERS[..], ""), (&["listen-peer-urls", "initial-advertise-peer-urls"], "peer-")]
    {
        let (unused, reason) = if !has_https(values, urls)? {
            let all = &["auto-tls", "cert-file", "key-file", "trusted-ca-file", "client-cert-auth"];
            (&all[..], format!("--{} has no https:// URL, so that port has no TLS", urls[0]))
        } else if let Some(certificate) = values.get(&format!("{prefix}cert-file")) {
            (&["auto-tls"][..], format!("{} takes precedence", certificate.place))
        } else {
            continue;
        };
        for name in unused {
            if let Some(value) = values.remove(&format!("{prefix}{name}")).filter(|value| !value.is_default()) {
                notices.push(DeferredLogLine::Warning(format!("ignoring {}: {reason}", value.place)));
            }
        }
    }
    Ok(())
}

fn has_https(values: &Values, names: &[&str]) -> Result<bool, String> {
    let lists: Result<Vec<_>, _> = names.iter().map(|name| Url::list(values, name)).collect();
    Ok(lists?.iter().flatten().any(|url| url.is_https))
}

/// Applies etcd's quota, unless it exceeds what fits into memory. etcd's quota limits a file on
/// disk, and is often many gigabytes.
pub fn limit_quota(values: &Values, config: &mut Config, notices: &mut Vec<DeferredLogLine>) -> Result<(), String> {
    let Some(bytes) = values.number("quota-backend-bytes")? else { return Ok(()) };
    let bytes_max = Shares::new(config).quota_bytes;
    if bytes <= bytes_max {
        config.quota_bytes = Some(bytes.max(*ranges::QUOTA_BYTES.start()));
    } else {
        let [wanted, quota] = [bytes, bytes_max].map(ByteSize);
        notices.push(DeferredLogLine::Warning(format!(
            "--quota-backend-bytes is {wanted}, but the quota is {quota}, because raftkv keeps all data in memory"
        )));
    }
    Ok(())
}
