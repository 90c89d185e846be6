//! The fields of the feature gates that are off. They are dropped before validation, unless the stored object already
//! uses the gate.
//!
//! A path is steps joined by dots. A step is a field name, or several joined by `|`. `*` is every item of a list or value
//! of a map, and `field?` is removed if the drop leaves it empty.

use super::rules::is_empty;
use api::{Object, Resource};
use serde_json::{Map, Value};

/// The name of a gate, and the paths of its fields relative to the parent field in [`GATED_FIELDS`].
type Gate = (&'static str, &'static [&'static str]);

/// A path below every container of a pod.
macro_rules! containers {
    ($path:literal) => {
        concat!("containers|initContainers|ephemeralContainers.*.", $path)
    };
}

/// `workloadRef` is not listed, because the scheduler serves the gangs of that field.
const POD_SPEC: &[Gate] = &[
    ("ContainerStopSignals", &[containers!("lifecycle?.stopSignal")]),
    ("GenericWorkload", &["schedulingGroup"]),
    ("EvictionRequestAPI", &["evictionResponders"]),
    ("EmptyDirVolumeMode", &["volumes.*.emptyDir.mode"]),
    ("VolumeBindMountOptions", &[containers!("volumeMounts.*.bindMountOptions")]),
    ("GRPCContainerProbeTLS", &[containers!("livenessProbe|readinessProbe|startupProbe.grpc.mode")]),
    (
        "H2CContainerProbe",
        &[
            containers!("livenessProbe|readinessProbe|startupProbe.httpGet.protocol"),
            containers!("lifecycle.postStart|preStop.httpGet.protocol"),
        ],
    ),
    (
        "AtomicWriteVolumeUserFields",
        &[
            "volumes.*.configMap|downwardAPI|projected|secret.defaultUser",
            "volumes.*.configMap|downwardAPI|secret.items.*.user",
            "volumes.*.projected.sources.*.configMap|downwardAPI|secret.items.*.user",
            "volumes.*.projected.sources.*.clusterTrustBundle|podCertificate|serviceAccountToken.user",
        ],
    ),
];

const POD_STATUS: &[Gate] = &[
    ("InPlacePodLevelResourcesVerticalScaling", &["resources|allocatedResources"]),
    ("DRAExtendedResource", &["extendedResourceClaimStatus"]),
    ("DRANodeAllocatableResources", &["nodeAllocatableResourceClaimStatuses"]),
    ("CSIVolumeHealth", &["volumeHealth"]),
];

const NODE: &[Gate] = &[
    ("DynamicKubeletConfig", &["spec.configSource"]),
    ("DynamicKubeletConfig", &["status.config"]),
    ("InPlacePodVerticalScalingSchedulerPreemption", &["spec.podPreemptionPolicy"]),
];

const JOB_SPEC: &[Gate] = &[("WorkloadWithJob", &["scheduling"])];

const CLAIM_SPEC: &[Gate] = &[
    (
        "DRAConsumableCapacity",
        &[
            "requests.*.exactly.capacity",
            "requests.*.firstAvailable.*.capacity",
            "constraints.*.distinctAttribute",
        ],
    ),
    (
        "DRADerivedAttributes",
        &["requests.*.exactly.derivedAttributes", "requests.*.firstAvailable.*.derivedAttributes"],
    ),
];

const CLAIM_STATUS: &[Gate] = &[
    (
        "DRAConsumableCapacity",
        &["allocation.devices.results.*.shareID|consumedCapacity", "devices.*.shareID"],
    ),
    (
        "DRADeviceBindingConditions",
        &[
            "allocation.allocationTimestamp",
            "allocation.devices.results.*.bindingConditions|bindingFailureConditions",
        ],
    ),
    ("DRAOptionalNodeOperations", &["allocation.devices.results.*.skipNodeOperations"]),
];

const SLICE: &[Gate] = &[
    ("DRAPartitionableDevicesType", &["partitionTypeAttribute"]),
    ("DRADeviceCompatibilityGroups", &["devices.*.consumesCounters.*.compatibilityGroups"]),
    ("DRADeviceBindingConditions", &["devices.*.bindingConditions|bindingFailureConditions|bindsToNode"]),
    ("DRAConsumableCapacity", &["devices.*.allowMultipleAllocations", "devices.*.capacity.*.requestPolicy"]),
    ("DRAListTypeAttributes", &["devices.*.attributes.*.bools|ints|strings|versions"]),
    ("DRANodeAllocatableResources", &["devices.*.nodeAllocatableResources"]),
    ("DRAOptionalNodeOperations", &["skipNodeOperations"]),
];

/// API group, kind, a parent field, and the gates with fields below it.
const GATED_FIELDS: &[(&str, &str, &str, &[Gate])] = &[
    ("", "Pod", "spec", POD_SPEC),
    ("", "Pod", "status", POD_STATUS),
    ("", "PodTemplate", "template.spec", POD_SPEC),
    ("", "ReplicationController", "spec.template.spec", POD_SPEC),
    ("", "Node", "", NODE),
    ("", "PersistentVolumeClaim", "status", &[("CSIVolumeHealth", &["healthStatus"])]),
    ("apps", "DaemonSet", "spec.template.spec", POD_SPEC),
    ("apps", "Deployment", "spec.template.spec", POD_SPEC),
    ("apps", "ReplicaSet", "spec.template.spec", POD_SPEC),
    ("apps", "StatefulSet", "spec.template.spec", POD_SPEC),
    ("batch", "CronJob", "spec.jobTemplate.spec", JOB_SPEC),
    ("batch", "CronJob", "spec.jobTemplate.spec.template.spec", POD_SPEC),
    ("batch", "Job", "spec", JOB_SPEC),
    ("batch", "Job", "spec.template.spec", POD_SPEC),
    (
        "apiextensions.k8s.io",
        "CustomResourceDefinition",
        "status",
        &[("CRDObservedGenerationTracking", &["observedGeneration", "conditions.*.observedGeneration"])],
    ),
    (
        "coordination.k8s.io",
        "Lease",
        "spec",
        &[("CoordinatedLeaderElection", &["strategy"]), ("CoordinatedLeaderElection", &["preferredHolder"])],
    ),
    ("resource.k8s.io", "DeviceClass", "spec", &[("DRAExtendedResource", &["extendedResourceName"])]),
    ("resource.k8s.io", "ResourceClaim", "spec.devices", CLAIM_SPEC),
    ("resource.k8s.io", "ResourceClaim", "status", CLAIM_STATUS),
    ("resource.k8s.io", "ResourceClaimTemplate", "spec.spec.devices", CLAIM_SPEC),
    ("resource.k8s.io", "ResourceSlice", "spec", SLICE),
    ("storage.k8s.io", "CSIDriver", "spec", &[("VolumeLimitScaling", &["preventPodSchedulingIfMissing"])]),
    ("storage.k8s.io", "CSINode", "status", &[("CSIVolumeHealth", &["storageHealth"])]),
];

/// The gates that a write newly uses, each with its parent field. `old` is set on update.
fn newly_used(resource: &Resource, new: &Object, old: Option<&Object>) -> Vec<(&'static str, &'static Gate)> {
    let uses = |object: &Object, parent: &str, (_, paths): &Gate| {
        let map = if parent.is_empty() { Some(&object.0) } else { object.map_at(parent) };
        map.is_some_and(|map| paths.iter().any(|path| has(map, path)))
    };
    let rows = GATED_FIELDS.iter().filter(|row| row.1 == resource.kind && row.0 == resource.group);
    let gates = rows.flat_map(|(_, _, parent, gates)| gates.iter().map(|gate| (*parent, gate)));
    gates
        .filter(|(parent, gate)| uses(new, parent, gate) && !old.is_some_and(|old| uses(old, parent, gate)))
        .collect()
}

/// Drops the fields of disabled gates. `old` is set on update.
pub(super) fn drop_disabled(resource: &Resource, new: &mut Object, old: Option<&Object>) {
    for (parent, (_, paths)) in newly_used(resource, new, old) {
        let map = match parent {
            "" => Some(&mut new.0),
            parent => new.get_mut(parent).and_then(Value::as_object_mut),
        };
        map.into_iter().for_each(|map| paths.iter().for_each(|path| remove(map, path)));
    }
}

/// A warning for each field that will be dropped from a write because of its gate. `old` is set on update.
pub fn dropped_field_warnings(resource: &Resource, new: &Object, old: Option<&Object>) -> Vec<String> {
    let mut warnings = Vec::new();
    for (parent, (name, paths)) in newly_used(resource, new, old) {
        let map = if parent.is_empty() { Some(&new.0) } else { new.map_at(parent) };
        for path in paths.iter().flat_map(|path| alternatives(path)) {
            if map.is_some_and(|map| has(map, &path)) {
                let shown =
                    format!("{parent}.{path}").trim_start_matches('.').replace(".*", "[*]").replace('?', "");
                warnings.push(format!("{shown} is dropped: Trireme does not support the feature {name}"));
            }
        }
    }
    warnings
}

/// The paths without `|` that a path stands for.
fn alternatives(path: &str) -> Vec<String> {
    let Some((step, rest)) = path.split_once('.') else {
        return path.split('|').map(str::to_owned).collect();
    };
    let rests = alternatives(rest);
    step.split('|').flat_map(|field| rests.iter().map(move |rest| format!("{field}.{rest}"))).collect()
}

fn has(map: &Map<String, Value>, path: &str) -> bool {
    let Some((step, rest)) = path.split_once('.') else {
        return path.split('|').any(|field| map.contains_key(field));
    };
    let within = |value: &Value, path: &str| value.as_object().is_some_and(|map| has(map, path));
    let mut values = step.split('|').filter_map(|field| map.get(field.trim_end_matches('?')));
    values.any(|value| match (value, rest.strip_prefix("*.")) {
        (Value::Array(items), Some(rest)) => items.iter().any(|item| within(item, rest)),
        (Value::Object(all), Some(rest)) => all.values().any(|value| within(value, rest)),
        (value, _) => within(value, rest),
    })
}

fn remove(map: &mut Map<String, Value>, path: &str) {
    let Some((steps, rest)) = path.split_once('.') else {
        return path.split('|').for_each(|field| drop(map.remove(field)));
    };
    let within =
        |value: &mut Value, path: &str| value.as_object_mut().into_iter().for_each(|map| remove(map, path));
    for step in steps.split('|') {
        let field = step.trim_end_matches('?');
        match (map.get_mut(field), rest.strip_prefix("*.")) {
            (Some(Value::Array(items)), Some(rest)) => items.iter_mut().for_each(|item| within(item, rest)),
            (Some(Value::Object(all)), Some(rest)) => all.values_mut().for_each(|value| within(value, rest)),
            (Some(value), _) if !is_empty(value) => {
                within(value, rest);
                if field != step && is_empty(value) {
                    map.remove(field);
                }
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::{Catalog, schema::types::Shape};
    use serde_json::json;

    #[test]
    fn every_path_is_a_field() {
        let catalog = Catalog::builtin();
        for (group, kind, parent, gates) in GATED_FIELDS {
            let resource = catalog.iter().find(|r| r.group == *group && r.kind == *kind).unwrap();
            for path in gates.iter().flat_map(|(_, paths)| *paths).flat_map(|path| alternatives(path)) {
                let mut owner = resource.schema.as_ref().unwrap().definition();
                for step in parent.split('.').chain(path.split('.')).filter(|step| !matches!(*step, "" | "*"))
                {
                    let field = owner.and_then(|owner| owner.field(step.trim_end_matches('?')));
                    owner = match &field.unwrap_or_else(|| panic!("{kind} {parent} {path}")).shape {
                        Shape::List(inner) | Shape::Map(inner) => inner.target(),
                        shape => shape.target(),
                    };
                }
            }
        }
    }

    #[test]
    fn fields_are_dropped_unless_the_stored_object_uses_their_gate() {
        let catalog = Catalog::builtin();
        let pod = |lifecycles: &[Value]| {
            let containers: Vec<_> =
                lifecycles.iter().map(|lifecycle| json!({"lifecycle": lifecycle})).collect();
            Object::try_from(json!({"spec": {"containers": containers}})).unwrap()
        };
        let (signal, hook) = (json!({"stopSignal": "SIGHUP"}), json!({"preStop": {}}));
        let sent = pod(&[signal.clone(), json!({"stopSignal": "SIGHUP", "preStop": {}}), json!({})]);
        let dropped = json!({"spec": {"containers": [{}, {"lifecycle": hook}, {"lifecycle": {}}]}});
        let dropped = Object::try_from(dropped).unwrap();
        for (old, expect) in [(None, &dropped), (Some(pod(&[hook])), &dropped), (Some(pod(&[signal])), &sent)]
        {
            let (mut new, pods) = (sent.clone(), catalog.preferred("", "pods").unwrap());
            let text = "spec.containers[*].lifecycle.stopSignal is dropped: Trireme does not support the feature \
                        ContainerStopSignals";
            assert_eq!(
                dropped_field_warnings(pods, &new, old.as_ref()),
                Vec::from_iter((*expect != sent).then_some(text))
            );
            drop_disabled(pods, &mut new, old.as_ref());
            assert_eq!(new, *expect, "{old:?}");
        }
    }
}
