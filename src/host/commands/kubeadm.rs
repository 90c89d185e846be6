//! The parts of `trireme takeover`. `kubeadm_dir` and `etcd` read the old cluster; `data`, `flags` and `plan` decide,
//! and add their findings to a `report`; `static_pods`, `kubelets` and `way_back` act.

pub(crate) mod data;
pub(crate) mod dependents;
pub(crate) mod etcd;
pub(crate) mod flags;
pub(crate) mod kubeadm_dir;
pub(crate) mod kubelets;
pub(crate) mod plan;
pub(crate) mod report;
pub(crate) mod snapshot_file;
pub(crate) mod static_pods;
#[cfg(test)]
mod tests;
pub(crate) mod way_back;

pub(crate) use dependents::dependents;
