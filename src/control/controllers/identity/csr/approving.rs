//! The csrapproving controller: approves kubelets' certificate requests automatically.
//!
//! Invariants:
//! - A client certificate is approved only if RBAC authorizes the requester.
//! - A serving certificate is approved only for the requesting node, and only if its CA signs for kubelets alone. Its
//!   addresses are self-reported, so clients of that CA must verify the node name, as the API server does.

use std::time::Duration;

use k8s_openapi::{
    api::{
        certificates::v1::{CertificateSigningRequest, CertificateSigningRequestCondition},
        core::v1::Node,
    },
    apimachinery::pkg::apis::meta::v1::Time,
};
use rcgen::SanType;
use serde_json::json;

use super::{KUBELET_CLIENT, KUBELET_SERVING, ParsedRequest, has_condition, is_issued, parse};
use crate::framework::{
    controller::{Answer, Context, Controller, Key, Plan, Question, update},
    store::{Change, Stores},
};

/// Retry delay. A node may report its addresses, and its role binding may be created, shortly after it
/// requests a certificate.
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(crate) struct CsrApprover {
    /// Whether the CA of kubelet serving certificates is used for nothing else. Otherwise they need manual
    /// approval: a node could request a certificate for the API server's address.
    pub(crate) has_kubelet_ca: bool,
}

impl Controller for CsrApprover {
    fn keys(&self, stores: &Stores) -> Vec<Key> {
        stores.csrs.keys()
    }

    fn wake(&self, _: &Stores, change: &Change) -> Vec<Key> {
        super::changed_request(change)
    }

    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan {
        let Some(csr) = context.stores.csrs.get(key) else { return Plan::none() };
        if is_issued(&csr) || has_condition(&csr, "Approved") || has_condition(&csr, "Denied") {
            return Plan::none();
        }
        let Ok(parsed) = parse(&csr) else { return Plan::none() };
        match csr.spec.signer_name.as_str() {
            KUBELET_CLIENT => approve_client(context, &csr, &parsed),
            KUBELET_SERVING if self.has_kubelet_ca => approve_serving(context, &csr, &parsed),
            _ => Plan::none(),
        }
    }
}

fn approve_client(context: &Context<'_>, csr: &CertificateSigningRequest, parsed: &ParsedRequest) -> Plan {
    if parsed.kubelet_client_violation().is_some() {
        return Plan::none();
    }
    let own = csr.spec.username.as_deref() == Some(&parsed.common_name);
    let rows: &[(bool, &str, &str)] = &[
        (own, "selfnodeclient", "Auto approving self kubelet client certificate after SubjectAccessReview."),
        (true, "nodeclient", "Auto approving kubelet client certificate after SubjectAccessReview."),
    ];
    for (_, subresource, message) in rows.iter().filter(|row| row.0) {
        let question = review(csr, subresource);
        match context.answers.get(&question) {
            None => return Plan::ask(vec![question]),
            Some(Answer::Allowed(true)) => return approve(context, csr, message),
            Some(Answer::Allowed(false)) => {}
            Some(_) => return Plan { requeue: Some(RETRY_DELAY), ..Plan::none() },
        }
    }
    // The authorizing role binding may not exist yet, and its creation would not requeue this request.
    Plan { requeue: Some(RETRY_DELAY), ..Plan::none() }
}

/// A SubjectAccessReview of whether the requester may create this subresource of certificatesigningrequests.
fn review(csr: &CertificateSigningRequest, subresource: &str) -> Question {
    let spec = json!({
        "user": csr.spec.username, "uid": csr.spec.uid, "groups": csr.spec.groups, "extra": csr.spec.extra,
        "resourceAttributes": {
            "group": "certificates.k8s.io", "resource": "certificatesigningrequests", "verb": "create",
            "subresource": subresource, "version": "*",
        },
    });
    Question::Review(spec.to_string())
}

fn approve_serving(context: &Context<'_>, csr: &CertificateSigningRequest, parsed: &ParsedRequest) -> Plan {
    let is_self = csr.spec.username.as_deref() == Some(&parsed.common_name);
    let is_node = csr.spec.groups.iter().flatten().any(|g| g == "system:nodes");
    let name = parsed.common_name.strip_prefix("system:node:");
    let Some(name) = name.filter(|_| is_self && is_node && parsed.kubelet_serving_violation().is_none())
    else {
        return Plan::none();
    };
    let node = context.stores.nodes.named("", name);
    if node.is_some_and(|n| names_belong_to_node(&n, parsed)) {
        return approve(
            context,
            csr,
            "Auto approving kubelet serving certificate: requested by its node, for its addresses.",
        );
    }
    Plan { requeue: Some(RETRY_DELAY), ..Plan::none() }
}

/// Whether every name in the request is the Node's name or one of its addresses.
fn names_belong_to_node(node: &Node, parsed: &ParsedRequest) -> bool {
    let addresses = || node.status.iter().flat_map(|s| s.addresses.iter().flatten());
    let is_name = |name: &str| {
        node.metadata.name.as_deref() == Some(name)
            || addresses().any(|a| {
                a.address == name && matches!(a.type_.as_str(), "Hostname" | "InternalDNS" | "ExternalDNS")
            })
    };
    let is_ip = |ip| addresses().any(|a| a.address.parse() == Ok(ip));
    parsed.names.iter().all(|name| match name {
        SanType::DnsName(name) => is_name(name.as_str()),
        SanType::IpAddress(ip) => is_ip(*ip),
        _ => false,
    })
}

fn approve(context: &Context<'_>, csr: &CertificateSigningRequest, message: &str) -> Plan {
    let mut approved = csr.clone();
    let conditions = approved.status.get_or_insert_default().conditions.get_or_insert_default();
    conditions.push(CertificateSigningRequestCondition {
        type_: "Approved".into(),
        status: "True".into(),
        reason: Some("AutoApproved".into()),
        message: Some(message.into()),
        last_update_time: Some(Time(context.now)),
        last_transition_time: Some(Time(context.now)),
    });
    Plan::of(vec![update(&approved, "approval")])
}
