//! Identities, permissions, certificates, disruption budgets.

use super::{
    row::{GroupRows, Row, STATUS, SubresourceRow},
    verbs::Verbs,
};
use crate::columns::{cluster, policy as columns};

const REVIEW: Verbs = Verbs::CREATE;

pub(super) const REVIEWS: &[GroupRows] = &[
    GroupRows {
        group: "authentication.k8s.io",
        version: "v1",
        rows: &[
            Row::new("SelfSubjectReview", "selfsubjectreviews").cluster_scoped().verbs(REVIEW),
            Row::new("TokenReview", "tokenreviews").cluster_scoped().verbs(REVIEW),
        ],
    },
    GroupRows {
        group: "authorization.k8s.io",
        version: "v1",
        rows: &[
            Row::new("LocalSubjectAccessReview", "localsubjectaccessreviews").verbs(REVIEW),
            Row::new("SelfSubjectAccessReview", "selfsubjectaccessreviews").cluster_scoped().verbs(REVIEW),
            Row::new("SelfSubjectRulesReview", "selfsubjectrulesreviews").cluster_scoped().verbs(REVIEW),
            Row::new("SubjectAccessReview", "subjectaccessreviews").cluster_scoped().verbs(REVIEW),
        ],
    },
];

const GROUP: &str = "certificates.k8s.io";
const BUNDLES: Row = Row::new("ClusterTrustBundle", "clustertrustbundles")
    .cluster_scoped()
    .stored_as(GROUP, "v1beta1")
    .columns(cluster::TRUST_BUNDLES);
const POD_REQUESTS: Row = Row::new("PodCertificateRequest", "podcertificaterequests")
    .subresources(&[STATUS])
    .stored_as(GROUP, "v1beta1")
    .columns(cluster::POD_CERTIFICATE_REQUESTS);

pub(super) const CERTIFICATES: &[GroupRows] = &[
    GroupRows {
        group: GROUP,
        version: "v1",
        rows: &[
            Row::new("CertificateSigningRequest", "certificatesigningrequests")
                .short_names(&["csr"])
                .cluster_scoped()
                .subresources(&[SubresourceRow::own("approval"), STATUS])
                .columns(cluster::SIGNING_REQUESTS),
            BUNDLES,
            POD_REQUESTS,
        ],
    },
    GroupRows {
        group: GROUP,
        version: "v1beta1",
        rows: &[BUNDLES.disabled_by_default(), POD_REQUESTS.disabled_by_default()],
    },
    GroupRows { group: GROUP, version: "v1alpha1", rows: &[BUNDLES.disabled_by_default()] },
];

pub(super) const POLICY: &[GroupRows] = &[GroupRows {
    group: "policy",
    version: "v1",
    rows: &[Row::new("PodDisruptionBudget", "poddisruptionbudgets")
        .short_names(&["pdb"])
        .subresources(&[STATUS])
        .columns(columns::DISRUPTION_BUDGETS)],
}];

pub(super) const RBAC: &[GroupRows] = &[GroupRows {
    group: "rbac.authorization.k8s.io",
    version: "v1",
    rows: &[
        Row::new("ClusterRoleBinding", "clusterrolebindings")
            .cluster_scoped()
            .columns(columns::ROLE_BINDINGS),
        Row::new("ClusterRole", "clusterroles").cluster_scoped().columns(crate::columns::core::CREATED_AT),
        Row::new("RoleBinding", "rolebindings").columns(columns::ROLE_BINDINGS),
        Row::new("Role", "roles").columns(crate::columns::core::CREATED_AT),
    ],
}];
