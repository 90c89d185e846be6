//! Generic ephemeral volumes: creates claims that are owned by a pod and deleted with it.
//!
//! An existing claim of the same name is never used unless the pod owns it.

use k8s_openapi::{
    api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimTemplate},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};

use crate::{
    common::slim_pod::Pod,
    framework::{
        controller::{
            Action, Context, Controller, Key, Plan, Resource, Severity, controller_of, event, json, owned_by,
        },
        store::{Change, Index, Stores},
    },
};

pub(crate) struct Ephemeral;

impl Controller for Ephemeral {
    fn keys(&self, stores: &Stores) -> Vec<Key> {
        stores
            .pods
            .all()
            .iter()
            .filter(|pod| has_ephemeral_volumes(pod))
            .map(|pod| Key::of_meta(&pod.metadata))
            .collect()
    }

    fn wake(&self, stores: &Stores, change: &Change) -> Vec<Key> {
        match change {
            Change::Pod(d) if d.new.as_ref().is_some_and(|pod| has_ephemeral_volumes(pod)) => vec![d.key()],
            // A deleted claim is recreated as long as its pod exists, also if it had another owner.
            Change::PersistentVolumeClaim(d) if d.new.is_none() => {
                let pods = stores.pods.by(Index::Claim, &d.key().to_string());
                pods.iter()
                    .filter(|pod| has_ephemeral_volumes(pod))
                    .map(|pod| Key::of_meta(&pod.metadata))
                    .collect()
            }
            _ => Vec::new(),
        }
    }

    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan {
        let Some(pod) = context.stores.pods.get(key) else { return Plan::none() };
        if pod.metadata.deletion_timestamp.is_some() || crate::common::pods::is_finished(&pod) {
            return Plan::none();
        }
        let one = |(volume, template)| create_claim(context, &pod, volume, template);
        Plan::of(wanted(&pod).flat_map(one).collect())
    }
}

/// Names and claim templates of a pod's ephemeral volumes.
fn wanted(pod: &Pod) -> impl Iterator<Item = (&str, &PersistentVolumeClaimTemplate)> {
    let volumes = pod.spec.iter().flat_map(|s| s.volumes.iter().flatten());
    volumes.filter_map(|volume| {
        let template = volume.ephemeral.as_ref()?.volume_claim_template.as_ref()?;
        Some((volume.name.as_str(), template))
    })
}

fn has_ephemeral_volumes(pod: &Pod) -> bool {
    wanted(pod).next().is_some()
}

fn create_claim(
    context: &Context<'_>,
    pod: &Pod,
    volume: &str,
    template: &PersistentVolumeClaimTemplate,
) -> Vec<Action> {
    let namespace = pod.metadata.namespace.clone().unwrap_or_default();
    let own = pod.metadata.name.as_deref().unwrap_or_default();
    let name = format!("{own}-{volume}");
    if let Some(claim) = context.stores.pvcs.named(&namespace, &name) {
        let owned = controller_of(&claim.metadata).is_some_and(|r| Some(&r.uid) == pod.metadata.uid.as_ref());
        let text = format!(
            "ephemeral volume {volume}: PVC {namespace}/{name} was not created for pod {namespace}/{own} (pod is not owner)"
        );
        return (!owned).then(|| event(pod, Severity::Warning, "FailedBinding", text)).into_iter().collect();
    }
    let meta = template.metadata.as_ref();
    let claim = PersistentVolumeClaim {
        metadata: ObjectMeta {
            name: Some(name.clone()),
            namespace: Some(namespace),
            labels: meta.and_then(|m| m.labels.clone()),
            annotations: meta.and_then(|m| m.annotations.clone()),
            owner_references: Some(vec![owned_by(pod)]),
            ..Default::default()
        },
        spec: Some(template.spec.clone()),
        status: None,
    };
    let report = |why| {
        event(
            pod,
            Severity::Warning,
            "FailedBinding",
            format!("ephemeral volume {volume}: create PVC {name}: {why}"),
        )
    };
    let resource = Resource::of::<PersistentVolumeClaim>();
    let create = Action::Create { resource, object: json(&claim), outcome_events: None, exists_ok: false };
    context.failure.map(report).into_iter().chain([create]).collect()
}
