//! The expected pod count of a budget: the sum of the scales of its pods' controllers.

use std::{collections::BTreeMap, sync::Arc};

use k8s_openapi::{
    api::{
        apps::v1::{Deployment, ReplicaSet, StatefulSet},
        core::v1::ReplicationController,
    },
    apimachinery::pkg::apis::meta::v1::OwnerReference,
};

use crate::{
    common::slim_pod::Pod,
    framework::{
        controller::{Answer, Context, Key, Question, Target, controller_of},
        kinds::{self, Unresolved},
        store::{Delta, Stores, Watched},
    },
};

/// A kind whose scale can be read from the stores.
pub(super) trait HasScale: Watched {
    fn replicas(&self) -> Option<i32>;
}

macro_rules! scaled {
    ($($kind:ty)*) => {
        $(impl HasScale for $kind {
            fn replicas(&self) -> Option<i32> {
                self.spec.as_ref()?.replicas
            }
        })*
    };
}

scaled!(Deployment ReplicaSet ReplicationController StatefulSet);

/// Returns the keys of all PodDisruptionBudgets in the object's namespace if its replica count changed.
pub(super) fn changed<K: HasScale>(stores: &Stores, delta: &Delta<K>) -> Vec<Key> {
    let replicas = |object: &Option<Arc<K>>| object.as_ref().map(|object| object.replicas());
    if replicas(&delta.old) == replicas(&delta.new) {
        return Vec::new();
    }
    stores.pdbs.within(&delta.key().namespace).iter().map(|budget| Key::of_meta(&budget.metadata)).collect()
}

/// The total scale of the controllers of `pods`, and the names of pods without a controller.
pub(super) fn of(context: &Context<'_>, pods: &[Arc<Pod>]) -> Result<(i32, Vec<String>), Unresolved> {
    let (mut scales, mut unmanaged, mut open) = (BTreeMap::new(), Vec::new(), Vec::new());
    for pod in pods {
        let Some(owner) = controller_of(&pod.metadata) else {
            unmanaged.push(pod.metadata.name.clone().unwrap_or_default());
            continue;
        };
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        if scales.contains_key(&owner.uid) {
            continue;
        }
        match controller_scale(context, namespace, owner) {
            Ok(None) => {
                let name = pod.metadata.name.as_deref().unwrap_or_default();
                return Err(Unresolved::Failed(format!("found no controllers for pod {name:?}")));
            }
            Ok(Some((uid, replicas))) => {
                // Count a Deployment's scale only once, even if its pods belong to several ReplicaSets.
                scales.insert(owner.uid.clone(), 0);
                scales.insert(uid, replicas);
            }
            Err(Unresolved::Ask(questions)) => open.extend(questions),
            Err(failed) => return Err(failed),
        }
    }
    if open.is_empty() {
        return Ok((scales.values().fold(0, |sum: i32, n| sum.saturating_add(*n)), unmanaged));
    }
    open.sort_by_key(|question| format!("{question:?}"));
    open.dedup();
    Err(Unresolved::Ask(open))
}

/// The UID and scale of a pod's controller, or of the Deployment that owns that controller. `None` if it was deleted.
fn controller_scale(
    context: &Context<'_>,
    namespace: &str,
    owner: &OwnerReference,
) -> Result<Option<(String, i32)>, Unresolved> {
    let stores = context.stores;
    let group = owner.api_version.split_once('/').map_or("", |(group, _)| group);
    let found = match (group, owner.kind.as_str()) {
        ("apps", "ReplicaSet") => {
            let set = stores.replica_sets.named(namespace, &owner.name).filter(|s| is_kind(&**s, owner));
            let above = set.as_ref().and_then(|set| controller_of(&set.metadata));
            match above.filter(|above| above.kind == "Deployment") {
                Some(above) => scale(stores.deployments.named(namespace, &above.name), above),
                None => scale(set, owner),
            }
        }
        ("apps", "StatefulSet") => scale(stores.stateful_sets.named(namespace, &owner.name), owner),
        ("", "ReplicationController") => {
            scale(stores.replication_controllers.named(namespace, &owner.name), owner)
        }
        _ => return read_scale_subresource(context, namespace, owner),
    };
    Ok(found)
}

fn is_kind<K: HasScale>(object: &K, owner: &OwnerReference) -> bool {
    object.metadata().uid.as_ref() == Some(&owner.uid)
}

fn scale<K: HasScale>(object: Option<Arc<K>>, owner: &OwnerReference) -> Option<(String, i32)> {
    let object = object.filter(|object| is_kind(&**object, owner))?;
    Some((owner.uid.clone(), object.replicas().unwrap_or(1)))
}

fn unscalable(resource: &str) -> Unresolved {
    Unresolved::Failed(format!("{resource} does not implement the scale subresource"))
}

/// Reads the `scale` subresource of a controller of any other kind.
fn read_scale_subresource(
    context: &Context<'_>,
    namespace: &str,
    owner: &OwnerReference,
) -> Result<Option<(String, i32)>, Unresolved> {
    let resource = kinds::resource(context, &owner.api_version, &owner.kind)?;
    let name = resource.group_resource();
    if kinds::lacks_scale(&resource) {
        return Err(unscalable(&name));
    }
    let question = Question::Scale(Target { resource, key: Key::new(namespace, owner.name.clone()) });
    match context.answers.get(&question) {
        None => Err(Unresolved::Ask(vec![question])),
        Some(Answer::Scale { uid, replicas, .. }) => {
            Ok((*uid == owner.uid).then(|| (uid.clone(), *replicas)))
        }
        Some(Answer::Absent) => Err(unscalable(&name)),
        Some(_) => Err(Unresolved::Failed(format!("cannot read the scale of {name} {:?}", owner.name))),
    }
}
