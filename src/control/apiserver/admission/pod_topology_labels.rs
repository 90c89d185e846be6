//! PodTopologyLabels: copies the node's zone and region labels to a pod when it is bound, so that its
//! containers can read them through the downward API.

use api::Object;

use super::review::{Operation, Plugin, Review};

pub(crate) struct PodTopologyLabels;

const TOPOLOGY_LABELS: [&str; 2] = ["topology.kubernetes.io/zone", "topology.kubernetes.io/region"];

impl Plugin for PodTopologyLabels {
    async fn admit(&self, review: &mut Review<'_>) -> api::Result<()> {
        let binds = review.is("", "bindings") || review.scope.subresource == "binding";
        if !(binds || review.is("", "pods")) || review.operation != Operation::Create {
            return Ok(());
        }
        let Some(object) = review.object.as_deref_mut() else { return Ok(()) };
        let name = if binds { object.str_at("target.name") } else { object.str_at("spec.nodeName") };
        // The labels of a Binding are added to the pod's.
        if let Some(node) =
            review.scope.server.cached_get(&review.scope.server.resource("", "nodes"), "", name)
        {
            copy_labels(&node, object);
        }
        Ok(())
    }
}

fn copy_labels(node: &Object, to: &mut Object) {
    let Some(found) = node.labels() else { return };
    let copied = TOPOLOGY_LABELS.iter().filter_map(|key| Some((key.to_string(), found.get(*key)?.clone())));
    let mut labels = to.labels().cloned().unwrap_or_default();
    labels.extend(copied);
    if !labels.is_empty() {
        to.set_meta("labels", labels);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn zone_and_region_overwrite_the_labels_of_the_pod() {
        let object = |labels: Value| {
            let value = json!({"metadata": {"labels": labels}});
            Object(value.as_object().unwrap().clone())
        };
        let node =
            object(json!({TOPOLOGY_LABELS[0]: "a", TOPOLOGY_LABELS[1]: "b", "kubernetes.io/hostname": "n"}));
        let mut pod = object(json!({"app": "web", TOPOLOGY_LABELS[0]: "guessed"}));
        copy_labels(&node, &mut pod);
        assert_eq!(
            pod.labels(),
            json!({"app": "web", TOPOLOGY_LABELS[0]: "a", TOPOLOGY_LABELS[1]: "b"}).as_object()
        );
        let mut bare = Object::new("v1", "Pod");
        copy_labels(&object(json!({"x": "y"})), &mut bare);
        assert_eq!(bare.labels(), None);
    }
}
