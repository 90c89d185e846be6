//! The wire protocol for creating a custom resource with its status.
//!
//! An operator acts as soon as the object exists, so a status that is written afterwards comes too late.

/// The query parameter with which a `create` keeps the status of a custom resource.
pub const KEEP_STATUS: &str = "triremeKeepStatus";

/// The verb that the user needs on the resource's `status` for that.
pub const VERB: &str = "restore";
