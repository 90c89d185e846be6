//! Patches: pure functions from an object and a patch to the patched object.
//!
//! The original is never modified, so a failed patch changes nothing. Authorization and retries on write
//! conflicts are left to the API server.

pub mod json;
pub mod managed;
pub mod merge;
pub mod strategic;

pub use json::json;
pub use merge::merge;
pub use strategic::strategic;
