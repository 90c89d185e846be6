//! AppArmor annotations, as used before Kubernetes 1.30. A new pod gets the equivalent `appArmorProfile`
//! field; otherwise its containers would run without the requested profile.

use super::{security::MAX_PROFILE_LEN, spec::Json};
use crate::rules::text;
use api::{
    Object,
    schema::defaults::{pod::CONTAINERS, visit},
};
use serde_json::{Value, json};

/// The annotation's prefix, which the container's name follows.
pub(super) const ANNOTATION: &str = "container.apparmor.security.beta.kubernetes.io/";
pub(super) const FIELD: &str = "appArmorProfile";

/// The profile that an annotation names.
pub(super) fn profile(annotation: &str) -> Option<Json> {
    let profile = match annotation {
        "unconfined" => json!({"type": "Unconfined"}),
        "runtime/default" => json!({"type": "RuntimeDefault"}),
        other => {
            let name = other.strip_prefix("localhost/")?;
            if name.is_empty() || name.trim() != name || name.len() > MAX_PROFILE_LEN {
                return None;
            }
            json!({"type": "Localhost", "localhostProfile": name})
        }
    };
    profile.as_object().cloned()
}

/// Gives the containers of a new pod the profiles of its annotations.
pub(crate) fn copy_from_annotations(pod: &mut Object) {
    let annotations = pod.annotations().cloned().unwrap_or_default();
    let old = annotations.keys().any(|key| key.starts_with(ANNOTATION));
    if !old || pod.str_at("spec.os.name") == "windows" {
        return;
    }
    let general = pod.get(&format!("spec.securityContext.{FIELD}")).cloned();
    for list in CONTAINERS {
        visit(pod, &format!("spec.{list}[]"), &mut |container| {
            let key = format!("{ANNOTATION}{}", text(container, "name"));
            let wanted = profile(text(&annotations, &key)).map(Value::Object);
            let Some(wanted) = wanted.filter(|wanted| general.as_ref() != Some(wanted)) else { return };
            let context = container.entry("securityContext").or_insert_with(|| json!({}));
            context.as_object_mut().map(|context| context.entry(FIELD).or_insert(wanted));
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn annotations_become_fields() {
        let check = |annotation: &str, context: Value, expect: Value| {
            let mut pod = Object::try_from(json!({
                "metadata": {"annotations": {format!("{ANNOTATION}c"): annotation}},
                "spec": {"securityContext": {FIELD: {"type": "RuntimeDefault"}},
                    "containers": [{"name": "c", "securityContext": context}, {"name": "d"}]},
            }))
            .unwrap();
            copy_from_annotations(&mut pod);
            assert_eq!(pod.list_at("spec.containers")[0]["securityContext"], expect, "{annotation}");
            assert_eq!(pod.list_at("spec.containers")[1], json!({"name": "d"}));
        };
        let local = json!({FIELD: {"type": "Localhost", "localhostProfile": "x"}});
        check("localhost/x", json!({}), local.clone());
        check("unconfined", local.clone(), local);
        check("runtime/default", json!({}), json!({}));
        check("localhost/", json!({}), json!({}));
    }
}
