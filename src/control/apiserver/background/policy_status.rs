//! Writes the results of type checking into the status of ValidatingAdmissionPolicies.

use super::derived_status;
use crate::{
    admission::{policy::types::with_type_checking, review::GROUP},
    server::Server,
};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// Sets the status of policies until `stop`.
pub(crate) async fn run(server: Arc<Server>, stop: CancellationToken) {
    let policies = server.resource(GROUP, "validatingadmissionpolicies");
    let check = |policy| with_type_checking(&server.catalog(), policy);
    derived_status::run(&server, [policies], &stop, check).await;
}
