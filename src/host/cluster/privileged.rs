//! Labels the namespaces whose pods need more than the Pod Security level `baseline`, before an upgrade begins to ask
//! their authors for that.

use host_base::{Error, Result};
use http::header::WARNING;
use k8s_openapi::api::core::v1::Namespace;
use kube::{
    Api, Client, ResourceExt,
    api::{ListParams, Patch, PatchParams},
    core::Request,
};
use meta::phrase::Phrase;
use serde_json::{Value, json};

pub const LABEL: &str = "pod-security.kubernetes.io/enforce";

/// Labels them `privileged`, and returns their names. The users of kube-system need no label.
pub async fn label(client: &Client) -> Result<Vec<String>> {
    let namespaces = Api::<Namespace>::all(client.clone());
    let unlabelled = ListParams::default().labels(&format!("!{LABEL}")).fields("metadata.name!=kube-system");
    let all = namespaces.list(&unlabelled).await.map_err(Error::api("list the namespaces"))?;
    let mut labelled = Vec::new();
    for name in all.iter().map(ResourceExt::name_any) {
        if exceeds_baseline(client, &name).await? {
            let patched = namespaces.patch(&name, &PatchParams::default(), &enforce("privileged")).await;
            patched.map_err(Error::api(format!("label the namespace {name}")))?;
            labelled.push(name);
        }
    }
    Ok(labelled)
}

/// A paragraph with the namespaces whose editors are root on the nodes, by the upgrade's label or by an operator's.
pub async fn note(client: &Client) -> Result<String> {
    let selected =
        ListParams::default().labels(&format!("{LABEL}=privileged")).fields("metadata.name!=kube-system");
    let all = Api::<Namespace>::all(client.clone()).list_metadata(&selected).await;
    let names =
        Vec::from_iter(all.map_err(Error::api("list the namespaces"))?.iter().map(ResourceExt::name_any));
    if names.is_empty() {
        return Ok(String::new());
    }
    let names = names.join(", ");
    Ok(format!(
        "\nThese namespaces have {LABEL}=privileged, so their editors are root on the nodes: {names}.\n"
    ))
}

fn enforce(level: &str) -> Patch<Value> {
    Patch::Merge(json!({"metadata": {"labels": {LABEL: level}}}))
}

/// The API server checks a namespace's pods in a dry run of a stricter label, and reports them in warnings.
async fn exceeds_baseline(client: &Client, namespace: &str) -> Result<bool> {
    let what = || format!("check the pods of the namespace {namespace}");
    let request = Request::new("/api/v1/namespaces")
        .patch(namespace, &PatchParams::default().dry_run(), &enforce("baseline"))
        .map_err(Error::api(what()))?;
    let response = client.send(request.map(Into::into)).await.map_err(Error::api(what()))?;
    let mut warnings = response.headers().get_all(WARNING).iter().filter_map(|value| value.to_str().ok());
    Ok(warnings.any(|text| Phrase::PodsViolateLevel.is_in(text)))
}
