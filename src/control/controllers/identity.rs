//! Controllers of service accounts, tokens, certificates and aggregated roles.

pub(crate) mod aggregation;
pub(crate) mod bootstrapsigner;
pub(crate) mod csr;
pub(crate) mod pod_certificates;
pub(crate) mod serviceaccount;
pub(crate) mod tokencleaner;
pub(crate) mod tokens;
pub(crate) mod trust_bundle;
