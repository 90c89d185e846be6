//! Helpers that several controllers share.

pub(crate) mod ages;
pub(crate) mod backoff;
pub(crate) mod by_label;
pub(crate) mod conditions;
pub(crate) mod current;
pub(crate) mod finalizers;
pub(crate) mod history;
pub(crate) mod intern;
pub(crate) mod label_keys;
pub(crate) mod losses;
pub(crate) mod ownership;
pub(crate) mod pod_status;
pub(crate) mod pods;
pub(crate) mod rank;
pub(crate) mod select;
pub(crate) mod slim_pod;
