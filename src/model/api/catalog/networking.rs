//! Ingresses, NetworkPolicies, IP addresses and EndpointSlices.

use super::row::{GroupRows, Row, STATUS};
use crate::columns::network as columns;

const ADDRESSES: Row =
    Row::new("IPAddress", "ipaddresses").short_names(&["ip"]).cluster_scoped().columns(columns::ADDRESSES);
const SERVICE_CIDRS: Row = Row::new("ServiceCIDR", "servicecidrs")
    .cluster_scoped()
    .subresources(&[STATUS])
    .columns(columns::SERVICE_CIDRS);

pub(super) const GROUPS: &[GroupRows] = &[
    GroupRows {
        group: "networking.k8s.io",
        version: "v1",
        rows: &[
            Row::new("IngressClass", "ingressclasses").cluster_scoped().columns(columns::INGRESS_CLASSES),
            Row::new("Ingress", "ingresses")
                .short_names(&["ing"])
                .prefix("ingress")
                .subresources(&[STATUS])
                .columns(columns::INGRESSES),
            ADDRESSES,
            Row::new("NetworkPolicy", "networkpolicies").short_names(&["netpol"]).columns(columns::POLICIES),
            SERVICE_CIDRS,
        ],
    },
    GroupRows {
        group: "networking.k8s.io",
        version: "v1beta1",
        rows: &[
            ADDRESSES.stored_as("networking.k8s.io", "v1").disabled_by_default(),
            SERVICE_CIDRS.stored_as("networking.k8s.io", "v1").disabled_by_default(),
        ],
    },
];

pub(super) const DISCOVERY: &[GroupRows] = &[GroupRows {
    group: "discovery.k8s.io",
    version: "v1",
    rows: &[Row::new("EndpointSlice", "endpointslices").columns(columns::ENDPOINT_SLICES)],
}];
