//! Endpoints that describe the server: discovery and OpenAPI.

pub(crate) mod discovery;
pub(crate) mod openapi;
