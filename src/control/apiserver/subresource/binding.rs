//! `pods/binding` (and the old `bindings`): assigns a pod to a node, once.

use super::call::{admit_posted, check_name, decode_posted, success};
use crate::{
    admission::scope::Scope,
    server::Preconditions,
    verbs::{Change, Context, Plan},
};
use api::{Object, catalog::GroupResource, meta::status::Status};
use axum::response::Response;
use bytes::Bytes;
use serde_json::{Value, json};

pub(super) async fn run(ctx: &Context, body: Bytes) -> api::Result<Response> {
    let mut binding = decode_posted(ctx, &body)?;
    let name = if ctx.info.name.is_empty() { binding.name().to_owned() } else { ctx.info.name.clone() };
    admit_posted(&ctx.scope(), &name, &mut binding, |binding| check(binding, &name)).await?;
    let pods = ctx.server.resource("", "pods");
    let scope = Scope { resource: &pods, subresource: "binding", ..ctx.scope() };
    scope.target(&name).guaranteed_update(&Bind { scope, binding }).await?;
    Ok(success(ctx))
}

fn check(binding: &Object, name: &str) -> api::Result<()> {
    check_name(binding, name)?;
    if !matches!(binding.str_at("target.kind"), "" | "Node") || binding.str_at("target.name").is_empty() {
        return Err(Status::bad_request("the target of a Binding must be a Node, with its name"));
    }
    Ok(())
}

struct Bind<'a> {
    scope: Scope<'a>,
    binding: Object,
}

impl Change for Bind<'_> {
    async fn plan(&self, pod: &Object) -> api::Result<Plan> {
        let given = |text: &str| Some(text.to_string()).filter(|text| !text.is_empty());
        let (uid, version) = (given(self.binding.uid()), given(self.binding.resource_version()));
        Preconditions { uid, resource_version: version }.check(self.scope.resource, pod)?;
        decide(&self.binding, pod).map(Plan::Merge)
    }
}

/// The merge patch that binds a pod.
fn decide(binding: &Object, pod: &Object) -> api::Result<Value> {
    let conflict =
        |why: String| Err(Status::conflict(&GroupResource::new("", "pods/binding"), pod.name(), why));
    if pod.deletion_timestamp().is_some() {
        return conflict(format!("pod {} is being deleted, cannot be assigned to a host", pod.name()));
    }
    let node = pod.str_at("spec.nodeName");
    if !node.is_empty() && !platform::planted::Bug::DoubleBinding.is_planted() {
        return conflict(format!("pod {} is already assigned to node {node:?}", pod.name()));
    }
    if !pod.list_at("spec.schedulingGates").is_empty() {
        return conflict(format!("pod {} has non-empty .spec.schedulingGates", pod.name()));
    }
    let added = [("annotations", binding.annotations()), ("labels", binding.labels())];
    let metadata =
        added.into_iter().filter_map(|(name, map)| Some((name, map.filter(|map| !map.is_empty())?.clone())));
    Ok(json!({
        "metadata": Value::from_iter(metadata),
        "spec": {"nodeName": binding.str_at("target.name")},
        // The nominated node is only a hint for the scheduler, which has now decided.
        "status": {"nominatedNodeName": null, "conditions": scheduled_conditions(pod)},
    }))
}

fn scheduled_conditions(pod: &Object) -> Vec<Value> {
    let mut conditions: Vec<Value> = pod.list_at("status.conditions").to_vec();
    let scheduled = json!({
        "type": "PodScheduled",
        "status": "True",
        "lastProbeTime": null,
        "lastTransitionTime": api::meta::time::now_text(),
    });
    match conditions.iter_mut().find(|c| c["type"] == "PodScheduled") {
        Some(known) => *known = scheduled,
        None => conditions.push(scheduled),
    }
    conditions
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_is_bound_once() {
        let binding = Object::try_from(json!({"target": {"name": "w1"}})).unwrap();
        let conditions =
            json!([{"type": "PodScheduled", "status": "False"}, {"type": "Other", "status": "False"}]);
        let pod = json!({"metadata": {"name": "a"}, "status": {"conditions": conditions}});
        let patch = decide(&binding, &Object::try_from(pod.clone()).unwrap()).unwrap();
        let bound = Object::try_from(api::patch::merge(pod, &patch).unwrap()).unwrap();
        let conditions = bound.list_at("status.conditions").iter().map(|c| json!([c["type"], c["status"]]));
        assert_eq!(conditions.collect::<Value>(), json!([["PodScheduled", "True"], ["Other", "False"]]));
        assert_eq!(
            decide(&binding, &bound).unwrap_err().message(),
            r#"Operation cannot be fulfilled on pods/binding "a": pod a is already assigned to node "w1""#
        );
    }
}
