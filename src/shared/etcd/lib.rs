//! etcd's v3 protocol, shared by the store and its clients.
//!
//! [`pb`] has the messages and the gRPC stubs. [`InProcess`] reaches a member in the same process with the
//! same messages, without encoding them. The crate `raft` implements the services.

mod codec;
mod in_process;
pub mod pb;

pub use in_process::{InProcess, LocalMember, Messages, Registration};
