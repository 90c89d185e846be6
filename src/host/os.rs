//! The operating system: programs, files, disks and addresses.

pub(crate) mod address;
pub(crate) mod disks;
pub(crate) mod durable;
pub mod exec;
pub(crate) mod files;
pub(crate) mod mounts;
