//! The messages of the etcd v3 API, as of etcd 3.7. Each message also converts to and
//! from the JSON format of etcd's gRPC gateway.
//!
//! The code in `src/generated` is committed, so building this crate needs no protobuf compiler.
//! After a change in `proto`, regenerate it:
//!
//! ```sh
//! RAFTKV_RECORD_PROTO=1 cargo test --package raftkv-etcd-proto-generate
//! ```

#![allow(clippy::all, clippy::unwrap_used, unused_qualifications, reason = "the code is generated")]

pub mod snapshot_trailer;

pub mod authpb {
    include!("generated/authpb.rs");
    include!("generated/authpb.serde.rs");
}

pub mod mvccpb {
    include!("generated/mvccpb.rs");
    include!("generated/mvccpb.serde.rs");
}

pub mod etcdserverpb {
    include!("generated/etcdserverpb.rs");
    include!("generated/etcdserverpb.serde.rs");
}

pub mod v3lockpb {
    include!("generated/v3lockpb.rs");
    include!("generated/v3lockpb.serde.rs");
}

pub mod v3electionpb {
    include!("generated/v3electionpb.rs");
    include!("generated/v3electionpb.serde.rs");
}

pub mod health {
    include!("generated/grpc.health.v1.rs");
    include!("generated/grpc.health.v1.serde.rs");
}
