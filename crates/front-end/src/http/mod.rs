//! What the HTTP and the etcd front end share, because both speak HTTP on the client port.
//!
//! [`client`] is the state of one connection. [`request_body`] is a body as it arrives, and
//! [`body`] and [`json`] read it within the limits. [`credentials`] and [`origin`] tell who sends a
//! request. [`response`] and [`error`] build the response.

pub mod body;
pub mod client;
pub mod credentials;
pub mod error;
pub mod json;
pub mod options;
pub mod origin;
pub mod request_body;
pub mod response;
