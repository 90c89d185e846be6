//! ResourceClaims: creates those of a pod's templates, and frees the devices of claims whose pods are done.
//!
//! Invariants:
//! - A generated claim's name follows from its pod's UID, so a pod never gets two, also after a failover.
//! - A reservation ends only when its pod can no longer run. A pod that the cache lacks is read live.

#[cfg(test)]
mod tests;

use std::time::Duration;

use k8s_openapi::{
    api::{
        core::v1::{PodResourceClaim, PodResourceClaimStatus},
        resource::v1::{ResourceClaim, ResourceClaimConsumerReference},
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use meta::rules::{
    device_claims::{FINALIZER, Named, allocation, consumer, consumers, is_protected, is_reserved_for},
    storage::{annotation, digest},
};
use serde_json::{Value, json};

use crate::{
    common::{pods, slim_pod::Pod},
    framework::{
        controller::{
            self, Action, Answer, Context, Controller, Key, Plan, Question, Resource, Severity, Target,
            controller_of, delete, event, owned_by,
        },
        store::{Change, Index, Stores},
    },
};

/// The annotation of a generated claim with the name of its entry in the pod.
const POD_CLAIM_NAME: &str = "resource.kubernetes.io/pod-claim-name";
/// The prefixes that tell the keys of pods from those of claims.
const POD: &str = "pod:";
const CLAIM: &str = "claim:";
/// The length of a generated name before its five last characters.
const MAX_STEM: usize = 58;
/// Retry delay when a consumer is not in the pod cache, and a live read has not shown that it is gone.
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(crate) struct DeviceClaims;

fn key_of(prefix: &str, meta: &ObjectMeta) -> Key {
    let Key { namespace, name } = Key::of_meta(meta);
    Key::new(namespace, format!("{prefix}{name}"))
}

fn has_claims(pod: &Pod) -> bool {
    pod.device_claims().next().is_some()
}

/// Whether a pod will never run, or never again.
fn is_done(pod: &Pod) -> bool {
    pods::is_finished(pod) || pod.metadata.deletion_timestamp.is_some() && pods::node(pod).is_none()
}

impl Controller for DeviceClaims {
    fn keys(&self, stores: &Stores) -> Vec<Key> {
        let (pods, claims) = (stores.pods.all(), stores.resource_claims.all());
        let pods = pods.iter().filter(|pod| has_claims(pod)).map(|pod| key_of(POD, &pod.metadata));
        pods.chain(claims.iter().map(|claim| key_of(CLAIM, &claim.metadata))).collect()
    }

    fn wake(&self, stores: &Stores, change: &Change) -> Vec<Key> {
        match change {
            Change::Pod(d) => {
                let pods = d.old.iter().chain(&d.new).filter(|pod| has_claims(pod));
                let keys = pods.flat_map(|pod| {
                    let names = pod.device_claims().filter_map(|(_, named)| named.name());
                    let claims = names.map(|name| Key::new(d.key().namespace, format!("{CLAIM}{name}")));
                    claims.chain([key_of(POD, &pod.metadata)])
                });
                keys.collect()
            }
            Change::ResourceClaim(d) => {
                let (meta, users) =
                    (&d.latest().metadata, stores.pods.by(Index::DeviceClaim, &d.key().to_string()));
                let owner = controller_of(meta)
                    .map(|owner| Key::new(d.key().namespace, format!("{POD}{}", owner.name)));
                users
                    .iter()
                    .map(|pod| key_of(POD, &pod.metadata))
                    .chain(owner)
                    .chain([key_of(CLAIM, meta)])
                    .collect()
            }
            Change::ResourceClaimTemplate(d) if d.new.is_some() => {
                let waiting = stores.pods.by(Index::ClaimTemplate, &d.key().to_string());
                waiting.iter().map(|pod| key_of(POD, &pod.metadata)).collect()
            }
            _ => Vec::new(),
        }
    }

    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan {
        let (stores, namespace) = (context.stores, &key.namespace);
        if let Some(pod) = key.name.strip_prefix(POD).and_then(|name| stores.pods.named(namespace, name)) {
            let is_active = pods::is_active(&pod);
            return Plan::of(if is_active {
                [generate(context, &pod), reserve(stores, &pod)].concat()
            } else {
                Vec::new()
            });
        }
        let claim =
            key.name.strip_prefix(CLAIM).and_then(|name| stores.resource_claims.named(namespace, name));
        claim.map_or_else(Plan::none, |claim| release(context, &claim))
    }
}

/// Creates the missing claims of a pod's templates. Once all exist, names them in the pod's status.
fn generate(context: &Context<'_>, pod: &Pod) -> Vec<Action> {
    let owned =
        context.stores.resource_claims.by(Index::Owner, pod.metadata.uid.as_deref().unwrap_or_default());
    let known = pod.status.as_ref().and_then(|status| status.resource_claim_statuses.as_deref());
    let (mut found, mut actions) = (Vec::new(), Vec::new());
    for (entry, _) in pod.device_claims().filter(|(_, named)| *named == Named::Pending) {
        let is_for = |meta: &ObjectMeta| {
            meta.namespace == pod.metadata.namespace && annotation(meta, POD_CLAIM_NAME) == Some(&entry.name)
        };
        match owned.iter().map(|claim| &claim.metadata).find(|meta| is_for(meta)) {
            Some(meta) => found.push(PodResourceClaimStatus {
                name: entry.name.clone(),
                resource_claim_name: meta.name.clone(),
            }),
            None => actions.extend(create(context, pod, entry)),
        }
    }
    if actions.is_empty() && !found.is_empty() {
        let all = [known.map_or(&[][..], Vec::as_slice), &found].concat();
        let patch = json!({"metadata": {"uid": pod.metadata.uid}, "status": {"resourceClaimStatuses": all}});
        actions.push(Action::Patch { target: Target::of(pod), subresource: "status", patch });
    }
    actions
}

fn create(context: &Context<'_>, pod: &Pod, entry: &PodResourceClaim) -> Vec<Action> {
    let Key { namespace, name } = Key::of_meta(&pod.metadata);
    let report = |why: &str| {
        event(
            pod,
            Severity::Warning,
            "FailedResourceClaimCreation",
            format!("PodResourceClaim {}: {why}", entry.name),
        )
    };
    let template = entry.resource_claim_template_name.as_deref().unwrap_or_default();
    let Some(found) = context.stores.resource_claim_templates.named(&namespace, template) else {
        return vec![report(&format!("resource claim template {template:?} not found"))];
    };
    let stem: String = format!("{name}-{}", entry.name).chars().take(MAX_STEM - 1).collect();
    let suffix = digest(format!("{}/{}", pod.metadata.uid.as_deref().unwrap_or_default(), entry.name));
    let ObjectMeta { labels, annotations, .. } = found.spec.metadata.clone().unwrap_or_default();
    let mut annotations = annotations.unwrap_or_default();
    annotations.insert(POD_CLAIM_NAME.into(), entry.name.clone());
    let metadata = ObjectMeta {
        name: Some(format!("{}-{}", stem.trim_end_matches('.'), &suffix[..5])),
        namespace: Some(namespace),
        labels,
        annotations: Some(annotations),
        owner_references: Some(vec![owned_by(pod)]),
        ..ObjectMeta::default()
    };
    let object = controller::json(&ResourceClaim { metadata, spec: found.spec.spec.clone(), status: None });
    let create = Action::Create {
        resource: Resource::of::<ResourceClaim>(),
        object,
        outcome_events: None,
        exists_ok: false,
    };
    context.failure.map(report).into_iter().chain([create]).collect()
}

/// Reserves allocated claims for a pod that has bypassed the scheduler.
fn reserve(stores: &Stores, pod: &Pod) -> Vec<Action> {
    let (Key { namespace, name }, uid) =
        (Key::of_meta(&pod.metadata), pod.metadata.uid.as_deref().unwrap_or_default());
    let reservation = |(_, named): (_, Named<'_>)| {
        let claim = stores.resource_claims.named(&namespace, named.name()?)?;
        let is_usable = allocation(&claim).is_some()
            && named.allows(&claim, uid)
            && claim.metadata.deletion_timestamp.is_none();
        let all = [consumers(&claim), &[consumer(&name, uid)]].concat();
        (is_usable && !is_reserved_for(&claim, uid))
            .then(|| patch_status(&claim, &json!({"reservedFor": all})))
    };
    pod.device_claims().filter(|_| pods::node(pod).is_some()).filter_map(reservation).collect()
}

fn patch_status(claim: &ResourceClaim, status: &Value) -> Action {
    let patch = json!({"metadata": {"resourceVersion": claim.metadata.resource_version}, "status": status});
    Action::Patch { target: Target::of(claim), subresource: "status", patch }
}

/// Takes the next step in freeing a claim: its reservations, then its allocation, its finalizer, and a generated claim itself.
fn release(context: &Context<'_>, claim: &ResourceClaim) -> Plan {
    let (key, all) = (Key::of_meta(&claim.metadata), consumers(claim));
    let (mut kept, mut questions) = (Vec::new(), Vec::new());
    for one in all {
        match has_left(context, &key.namespace, one) {
            Ok(true) => {}
            Ok(false) => kept.push(one),
            Err(question) => questions.push(*question),
        }
    }
    if !questions.is_empty() {
        return Plan::ask(questions);
    }
    let (has_shrunk, is_deleted) = (kept.len() < all.len(), claim.metadata.deletion_timestamp.is_some());
    let users = context.stores.pods.by(Index::DeviceClaim, &key.to_string());
    let is_owner = |pod: &Pod| {
        controller_of(&claim.metadata).is_some_and(|owner| Some(&owner.uid) == pod.metadata.uid.as_ref())
    };
    let action = match allocation(claim) {
        // A claim without the finalizer was allocated by someone else.
        Some(_) if kept.is_empty() && is_protected(claim) && (has_shrunk || is_deleted) => {
            Some(patch_status(claim, &json!({"reservedFor": null, "allocation": null})))
        }
        Some(_) => has_shrunk.then(|| patch_status(claim, &json!({"reservedFor": kept}))),
        // The scheduler adds the finalizer just before the allocation, so it stays while a pod waits.
        None if is_protected(claim) && (is_deleted || users.iter().all(|pod| is_done(pod))) => {
            let mut free = claim.clone();
            free.metadata.finalizers.get_or_insert_default().retain(|name| name != FINALIZER);
            Some(controller::update(&free, ""))
        }
        None => (!is_deleted && users.iter().any(|pod| is_owner(pod) && is_done(pod))).then(|| delete(claim)),
    };
    let is_unsure = context.answers.values().any(|answer| !matches!(answer, Answer::Absent));
    Plan { requeue: is_unsure.then_some(RETRY_DELAY), ..Plan::of(action.into_iter().collect()) }
}

/// Whether a consumer is a pod that is done or gone. `Err` is the question that decides it.
fn has_left(
    context: &Context<'_>,
    namespace: &str,
    one: &ResourceClaimConsumerReference,
) -> Result<bool, Box<Question>> {
    if one.resource != "pods" || one.api_group.as_ref().is_some_and(|group| !group.is_empty()) {
        return Ok(false);
    }
    let (key, uid) = (Key::new(namespace, &one.name), Some(&one.uid));
    if let Some(pod) = context.stores.pods.get(&key).filter(|pod| pod.metadata.uid.as_ref() == uid) {
        return Ok(is_done(&pod));
    }
    let question = Question::Get(Target { resource: Resource::of::<Pod>(), key });
    match context.answers.get(&question) {
        None => Err(question.into()),
        Some(Answer::Meta(live)) => Ok(live.uid.as_ref() != uid),
        Some(answer) => Ok(*answer == Answer::Absent),
    }
}
