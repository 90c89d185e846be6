//! Endpoints that describe the server: discovery, OpenAPI and health.

pub(crate) mod component_status;
pub(crate) mod discovery;
pub(crate) mod health;
pub(crate) mod openapi;
