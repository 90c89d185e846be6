//! Admission policies and webhooks.

use super::row::{GroupRows, Row, STATUS};
use crate::columns::policy as columns;

const GROUP: &str = "admissionregistration.k8s.io";
const MUTATING: Row = Row::new("MutatingAdmissionPolicy", "mutatingadmissionpolicies")
    .cluster_scoped()
    .in_api_extensions()
    .columns(columns::MUTATING_POLICIES)
    .stored_as(GROUP, "v1beta1");
const MUTATING_BINDINGS: Row = Row::new("MutatingAdmissionPolicyBinding", "mutatingadmissionpolicybindings")
    .cluster_scoped()
    .in_api_extensions()
    .columns(columns::POLICY_BINDINGS)
    .stored_as(GROUP, "v1beta1");
const EARLY: &[Row] = &[MUTATING.disabled_by_default(), MUTATING_BINDINGS.disabled_by_default()];

pub(super) const GROUPS: &[GroupRows] = &[
    GroupRows {
        group: GROUP,
        version: "v1",
        rows: &[
            MUTATING,
            MUTATING_BINDINGS,
            Row::new("MutatingWebhookConfiguration", "mutatingwebhookconfigurations")
                .cluster_scoped()
                .in_api_extensions()
                .columns(columns::WEBHOOKS),
            Row::new("ValidatingAdmissionPolicy", "validatingadmissionpolicies")
                .cluster_scoped()
                .in_api_extensions()
                .subresources(&[STATUS])
                .columns(columns::VALIDATING_POLICIES),
            Row::new("ValidatingAdmissionPolicyBinding", "validatingadmissionpolicybindings")
                .cluster_scoped()
                .in_api_extensions()
                .columns(columns::POLICY_BINDINGS),
            Row::new("ValidatingWebhookConfiguration", "validatingwebhookconfigurations")
                .cluster_scoped()
                .in_api_extensions()
                .columns(columns::WEBHOOKS),
        ],
    },
    GroupRows { group: GROUP, version: "v1beta1", rows: EARLY },
    GroupRows { group: GROUP, version: "v1alpha1", rows: EARLY },
];
