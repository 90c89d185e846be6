//! Updates through the subresources `approval`, `ephemeralcontainers` and `resize`, which change only some fields.

use super::managers;
use api::{Object, catalog::Resource, meta::status::Status};
use serde_json::Value;

/// Restricts an update through a subresource to the fields that the subresource may change.
pub(crate) fn narrow(subresource: &str, r: &Resource, new: &mut Object, current: &Object) -> api::Result<()> {
    let mut wanted = std::mem::take(new);
    *new = current.clone();
    managers::carry(&mut wanted, new);
    match subresource {
        "approval" => {
            let conditions = wanted.list_at("status.conditions").to_vec();
            new.set("status.conditions", conditions);
        }
        "ephemeralcontainers" => match wanted.get("spec.ephemeralContainers") {
            Some(list) => new.set("spec.ephemeralContainers", list.clone()),
            None => drop(new.remove("spec.ephemeralContainers")),
        },
        "resize" => {
            for field in ["containers", "initContainers"] {
                resize(new, &wanted, field);
            }
        }
        _ => return Err(Status::method_not_supported(&r.group_resource(), "update")),
    }
    Ok(())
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
