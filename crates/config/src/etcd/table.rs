//! Says for each setting of etcd 3.4 to 3.7 whether `raftkv etcd` translates, ignores or rejects
//! it.
//!
//! The texts appear in `raftkv etcd --help`, and in the messages at startup.

pub const SETTINGS: &[EtcdSetting] = &[
    // The member and its cluster.
    translate("config-file", "replaces all flags and variables, as in etcd"),
    translate("name", "to --name"),
    translate("data-dir", "to --data-dir"),
    translate("initial-cluster", "to --cluster"),
    translate("initial-cluster-state", "to --join, if the value is `existing`"),
    translate("initial-advertise-peer-urls", "to --advertise-peer"),
    ignore("initial-cluster-token", "each cluster gets a random ID"),
    ignore("strict-reconfig-check", "the leader always rejects a change that would lose the quorum").boolean(),
    ignore("max-learners", "raftkv has no separate limit on learners"),
    reject("force-new-cluster", "remove it, and run `raftkv recover` once").boolean(),
    reject("discovery", DISCOVERY),
    reject("discovery-srv", DISCOVERY),
    reject("discovery-endpoints", DISCOVERY),
    reject("discovery-token", DISCOVERY),
    reject("discovery-cacert", DISCOVERY).security(),
    reject("discovery-cert", DISCOVERY).security(),
    reject("discovery-key", DISCOVERY).security(),
    reject("discovery-user", DISCOVERY).security(),
    reject("discovery-password", DISCOVERY).security(),
    reject("discovery-insecure-skip-tls-verify", DISCOVERY).boolean().security(),
    reject("discovery-insecure-transport", DISCOVERY).boolean().default("true").security(),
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
    translate("feature-gates", "only SetMemberLocalAddr has an effect"),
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
    translate("tls-min-version", "to --tls12-cipher-suites").default("TLS1.2").security(),
    translate("cors", "to --allow-origin").default("*").security(),
    reject("tls-max-version", "TLS 1.3 cannot be turned off; remove this setting").default("TLS1.3").security(),
    reject("auto-tls", AUTO_TLS).boolean().security(),
    reject("peer-auto-tls", AUTO_TLS).boolean().security(),
    ignore("self-signed-cert-validity", "raftkv does not support auto TLS"),
    reject("client-crl-file", "raftkv has no revocation lists; replace the CA, and remove this setting").security(),
    reject("peer-crl-file", "raftkv has no revocation lists; replace the CA, and remove this setting").security(),
    reject("client-cert-allowed-hostname", "use a separate CA for the allowed clients, and remove this setting")
        .security(),
    reject("peer-cert-allowed-cn", PEER_NAMES).security(),
    reject("peer-cert-allowed-hostname", PEER_NAMES).security(),
    translate("peer-skip-client-san-verification", "turns off the check of a peer's address").boolean(),
    reject("client-cert-file", "the JSON gateway needs no client certificate; remove this setting").security(),
    reject("client-key-file", "the JSON gateway needs no client certificate; remove this setting").security(),
    reject("peer-client-cert-file", ONE_PEER_CERTIFICATE).security(),
    reject("peer-client-key-file", ONE_PEER_CERTIFICATE).security(),
    warn("ca-file", "this setting is obsolete in etcd, too; use --trusted-ca-file").security(),
    warn("peer-ca-file", "this setting is obsolete in etcd, too; use --peer-trusted-ca-file").security(),
    reject("host-whitelist", "remove it, and use TLS to prevent DNS rebinding").default("*").security(),
    translate("auth-token", "tokens are opaque; jwt only sets their TTL").default("simple").security(),
    translate("auth-token-ttl", "as in etcd, up to an hour").default("300").security(),
    translate("bcrypt-cost", "as in etcd").default("10").security(),
    reject("enable-grpc-gateway", "the JSON gateway is always on; remove this setting")
        .boolean()
        .default("true")
        .security(),
    // etcd lacks this setting, but popular container images enable authentication with it.
    warn("root-password", "only a container's start script reads it; check `etcdctl auth status`"),
    // Timing and limits.
    translate("heartbeat-interval", "to --tick"),
    translate("election-timeout", "to --election-ticks and --request-timeout"),
    translate("watch-progress-notify-interval", "to --etcd-progress-interval"),
    translate("quota-backend-bytes", "to --quota-bytes, limited by the available memory"),
    translate("max-request-bytes", "to --max-value-bytes, up to 4 MiB"),
    translate("max-txn-ops", "to --max-txn-ops, up to 10000"),
    ignore("max-concurrent-streams", "raftkv limits client memory instead of streams"),
    ignore("pre-vote", "pre-vote is always on").boolean(),
    ignore("initial-election-tick-advance", OWN_TIMEOUTS).boolean(),
    ignore("enable-lease-checkpoint", "an election never resets a lease").boolean(),
    ignore("enable-lease-checkpoint-persist", "an election never resets a lease").boolean(),
    // Storage.
    translate("snapshot-count", "to --snapshot-count"),
    ignore("wal-dir", "the WAL is always in the data directory"),
    ignore("max-snapshots", OWN_RETENTION),
    ignore("max-wals", OWN_RETENTION),
    ignore("snapshot-catchup-entries", OWN_RETENTION),
    ignore("snapshot-catch-up-entries", OWN_RETENTION),
    ignore("unsafe-no-fsync", "writes are always synced").boolean(),
    translate("auto-compaction-mode", "as in etcd"),
    translate("auto-compaction-retention", "as in etcd, but RAFTKV_HISTORY_BYTES also limits the history"),
    ignore("compaction-batch-limit", COMPACTION),
    ignore("compaction-sleep-interval", COMPACTION),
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
    ignore("downgrade-check-time", "this setting applies only to etcd's internals"),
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
    ignore("warning-apply-duration", "use --warning-unary-request-duration"),
    translate("warning-unary-request-duration", "to --slow-request-threshold"),
    ignore("enable-pprof", "there is no Go profiler").boolean(),
    ignore("enable-distributed-tracing", NO_TRACING).boolean(),
    ignore("distributed-tracing-address", NO_TRACING),
    ignore("distributed-tracing-instance-id", NO_TRACING),
    ignore("distributed-tracing-sampling-rate", NO_TRACING),
    ignore("distributed-tracing-service-name", NO_TRACING),
    // The v2 API.
    warn("enable-v2", NO_V2).boolean(),
    warn("enable-v2v3", NO_V2),
    reject("proxy", "there is no proxy mode; give clients the members' URLs").default("off"),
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
const PEER_NAMES: &str = "remove it; a peer's certificate must name a member's host, or a name in RAFTKV_PEER_TLS_NAME";
const ONE_PEER_CERTIFICATE: &str = "remove it, and use one --peer-cert-file for both server and client authentication";
const OWN_RETENTION: &str = "raftkv deletes old WAL and snapshot files automatically";
const COMPACTION: &str = "raftkv compacts in memory, without batches";
const NO_BBOLT: &str = "raftkv does not use bbolt";
const INTEGRITY: &str = "members always check for corruption";
const STDERR: &str = "the log goes to stderr";
const NO_TRACING: &str = "there is no distributed tracing";
const NO_V2: &str = "there is no v2 API";

pub struct EtcdSetting {
    /// The flag without its dashes, and without the prefix `experimental-`.
    pub name: &'static str,
    pub action: FlagAction,
    pub is_boolean: bool,
    /// The value that turns nothing on, and so is always accepted. The table lists it only for
    /// settings where another value can prevent startup.
    pub default: &'static str,
    /// A security setting either takes effect as in etcd, or prevents startup.
    pub is_security: bool,
}

#[derive(Clone, Copy)]
pub enum FlagAction {
    /// `translate.rs` reads the setting. The text says what becomes of it.
    Translate(&'static str),
    /// The setting has no effect. The text says why that is harmless.
    Ignore(&'static str),
    /// Like `Ignore`, with a warning. etcd 3.7 also ignores this setting with a warning if it is an
    /// environment variable. A security setting that is passed as a flag prevents startup, as in
    /// etcd.
    Warn(&'static str),
    /// The start fails with this advice, unless the value is the default.
    Reject(&'static str),
}

impl EtcdSetting {
    pub fn find(name: &str) -> Option<&'static EtcdSetting> {
        let name = name.strip_prefix("experimental-").unwrap_or(name);
        SETTINGS.iter().find(|setting| setting.name == name)
    }

    const fn new(name: &'static str, action: FlagAction) -> Self {
        EtcdSetting { name, action, is_boolean: false, default: "", is_security: false }
    }

    const fn boolean(self) -> Self {
        EtcdSetting { is_boolean: true, default: "false", ..self }
    }

    const fn default(self, default: &'static str) -> Self {
        EtcdSetting { default, ..self }
    }

    const fn security(self) -> Self {
        assert!(!matches!(self.action, FlagAction::Ignore(_)), "a setting about security is never ignored");
        EtcdSetting { is_security: true, ..self }
    }
}

const fn translate(name: &'static str, target: &'static str) -> EtcdSetting {
    EtcdSetting::new(name, FlagAction::Translate(target))
}

const fn ignore(name: &'static str, reason: &'static str) -> EtcdSetting {
    EtcdSetting::new(name, FlagAction::Ignore(reason))
}

const fn warn(name: &'static str, reason: &'static str) -> EtcdSetting {
    EtcdSetting::new(name, FlagAction::Warn(reason))
}

const fn reject(name: &'static str, advice: &'static str) -> EtcdSetting {
    EtcdSetting::new(name, FlagAction::Reject(advice))
}
