//! The operating system: programs, files, disks and addresses.

pub mod address;
pub mod disks;
pub mod exec;
pub mod files;
pub mod locks;
pub mod mounts;
pub mod packages;
