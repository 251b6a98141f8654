//! The methods of `Node` that handle its events.
//!
//! A handler only connects the parts of the node. Each part keeps its own state, and takes what it
//! needs from the others as arguments. A part has a public field only for a component that handlers
//! lend to other parts or query, such as the WAL or the peer table. Handlers never assign to a
//! part's fields, and never read the fields of such a component.
//!
//! | file | event |
//! |---|---|
//! | `requests` | a client's request, or a follower's writes |
//! | `status`, `health` | a request for this member's status or its health report |
//! | `messages` | a peer's message, or a report from the transport |
//! | `background` | a result from the disk, or from a task that works on a snapshot |
//! | `tick` | the heartbeat interval has passed |
//! | `iteration` | any of these: passes the requests to raft, and carries out its effects |

mod background;
mod health;
mod iteration;
mod messages;
mod requests;
mod status;
mod tick;
