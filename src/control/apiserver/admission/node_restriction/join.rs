//! Limits the node names for which a bootstrap token may request a certificate.
//!
//! The request is refused and not left pending, because a pending one would be approved at the node's next outage.

use api::{
    Object,
    rules::hosts::{MASTER_LABEL, RESTRICTED_LABEL_DOMAIN},
};

use crate::{
    admission::{
        certificates,
        review::{Operation, Review},
    },
    registry::Reads,
    user::{NODE_PREFIX, TOKEN_NODE_EXTRA},
};

/// Checks a write of a bootstrap token.
pub(super) async fn check(review: &Review<'_>) -> api::Result<()> {
    let applies = review.is("certificates.k8s.io", "certificatesigningrequests")
        && review.operation == Operation::Create;
    let Some(request) = review.object.as_deref().filter(|_| applies) else { return Ok(()) };
    let Some((user, _)) = certificates::subject(request) else {
        return Err(review.forbidden("unable to parse the PKCS#10 request"));
    };
    let Some(name) = user.strip_prefix(NODE_PREFIX) else { return Ok(()) };
    let why = match review.user.extra.get(TOKEN_NODE_EXTRA) {
        Some(own) => (*own != [name]).then_some("the token is for another node"),
        None => {
            let node = read(review, "nodes", "", name).await?;
            let info = read(review, "configmaps", "kube-public", "cluster-info").await?;
            let is_listed =
                info.is_some_and(|info| info.str_at("data.masterNames").split(',').any(|one| one == name));
            objection(node.as_ref(), is_listed)
        }
    };
    match why {
        Some(why) => {
            Err(review.forbidden(format!("a bootstrap token cannot take the node name {name:?}: {why}")))
        }
        None => Ok(()),
    }
}

async fn read(review: &Review<'_>, plural: &str, namespace: &str, name: &str) -> api::Result<Option<Object>> {
    let server = review.scope.server;
    match server.get(&server.resource("", plural), namespace, name).await {
        Err(status) if status.code() == 404 => Ok(None),
        found => found.map(Some),
    }
}

/// The reason why a name is not free. A worker that is not Ready may need the token, because its certificate has expired.
fn objection(node: Option<&Object>, is_listed_as_master: bool) -> Option<&'static str> {
    let labels = node.and_then(|node| node.map_at("metadata.labels"));
    let mut conditions = node.into_iter().flat_map(|node| node.list_at("status.conditions"));
    if is_listed_as_master || labels.is_some_and(|labels| labels.contains_key(MASTER_LABEL)) {
        Some("it is a master's. Join under another name, or run trireme remove for that master")
    } else if conditions.any(|one| one["type"] == "Ready" && one["status"] == "True") {
        Some("that node is Ready. Join under another name, or wait a minute if that node has stopped")
    } else if labels.is_some_and(|labels| labels.keys().any(|key| key.contains(RESTRICTED_LABEL_DOMAIN))) {
        Some(
            "that Node is trusted by a label of node-restriction.kubernetes.io. Remove the label, or delete the Node",
        )
    } else {
        None
    }
}
