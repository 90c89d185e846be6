//! `podaddresses`: a view of pods with only the fields that NetworkPolicies need, under a permission of its own. Every node
//! watches it, and must not learn the variables, commands or annotations of other nodes' pods.
//!
//! The view has `list` and `watch`, always in JSON, with the resourceVersions of pods. It is not in discovery, so that backup
//! tools and the garbage collector leave it alone.

use api::meta::rules::hosts::{NETWORK_GROUP, POD_ADDRESSES};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::protocol::request::RequestInfo;

/// The start of a reduced pod, up to its first field of metadata.
pub(crate) const OPENING: &str = r#"{"metadata":{"#;

/// Whether a request is for the view.
pub(crate) fn is_requested(info: &RequestInfo) -> bool {
    info.resource == POD_ADDRESSES
        && info.group == NETWORK_GROUP
        && info.version == "v1"
        && matches!(info.verb, "list" | "watch")
}

/// The fields of the view from a pod's JSON, without the resourceVersion and without [`OPENING`].
pub(crate) fn reduce(pod: &[u8]) -> Box<str> {
    let pod: Pod<'_> = serde_json::from_slice(pod).unwrap_or_default();
    serde_json::to_string(&pod).unwrap_or_default().trim_start_matches(OPENING).into()
}

/// A field that is copied as it is.
type Field<'a> = Option<&'a RawValue>;

#[derive(Default, Deserialize, Serialize)]
#[serde(default, bound(deserialize = "'de: 'a"))]
struct Pod<'a> {
    metadata: Metadata<'a>,
    spec: Spec<'a>,
    status: Status<'a>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase", bound(deserialize = "'de: 'a"))]
struct Metadata<'a> {
    name: Field<'a>,
    namespace: Field<'a>,
    uid: Field<'a>,
    labels: Field<'a>,
    deletion_timestamp: Field<'a>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase", bound(deserialize = "'de: 'a"))]
struct Spec<'a> {
    node_name: Field<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    host_network: Field<'a>,
    containers: Vec<Container<'a>>,
    init_containers: Option<Vec<Container<'a>>>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default, bound(deserialize = "'de: 'a"))]
struct Container<'a> {
    ports: Field<'a>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default, bound(deserialize = "'de: 'a"))]
struct Status<'a> {
    phase: Field<'a>,
    #[serde(rename = "podIP")]
    ip: Field<'a>,
    #[serde(rename = "podIPs")]
    ips: Field<'a>,
}
