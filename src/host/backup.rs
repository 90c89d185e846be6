//! Backups of a cluster.

pub(crate) mod file;
