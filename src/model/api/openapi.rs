//! OpenAPI documents, derived from the catalog: v3 per group and version, v2 as JSON and as protobuf.
//!
//! The documents list exactly the served resources, and the same catalog gives the same bytes on every API
//! server. They are large, so callers should cache them per catalog.

mod aggregated;
mod custom;
mod definitions;
mod encoded;
mod paths;
mod protobuf;
mod v2;
mod v3;

pub use aggregated::Part;
pub use v2::{as_json as v2_json, as_protobuf as v2_protobuf};
pub use v3::{as_json as v3_json, index as v3_index};

/// The Accept values that request v2 as protobuf. kubectl before 1.27 sends the first, whose `@` makes it an
/// invalid media type, so it must never appear in a response.
pub const PROTOBUF_ACCEPTED: [&str; 2] = [
    "application/com.github.proto-openapi.spec.v2@v1.0+protobuf",
    "application/com.github.proto-openapi.spec.v2.v1.0+protobuf",
];

/// The Content-Type of v2 as protobuf, for either Accept value.
pub const PROTOBUF_CONTENT_TYPE: &str = PROTOBUF_ACCEPTED[1];
