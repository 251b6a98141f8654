//! Says for each setting of etcd 3.4 to 3.7 whether `raftkv etcd` translates, ignores or rejects
//! it.
//!
//! The texts appear in `raftkv etcd --help`, and in the messages at startup.

use self::Condition::{AtLeast, Is, Unset};

pub const SETTINGS: &[Setting] = &[
    // The member and its cluster.
    translate("config-file", "replaces all flags and variables, as in etcd"),
    translate("name", "to --name"),
    translate("data-dir", "to --data-dir"),
    translate("initial-cluster", "to --cluster"),
    translate("initial-cluster-state", "to --join, if it is existing"),
    translate("initial-advertise-peer-urls", "to --advertise-peer"),
    ignore("initial-cluster-token", "each cluster gets a random ID"),
    ignore("strict-reconfig-check", "the leader always rejects a change that would lose the quorum").boolean(),
    ignore("max-learners", "learners have no limit of their own"),
    reject_unless("force-new-cluster", Is("false"), "remove it, and run `raftkv recover` once").boolean(),
    reject_unless("discovery", Unset, DISCOVERY),
    reject_unless("discovery-srv", Unset, DISCOVERY),
    reject_unless("discovery-endpoints", Unset, DISCOVERY),
    reject_unless("discovery-token", Unset, DISCOVERY),
    reject_unless("discovery-cacert", Unset, DISCOVERY).security(),
    reject_unless("discovery-cert", Unset, DISCOVERY).security(),
    reject_unless("discovery-key", Unset, DISCOVERY).security(),
    reject_unless("discovery-user", Unset, DISCOVERY).security(),
    reject_unless("discovery-password", Unset, DISCOVERY).security(),
    reject_unless("discovery-insecure-skip-tls-verify", Is("false"), DISCOVERY).boolean().security(),
    reject_unless("discovery-insecure-transport", Is("true"), DISCOVERY).boolean().security(),
    ignore("discovery-fallback", NO_DISCOVERY),
    ignore("discovery-proxy", NO_DISCOVERY),
    ignore("discovery-srv-name", NO_DISCOVERY),
    ignore("discovery-dial-timeout", NO_DISCOVERY),
    ignore("discovery-keepalive-time", NO_DISCOVERY),
    ignore("discovery-keepalive-timeout", NO_DISCOVERY),
    ignore("discovery-request-timeout", NO_DISCOVERY),
    // Addresses.
    translate("listen-client-urls", "to --listen and --listen-plain"),
    translate("listen-client-http-urls", "to --listen and --listen-plain"),
    translate("listen-peer-urls", "to --listen-peer"),
    translate("listen-metrics-urls", "to --listen-metrics"),
    translate("advertise-client-urls", "to --advertise-client"),
    ignore("socket-reuse-address", "a restarted member can always bind its ports").boolean(),
    ignore("socket-reuse-port", "a restarted member can always bind its ports").boolean(),
    ignore("grpc-keepalive-interval", OWN_TIMEOUTS),
    ignore("grpc-keepalive-min-time", OWN_TIMEOUTS),
    ignore("grpc-keepalive-timeout", OWN_TIMEOUTS),
    ignore("raft-read-timeout", OWN_TIMEOUTS),
    ignore("raft-write-timeout", OWN_TIMEOUTS),
    // Security.
    translate("cert-file", "to --tls-cert").security(),
    translate("key-file", "to --tls-key").security(),
    translate("trusted-ca-file", "to --tls-client-ca and --tls-require-client-cert").security(),
    translate("client-cert-auth", "to --tls-cert-login").boolean().security(),
    translate("peer-cert-file", "to --peer-tls-cert").security(),
    translate("peer-key-file", "to --peer-tls-key").security(),
    translate("peer-trusted-ca-file", "to --peer-tls-ca").security(),
    translate("peer-client-cert-auth", "members with certificates always verify each other").boolean().security(),
    translate("cipher-suites", "to --tls12-cipher-suites").security(),
    translate("tls-min-version", "to --tls12-cipher-suites").security(),
    translate("cors", "to --allow-origin").security(),
    reject_unless("tls-max-version", Is("TLS1.3"), "TLS 1.3 cannot be turned off; remove it").security(),
    reject_unless("auto-tls", Is("false"), AUTO_TLS).boolean().security(),
    reject_unless("peer-auto-tls", Is("false"), AUTO_TLS).boolean().security(),
    reject_unless("self-signed-cert-validity", Is("1"), AUTO_TLS).security(),
    reject_unless("client-crl-file", Unset, "there are no revocation lists; replace the CA").security(),
    reject_unless("peer-crl-file", Unset, "there are no revocation lists; replace the CA").security(),
    reject_unless("client-cert-allowed-hostname", Unset, "give these clients their own CA, or use users").security(),
    reject_unless("peer-cert-allowed-cn", Unset, PEER_NAMES).security(),
    reject_unless("peer-cert-allowed-hostname", Unset, PEER_NAMES).security(),
    reject_unless("peer-skip-client-san-verification", Is("false"), PEER_NAMES).boolean().security(),
    reject_unless("client-cert-file", Unset, "a member never connects to itself; remove it").security(),
    reject_unless("client-key-file", Unset, "a member never connects to itself; remove it").security(),
    reject_unless("peer-client-cert-file", Unset, ONE_PEER_CERTIFICATE).security(),
    reject_unless("peer-client-key-file", Unset, ONE_PEER_CERTIFICATE).security(),
    reject_unless("ca-file", Unset, "use --trusted-ca-file").security(),
    reject_unless("peer-ca-file", Unset, "use --peer-trusted-ca-file").security(),
    reject_unless("host-whitelist", Is("*"), "remove it, and use TLS against DNS rebinding").security(),
    reject_unless("auth-token", Is("simple"), "tokens work at all members without JWT; remove it").security(),
    reject_unless("auth-token-ttl", AtLeast(3600), "tokens expire after 3600 s without use; remove it").security(),
    reject_unless("bcrypt-cost", Is("10"), "new passwords are hashed with argon2id; remove it").security(),
    reject_unless("enable-grpc-gateway", Is("true"), "the JSON gateway is always on; remove it").boolean().security(),
    // etcd lacks this setting, but popular container images enable authentication with it.
    reject_unless("root-password", Unset, "remove it, and run `etcdctl auth enable` once").security(),
    // Timing and limits.
    translate("heartbeat-interval", "to --tick"),
    translate("election-timeout", "to --election-ticks and --request-timeout"),
    translate("watch-progress-notify-interval", "to --etcd-progress-interval"),
    translate("quota-backend-bytes", "to --quota-bytes, up to what the memory holds"),
    translate("max-request-bytes", "to --max-value-bytes, up to 4 MiB"),
    translate("max-txn-ops", "to --max-txn-ops, up to 10000"),
    ignore("max-concurrent-streams", "the client memory budget limits the streams"),
    ignore("pre-vote", "pre-vote is always on").boolean(),
    ignore("initial-election-tick-advance", OWN_TIMEOUTS).boolean(),
    ignore("enable-lease-checkpoint", "an election never resets a lease").boolean(),
    ignore("enable-lease-checkpoint-persist", "an election never resets a lease").boolean(),
    // Storage.
    translate("snapshot-count", "to --snapshot-count"),
    ignore("wal-dir", "the log is in the data directory"),
    ignore("max-snapshots", OWN_RETENTION),
    ignore("max-wals", OWN_RETENTION),
    ignore("snapshot-catchup-entries", OWN_RETENTION),
    ignore("snapshot-catch-up-entries", OWN_RETENTION),
    ignore("unsafe-no-fsync", "writes are always synced").boolean(),
    ignore("auto-compaction-mode", HISTORY),
    ignore("auto-compaction-retention", HISTORY),
    ignore("compaction-batch-limit", HISTORY),
    ignore("compaction-sleep-interval", HISTORY),
    ignore("backend-batch-interval", NO_BBOLT),
    ignore("backend-batch-limit", NO_BBOLT),
    ignore("backend-bbolt-freelist-type", NO_BBOLT),
    ignore("bootstrap-defrag-threshold-megabytes", NO_BBOLT),
    ignore("memory-mlock", NO_BBOLT).boolean(),
    ignore("stop-grpc-service-on-defrag", NO_BBOLT).boolean(),
    ignore("txn-mode-write-with-shared-buffer", NO_BBOLT).boolean(),
    ignore("initial-corrupt-check", INTEGRITY).boolean(),
    ignore("compact-hash-check-enabled", INTEGRITY).boolean(),
    ignore("compact-hash-check-time", INTEGRITY),
    ignore("corrupt-check-time", INTEGRITY),
    ignore("downgrade-check-time", "it concerns etcd's internals"),
    ignore("feature-gates", "it concerns etcd's internals"),
    // Monitoring.
    translate("log-level", "to --log-level"),
    translate("log-format", "to --log-format"),
    ignore("logger", STDERR),
    ignore("log-output", STDERR),
    ignore("log-outputs", STDERR),
    ignore("log-rotation-config-json", STDERR),
    ignore("enable-log-rotation", STDERR).boolean(),
    ignore("debug", "use --log-level").boolean(),
    ignore("log-package-levels", "use RUST_LOG"),
    ignore("metrics", "all metrics are always exported"),
    ignore("warning-apply-duration", "the metrics show slow requests"),
    ignore("warning-unary-request-duration", "the metrics show slow requests"),
    ignore("enable-pprof", "there is no Go profiler").boolean(),
    ignore("enable-distributed-tracing", NO_TRACING).boolean(),
    ignore("distributed-tracing-address", NO_TRACING),
    ignore("distributed-tracing-instance-id", NO_TRACING),
    ignore("distributed-tracing-sampling-rate", NO_TRACING),
    ignore("distributed-tracing-service-name", NO_TRACING),
    // The v2 API.
    reject_unless("enable-v2", Is("false"), V2).boolean(),
    reject_unless("enable-v2v3", Unset, V2),
    reject_unless("proxy", Is("off"), "there is no proxy mode; give clients the members' URLs"),
    ignore("v2-deprecation", NO_V2),
    ignore("proxy-dial-timeout", NO_V2),
    ignore("proxy-failure-wait", NO_V2),
    ignore("proxy-read-timeout", NO_V2),
    ignore("proxy-refresh-interval", NO_V2),
    ignore("proxy-write-timeout", NO_V2),
];

const DISCOVERY: &str = "remove it, and list the members in --initial-cluster";
const NO_DISCOVERY: &str = "there is no discovery service";
const OWN_TIMEOUTS: &str = "raftkv has its own timeouts";
const AUTO_TLS: &str = "remove it, and use certificate files or RAFTKV_SECRET_FILE";
const PEER_NAMES: &str = "remove it; a peer must name a member's host, or match RAFTKV_PEER_TLS_NAME";
const ONE_PEER_CERTIFICATE: &str = "use one --peer-cert-file for both server and client authentication";
const OWN_RETENTION: &str = "raftkv keeps as much of the log and the snapshots as it needs";
const HISTORY: &str = "the history is compacted by its size; see RAFTKV_HISTORY_BYTES";
const NO_BBOLT: &str = "there is no bbolt database";
const INTEGRITY: &str = "members always check for corruption";
const STDERR: &str = "the log goes to stderr";
const NO_TRACING: &str = "there is no distributed tracing";
const V2: &str = "there is no v2 API; remove it if all clients use v3";
const NO_V2: &str = "there is no v2 API";

pub struct Setting {
    /// The flag without its dashes, and without the prefix `experimental-`.
    pub name: &'static str,
    pub action: Action,
    pub is_boolean: bool,
    /// A setting about security either takes effect, or stops the start.
    pub is_security: bool,
}

#[derive(Clone, Copy)]
pub enum Action {
    /// `translate.rs` reads the setting. The text says what becomes of it.
    Translate(&'static str),
    /// The setting has no effect. The text says why that is harmless.
    Ignore(&'static str),
    /// The start fails with the advice, unless the value meets the condition.
    Reject { unless: Condition, advice: &'static str },
}

/// The values of an unsupported setting that are accepted, because raftkv already behaves that way.
#[derive(Clone, Copy)]
pub enum Condition {
    /// No value is accepted: the setting must be absent.
    Unset,
    Is(&'static str),
    AtLeast(u64),
}

impl Condition {
    pub fn accepts(self, text: &str) -> bool {
        match self {
            Unset => false,
            Is(accepted) => text == accepted,
            AtLeast(min) => text.parse().is_ok_and(|number: u64| number >= min),
        }
    }
}

impl Setting {
    pub fn find(name: &str) -> Option<&'static Setting> {
        let name = name.strip_prefix("experimental-").unwrap_or(name);
        SETTINGS.iter().find(|setting| setting.name == name)
    }

    const fn new(name: &'static str, action: Action) -> Self {
        Setting { name, action, is_boolean: false, is_security: false }
    }

    const fn boolean(self) -> Self {
        Setting { is_boolean: true, ..self }
    }

    const fn security(self) -> Self {
        assert!(!matches!(self.action, Action::Ignore(_)), "a setting about security is never ignored");
        Setting { is_security: true, ..self }
    }
}

const fn translate(name: &'static str, target: &'static str) -> Setting {
    Setting::new(name, Action::Translate(target))
}

const fn ignore(name: &'static str, reason: &'static str) -> Setting {
    Setting::new(name, Action::Ignore(reason))
}

const fn reject_unless(name: &'static str, unless: Condition, advice: &'static str) -> Setting {
    Setting::new(name, Action::Reject { unless, advice })
}
