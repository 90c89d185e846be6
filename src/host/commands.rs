//! The commands that an operator runs on a host, one file each.

pub(crate) mod backup;
pub(crate) mod certs;
pub(crate) mod change;
pub(crate) mod clean;
pub(crate) mod config;
pub(crate) mod history;
pub(crate) mod image;
pub(crate) mod init;
pub(crate) mod join;
pub(crate) mod join_master;
pub(crate) mod kubeconfig;
pub(crate) mod leave;
pub(crate) mod node;
pub(crate) mod recover;
pub(crate) mod relocate;
pub(crate) mod remove;
pub(crate) mod reset;
pub(crate) mod restart;
pub(crate) mod restore;
pub(crate) mod rotate_ca;
pub(crate) mod run;
pub(crate) mod takeover;
pub(crate) mod token;
pub(crate) mod undo;
pub(crate) mod upgrade;
pub(crate) mod volume;
