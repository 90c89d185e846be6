//! Writes what other hosts need to reach this one: into its Node, or into cluster-info if it is a master without one.

use std::collections::BTreeMap;
use std::path::Path;

use k8s_openapi::api::core::v1::{ConfigMap, Node};
use kube::api::{Api, Patch, PatchParams};
use serde_json::{Value, json};

use super::wireguard::{ANNOTATIONS, Annotations};
use crate::Error;

pub(super) async fn in_node(kubeconfig: &Path, name: &str, values: Annotations) -> Result<(), Error> {
    let annotations: BTreeMap<_, _> = ANNOTATIONS.into_iter().zip(values).collect();
    let patch = Patch::Merge(json!({"metadata": {"annotations": annotations}}));
    let nodes = Api::<Node>::all(connect(kubeconfig).await?);
    let patched = nodes.patch(name, &PatchParams::default(), &patch).await;
    patched.map(drop).map_err(refused("the WireGuard key in the Node"))
}

pub(super) async fn in_cluster_info(kubeconfig: &Path, patch: &Value) -> Result<(), Error> {
    let maps = Api::<ConfigMap>::namespaced(connect(kubeconfig).await?, "kube-public");
    let patched = maps.patch("cluster-info", &PatchParams::default(), &Patch::Merge(patch)).await;
    patched.map(drop).map_err(refused("this master's addresses in kube-public/cluster-info"))
}

async fn connect(kubeconfig: &Path) -> Result<kube::Client, Error> {
    let client =
        client::connect(kubeconfig, "kube-proxy").await.map_err(|source| Error::Client { source })?;
    Ok(client.kube())
}

fn refused(what: &str) -> impl FnOnce(kube::Error) -> Error {
    move |error| Error::Refused { message: format!("cannot publish {what}; see --node-kubeconfig: {error}") }
}
