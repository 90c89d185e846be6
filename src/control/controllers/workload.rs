//! Controllers of pods and of the kinds that manage pods.

pub(crate) mod autoscaling;
pub(crate) mod cronjob;
pub(crate) mod daemonset;
pub(crate) mod deployment;
pub(crate) mod disruption;
pub(crate) mod job;
pub(crate) mod replicaset;
pub(crate) mod statefulset;
pub(crate) mod ttl;
