//! Controllers that run inside every API server.

pub(crate) mod derived_status;
pub(crate) mod masters;
pub(crate) mod policy_status;
