//! Takes a client's write from the propose channel to its outcome.
//!
//! `proposals` is the entry point. It holds the writes of this member's clients (`own_writes`), and
//! the state of the member's current role.
//!
//! A write waits in a `queue` until the `window` has room. The size of the window depends on the
//! `path` to a quorum. `group_commit` decides when a batch is complete. A `follower` forwards the
//! batch, and the `leader` appends it, unless the `rules` reject a command. `pending` tracks the
//! write until its outcome is known. After a failure, `attempts` decides whether the write is
//! rejected or has an unknown outcome.
//!
//! On the leader, `pacing` leaves bandwidth for a follower that has fallen behind, and `backlog`
//! detects entries that stay uncommitted for too long.
//!
//! These limits act on a write, in this order:
//!
//! | Limit | Protects | File below `crates/` |
//! |---|---|---|
//! | Connections | file descriptors | `support/net/src/limits.rs` |
//! | Client budget | memory of requests and responses | `config/src/shares.rs` |
//! | Batch of a pipeline | time of one command | `store/src/service/pipeline/mod.rs` |
//! | Size of a value | clients that read it | `store/src/service/writes/checks.rs` |
//! | Keys of a range deletion | memory of the history | `store/src/service/limits/deletions.rs` |
//! | Quota | memory of the store | `store/src/service/limits/quota.rs` |
//! | Share of the stored results | memory of a small member | `store/src/service/limits/quota.rs` |
//! | Claims on contended keys | progress of a script | `store/src/state_machine/claims.rs` |
//! | One long command at a time | time of the applier | `store/src/service/writes/long.rs` |
//! | Size of a command | frames and WAL records | `channels/src/lib.rs` |
//! | Requests in a batch | time of one iteration of the node | `log/src/batcher.rs` |
//! | Propose channel | memory while the node is busy | `log/src/wiring.rs` |
//! | An entry has waited for a request timeout | outcomes, after a sudden slowdown | `node/src/writes/backlog.rs` |
//! | Bytes that are not stored and applied | memory of the log | `node/src/handlers/requests.rs` |
//! | Writes in flight | detection of duplicates | `node/src/writes/own_writes.rs` |
//! | Window | time to commit | `node/src/writes/window.rs` |
//! | Size of a batch | size of a message | `node/src/writes/own_writes.rs` |
//! | Reserved space in the WAL | the disk | `node/src/disk/durable_log.rs` |
//! | Unacknowledged appends of a follower | the outbox, toward a slow minority | `node/src/core/flow_control.rs` |
//! | Outbox | memory, toward a peer that reads nothing | `transport/src/state/outbox.rs` |
//! | Inbox | memory while the node is busy | `log/src/wiring.rs` |
//! | A follower's queues for its disk and store | memory of the follower | `node/src/handlers/messages.rs` |
//! | Bytes of one fsync | time until the next acknowledgement | `wal/src/writer/log_thread.rs` |
//! | Stored results, when they are applied | memory of the store, equally on all members | `state/src/stored_results.rs` |

pub mod attempts;
pub mod backlog;
pub mod follower;
pub mod group_commit;
pub mod leader;
pub mod own_writes;
pub mod pacing;
pub mod path;
pub mod pending;
pub mod proposals;
pub mod queue;
pub mod rules;
pub mod window;
