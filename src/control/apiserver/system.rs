//! Endpoints that describe the server: discovery, OpenAPI and metrics.

pub(crate) mod discovery;
pub(crate) mod metrics;
pub(crate) mod openapi;
pub(crate) mod stored;
