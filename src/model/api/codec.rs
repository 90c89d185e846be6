//! Encodings of objects: protobuf, strict JSON, and partial reads of JSON.

pub mod depth;
pub(crate) mod outline;
pub mod protobuf;
pub mod strict;
