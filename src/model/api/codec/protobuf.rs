//! Kubernetes' protobuf encoding, which Go clients use for built-in kinds. It is driven by the type table.
//!
//! An object is `k8s\0` followed by a `runtime.Unknown` with its type and message. Messages that are inlined
//! in JSON have tags such as `1.3` in the table: field 3 of the message in field 1.

mod message;
mod read;
mod special;
mod transcode;
mod write;

pub(crate) use message::Message;
pub use read::read;
pub use write::{Encoder, event, item, write};

/// The content type.
pub const TYPE: &str = "application/vnd.kubernetes.protobuf";
/// The content type of a watch.
pub const STREAM_TYPE: &str = "application/vnd.kubernetes.protobuf;stream=watch";
