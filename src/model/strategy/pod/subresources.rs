//! Updates through the subresources `ephemeralcontainers` and `resize`, which change only some fields of a pod.

use api::Object;
use serde_json::Value;

/// Copies the fields that a subresource may change. Returns `false` for other subresources.
pub(super) fn copy(subresource: &str, from: &Object, to: &mut Object) -> bool {
    match subresource {
        "ephemeralcontainers" => match from.get("spec.ephemeralContainers") {
            Some(list) => to.set("spec.ephemeralContainers", list.clone()),
            None => drop(to.remove("spec.ephemeralContainers")),
        },
        "resize" => {
            for field in ["containers", "initContainers"] {
                resize(to, from, field);
            }
        }
        _ => return false,
    }
    true
}

/// Copies the containers' resources from `wanted`. If the set of containers differs, copies the whole list,
/// so that validation reports the difference.
fn resize(new: &mut Object, wanted: &Object, field: &str) {
    let path = format!("spec.{field}");
    let sizes = wanted.list_at(&path).to_vec();
    let same = |(a, b): (&Value, &Value)| a["name"] == b["name"];
    let current = new.list_at(&path);
    if current.len() != sizes.len() || !current.iter().zip(&sizes).all(same) {
        return new.set(&path, sizes);
    }
    let containers = new.get_mut(&path).and_then(Value::as_array_mut);
    for (container, size) in containers.into_iter().flatten().filter_map(Value::as_object_mut).zip(sizes) {
        for key in ["resources", "resizePolicy"] {
            match size.get(key) {
                Some(value) => container.insert(key.into(), value.clone()),
                None => container.remove(key),
            };
        }
    }
}
