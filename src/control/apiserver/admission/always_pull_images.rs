//! AlwaysPullImages: every start of a container asks the registry, so that a pod cannot use a private image that
//! another namespace's credentials have brought to the node. Off by default, as upstream.

use api::Object;
use serde_json::Value;

use super::review::{Plugin, Review};

pub(crate) struct AlwaysPullImages;

/// The lists of a pod whose items have an image: the list's path, and the pointers to an item's image and policy.
const LISTS: [(&str, &str, &str); 4] = [
    ("spec.initContainers", "/image", "/imagePullPolicy"),
    ("spec.containers", "/image", "/imagePullPolicy"),
    ("spec.ephemeralContainers", "/image", "/imagePullPolicy"),
    ("spec.volumes", "/image/reference", "/image/pullPolicy"),
];
/// The images that every node builds for itself. No registry has them.
const BUILT_IN: &str = "trireme.local/";

impl Plugin for AlwaysPullImages {
    async fn admit(&self, review: &mut Review<'_>) -> api::Result<()> {
        let old = review.old;
        if applies(review)
            && let Some(pod) = review.object.as_deref_mut()
        {
            corrections(pod, old).into_iter().for_each(|(path, items)| pod.set(path, items));
        }
        Ok(())
    }

    async fn validate(&self, review: &Review<'_>) -> api::Result<()> {
        let Some(pod) = review.object.as_deref().filter(|_| applies(review)) else { return Ok(()) };
        match corrections(pod, review.old).first() {
            Some((path, _)) => {
                Err(review.forbidden(format!("the pull policy of each image in {path} must be Always")))
            }
            None => Ok(()),
        }
    }
}

fn applies(review: &Review<'_>) -> bool {
    review.is_any("", "pods") && matches!(review.scope.subresource, "" | "ephemeralcontainers")
}

/// The lists in which a new image has another policy than Always, as they must be.
fn corrections(pod: &Object, old: Option<&Object>) -> Vec<(&'static str, Vec<Value>)> {
    let correct = |(path, image, policy): (&'static str, &str, &str)| {
        let before = old.map(|old| old.list_at(path)).unwrap_or_default();
        let mut items = pod.list_at(path).to_vec();
        for item in &mut items {
            let name = item.pointer(image);
            let is_exempt = name.and_then(Value::as_str).is_none_or(|name| name.starts_with(BUILT_IN))
                || before.iter().any(|known| known.pointer(image) == name);
            if let Some(policy) = item.pointer_mut(policy).filter(|_| !is_exempt) {
                *policy = "Always".into();
            }
        }
        (items != pod.list_at(path)).then_some((path, items))
    };
    LISTS.into_iter().filter_map(correct).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn new_images_of_registries_are_pulled() {
        let container = |image: &str, policy: &str| json!({"image": image, "imagePullPolicy": policy});
        let volume = |policy: &str| json!({"image": {"reference": "models", "pullPolicy": policy}});
        let mut pod = Object::new("v1", "Pod");
        pod.set(
            "spec.containers",
            vec![container("app", "Never"), container("trireme.local/dns:1", "Never")],
        );
        pod.set("spec.volumes", vec![volume("IfNotPresent"), json!({"emptyDir": {}})]);
        let expect = [
            ("spec.containers", vec![container("app", "Always"), container("trireme.local/dns:1", "Never")]),
            ("spec.volumes", vec![volume("Always"), json!({"emptyDir": {}})]),
        ];
        assert_eq!(corrections(&pod, None), expect);
        let mut debugged = pod.clone();
        debugged.set("spec.ephemeralContainers", vec![container("private", "Never")]);
        assert_eq!(
            corrections(&debugged, Some(&pod)),
            [("spec.ephemeralContainers", vec![container("private", "Always")])]
        );
    }
}
