//! Wrappers for the operating system: cgroups, systemd, Unix sockets, and file system calls that may hang.

pub mod atomic_file;
pub(crate) mod cgroup;
pub(crate) mod cpus;
pub(crate) mod huge_pages;
pub(crate) mod process;
pub(crate) mod socket;
pub(crate) mod systemd;

pub(crate) use volume_node::os::blocking;
