//! Controllers of service accounts, tokens, certificates and aggregated roles.

pub(crate) mod aggregation;
pub(crate) mod bootstrapsigner;
pub(crate) mod csr;
pub(crate) mod serviceaccount;
pub(crate) mod tokencleaner;
pub(crate) mod tokens;
