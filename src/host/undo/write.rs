//! Performs the steps of a plan through the API.
//!
//! Invariants:
//! - Each step reads its object again, so a plan that is stale or half done does no harm.
//! - A claim's deletion is completed only after its volume was seen to be retained.

use std::{collections::BTreeMap, time::Duration};

use host_base::{
    StepProgress,
    waiting::{INTERVAL, retry},
};
use kube::{
    api::{Patch, PatchParams, PostParams},
    core::Request,
};
use meta::{phrase::Phrase, restore::KEEP_STATUS};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};
use volume_manager::kubelet::take_back;

use super::{
    cluster::{BuiltRequest, Cluster, KUBELET_TIMEOUT, Outcome, core, error_message},
    kinds::{self, FIELD_MANAGER},
    live_state::has_finished,
    object::{CLAIM, Id, VOLUME, is_terminating, items, owners, set, text, uid},
    state::{Action, Step},
    volumes::{self, VOLUME_NAME},
};

/// The total time that all steps may wait for deletions in progress.
const DELETION_TIMEOUT: Duration = Duration::from_secs(120);
/// The total time that the restored claims may take to be bound.
const BINDING_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of attempts for a write that conflicts with a controller.
const CONFLICT_ATTEMPTS: usize = 5;
/// The time for a ResourceQuota to notice that an object was deleted.
const QUOTA_DELAY: Duration = Duration::from_secs(1);
/// The finalizer that keeps a claim while pods use it.
const IN_USE_FINALIZER: &str = "kubernetes.io/pvc-protection";

/// Performs the steps, and returns a remark or an error for each. Owner references are set after all objects
/// exist, so that the garbage collector never sees a dangling one.
pub async fn perform(
    cluster: &Cluster,
    steps: &[&Step],
    progress: &mut StepProgress,
) -> Vec<Outcome<String>> {
    let mut writer =
        Writer { cluster, deadline: Instant::now() + DELETION_TIMEOUT, progress, unprotected: Vec::new() };
    let (mut outcomes, mut has_namespace) = (Vec::new(), true);
    for step in steps {
        let outcome = match step.action {
            _ if !has_namespace => Err("its namespace is not back".into()),
            Action::Protect => writer.protect(step.past.head()).await,
            _ if !writer.unprotected.is_empty() && kinds::may_remove_pods(&step.id) => {
                Err("not written: it may remove a pod that keeps a volume from being deleted".into())
            }
            _ => writer.restore(step).await,
        };
        has_namespace &=
            outcome.is_ok() || (step.id.builtin(), step.action) != ("Namespace", Action::Restore);
        outcomes.push(outcome);
    }
    writer.deadline = Instant::now() + BINDING_TIMEOUT;
    for (step, outcome) in steps.iter().zip(&mut outcomes).filter(|(step, _)| step.action != Action::Protect)
    {
        if let Ok(remark) = outcome.clone() {
            *outcome = writer.finish(step).await.map(|more| {
                let remarks = [remark, more, step.remark.clone()];
                remarks.into_iter().filter(|text| !text.is_empty()).collect::<Vec<_>>().join("; ")
            });
        }
    }
    outcomes
}

struct Writer<'a> {
    cluster: &'a Cluster,
    /// The end of all waiting.
    deadline: Instant,
    progress: &'a mut StepProgress,
    /// The volumes that could not be set to `Retain`. Their data may be deleted by now.
    unprotected: Vec<Id>,
}

/// The object of a step.
fn whole(step: &Step) -> Outcome<Value> {
    Some(step.past.value()).filter(Value::is_object).ok_or_else(|| "its temporary file cannot be read".into())
}

fn post_params() -> PostParams {
    PostParams { field_manager: Some(FIELD_MANAGER.into()), ..PostParams::default() }
}

/// The request that creates an object again.
fn creation(collection: &Request, past: &Value) -> BuiltRequest {
    let mut request = collection.create(&post_params(), kinds::recreated(past).to_string().into())?;
    if kinds::keeps_status(&Id::of(past)) {
        let uri = http::Uri::try_from(format!("{}&{KEEP_STATUS}=true", request.uri()));
        *request.uri_mut() = uri.map_err(|error| kube::core::request::Error::BuildRequest(error.into()))?;
    }
    Ok(request)
}

/// Whether an object is invalid only for its status, as after a change of its schema.
fn is_about_status(refusal: &kube::core::Status) -> bool {
    let causes = refusal.details.as_ref().map_or(&[][..], |details| &details.causes);
    !causes.is_empty() && causes.iter().all(|cause| cause.field.split(['.', '[']).next() == Some("status"))
}

impl Writer<'_> {
    /// The live object with the kind and name of `object`.
    async fn live(&self, object: &Value) -> Outcome<Option<Value>> {
        self.cluster.get(object, text(object, "/metadata/name")).await
    }

    async fn patch(&self, object: &Value, patch: &Patch<Value>) -> Outcome<()> {
        let params = PatchParams { field_manager: Some(FIELD_MANAGER.into()), ..PatchParams::default() };
        let request = self.cluster.collection(object)?.patch(text(object, "/metadata/name"), &params, patch);
        self.cluster.call(request).await.map(drop).map_err(error_message)
    }

    async fn protect(&mut self, storage: &Value) -> Outcome<String> {
        let patched = self.patch(storage, &Patch::Merge(volumes::retain_patch(storage))).await;
        patched.inspect_err(|_| self.unprotected.push(Id::of(storage)))?;
        Ok("its policy is now Retain".into())
    }

    async fn restore(&mut self, step: &Step) -> Outcome<String> {
        let past = &whole(step)?;
        let Some(volume) = &step.volume else { return self.write(past, step.doomed.as_deref()).await };
        if self.unprotected.contains(&Id::of(volume)) {
            return Err(format!(
                "{} could not be retained: run undo again for its present state",
                Id::of(volume)
            ));
        }
        let remark = self.release(past).await?;
        self.reserve(volume, past).await?;
        if let Some(at) = volumes::location(volume) {
            // The volume manager does this too, but only after the claim exists, and the data may expire until then.
            let _ = timeout(KUBELET_TIMEOUT, take_back(&self.cluster.client, &at)).await;
        }
        self.write(past, step.doomed.as_deref()).await.map(|_| remark)
    }

    /// Completes the deletion of a claim that pods still use. They keep their mounts, and find the new claim when
    /// they start again. Waiting for them instead would let a StatefulSet create an empty claim first.
    async fn release(&self, claim: &Value) -> Outcome<String> {
        let Some(live) = self.live(claim).await?.filter(is_terminating) else { return Ok(String::new()) };
        let name = text(&live, VOLUME_NAME);
        let volume = if name.is_empty() { None } else { self.cluster.get(&core(VOLUME), name).await? };
        if volume.is_some_and(|volume| !volumes::is_retained(&volume)) {
            return Err(format!("its volume {name} is not retained: keep its pods, and run undo again"));
        }
        let params = PostParams { dry_run: true, ..post_params() };
        let trial =
            self.cluster.collection(claim)?.create(&params, kinds::recreated(claim).to_string().into());
        match self.cluster.call(trial).await {
            Err(kube::Error::Api(status))
                if status.code == 409 || Phrase::QuotaExceeded.is_in(&status.message) => {}
            Err(error) => return Err(format!("it could not be created again: {}", error_message(error))),
            Ok(_) => {}
        }
        let metadata = json!({"uid": uid(&live), "$deleteFromPrimitiveList/finalizers": [IN_USE_FINALIZER]});
        if let Err(why) = self.patch(claim, &Patch::Strategic(json!({"metadata": metadata}))).await
            && self.live(claim).await?.is_some_and(|now| uid(&now) == uid(&live))
        {
            return Err(why);
        }
        let has_moved = !name.is_empty() && name != text(claim, VOLUME_NAME);
        Ok(if has_moved {
            format!("restart its pods, which still use the volume {name}")
        } else {
            String::new()
        })
    }

    /// Reserves `volume` for the next claim with the name of `claim`, unless it is bound to the live one.
    async fn reserve(&mut self, volume: &Value, claim: &Value) -> Outcome<()> {
        let (now, live) = (self.live_after_deletion(claim).await?, self.live(volume).await?);
        if let Some(holder) = live.as_ref().and_then(|live| volumes::other_holder(live, claim)) {
            return Err(format!("{} went to the claim {holder}", Id::of(volume)));
        }
        if live.as_ref().zip(now).is_some_and(|(live, now)| volumes::is_bound_to(live, &now)) {
            return Ok(());
        }
        let mut wanted = volume.clone();
        wanted["spec"] = live.as_ref().unwrap_or(volume)["spec"].clone();
        let written = self.write(&volumes::reserved(&wanted, claim), None).await;
        written.map(drop).map_err(|why| format!("{}: {why}", Id::of(volume)))
    }

    /// Creates or replaces an object, depending on whether it exists now: a controller may have recreated it. If it
    /// has the UID `doomed`, it loses its owners, so that the garbage collector leaves it.
    async fn write(&mut self, wanted: &Value, doomed: Option<&str>) -> Outcome<String> {
        let (id, collection) = (Id::of(wanted), self.cluster.collection(wanted)?);
        let (mut past, mut refusal) = (wanted.clone(), String::new());
        for _ in 0..CONFLICT_ATTEMPTS {
            let request = match self.live_after_deletion(wanted).await? {
                None => creation(&collection, &past),
                Some(mut live) => {
                    if doomed == Some(uid(&live)) {
                        set(&mut live, "/metadata/ownerReferences", None);
                    }
                    collection.replace(
                        &id.name,
                        &post_params(),
                        kinds::reverted(&past, &live).to_string().into(),
                    )
                }
            };
            match self.cluster.call(request).await {
                Ok(_) if past == *wanted => return Ok(String::new()),
                Ok(_) if id.is_custom() => return Ok(format!("without its status: {refusal}")),
                Ok(_) => return Ok("with a new address or node port: another Service has taken it".into()),
                // Finished work would run again without its status.
                Err(kube::Error::Api(status))
                    if id.is_custom() && is_about_status(&status) && !has_finished(&past) =>
                {
                    refusal = status.message.clone();
                    set(&mut past, "/status", None);
                }
                Err(kube::Error::Api(status)) if status.code == 409 => refusal = status.message.clone(),
                Err(error) => {
                    refusal = error_message(error);
                    match kinds::without_allocated(&past, &refusal) {
                        Some(without_allocated) => past = without_allocated,
                        None if doomed.is_some() && Phrase::QuotaExceeded.is_in(&refusal) => {
                            sleep(QUOTA_DELAY).await
                        }
                        None => break,
                    }
                }
            }
        }
        Err(kinds::replacement_advice(&id, &refusal)
            .map_or(refusal.clone(), |how| format!("{refusal}. {how}")))
    }

    /// The live object, after waiting for a deletion in progress to finish.
    async fn live_after_deletion(&mut self, object: &Value) -> Outcome<Option<Value>> {
        let limit = self.deadline.duration_since(Instant::now());
        let Self { cluster, progress, .. } = self;
        let look = async || match cluster.get(object, text(object, "/metadata/name")).await {
            Ok(Some(live)) if is_terminating(&live) => {
                progress.waiting(&format!("{} is still being deleted", Id::of(object)));
                Err(still_deleted(&live))
            }
            live => Ok(live),
        };
        retry(limit, INTERVAL, look).await?
    }

    /// The part of a step that waits for all other objects.
    async fn finish(&mut self, step: &Step) -> Outcome<String> {
        let past = &whole(step)?;
        let remark = self.restore_metadata(past).await?;
        if step.volume.is_some() {
            self.await_binding(past).await?;
        }
        Ok(remark)
    }

    async fn await_binding(&mut self, claim: &Value) -> Outcome<()> {
        let wanted = text(claim, VOLUME_NAME);
        let limit = self.deadline.duration_since(Instant::now());
        let Self { cluster, progress, .. } = self;
        let look = async || match cluster
            .get(claim, text(claim, "/metadata/name"))
            .await
            .map(Option::unwrap_or_default)
        {
            Ok(live) if text(&live, "/status/phase") != "Bound" => {
                progress.waiting(&format!("{} is not bound yet", Id::of(claim)));
                Err(format!(
                    "it is not bound to its retained volume {wanted} yet: kubectl --namespace {} describe {} says why",
                    cluster.namespace,
                    Id::of(claim)
                ))
            }
            live => Ok(live),
        };
        match text(&retry(limit, INTERVAL, look).await??, VOLUME_NAME) {
            name if name == wanted => Ok(()),
            name => Err(format!("a controller has created it with the volume {name}. {wanted} is retained")),
        }
    }

    /// Restores an object's owner references, with the owners' current UIDs, and its managed fields, so that
    /// the next server-side apply has no conflict.
    async fn restore_metadata(&self, past: &Value) -> Outcome<String> {
        let (mut references, mut remark) = (Vec::new(), String::new());
        for mut reference in owners(past).iter().cloned() {
            let id = Id::of_owner(&reference);
            let is_served = self.cluster.resource(&reference).is_some();
            let owner = if is_served { self.cluster.get(&reference, &id.name).await? } else { None };
            match owner.filter(|owner| !is_terminating(owner)) {
                Some(owner) => {
                    reference["uid"] = owner["metadata"]["uid"].clone();
                    references.push(reference);
                }
                None => remark = format!("without its owner {id}, which does not exist"),
            }
        }
        let managers = items(past, "/metadata/managedFields");
        let lists = [("ownerReferences", &references[..]), ("managedFields", managers)];
        let metadata: BTreeMap<_, _> = lists.into_iter().filter(|(_, list)| !list.is_empty()).collect();
        let patched = self.patch(past, &Patch::Merge(json!({"metadata": metadata}))).await;
        patched.map(|()| remark).map_err(|why| format!("restored, but without its owners: {why}"))
    }
}

/// The message for a deletion that does not end. It does not advise removing a finalizer, which may guard data.
fn still_deleted(live: &Value) -> String {
    let finalizers: Vec<&str> =
        items(live, "/metadata/finalizers").iter().filter_map(Value::as_str).collect();
    let cause = match Id::of(live).builtin() {
        "Namespace" => "kubectl describe namespace says what is left in it".into(),
        CLAIM | VOLUME if finalizers.iter().all(|name| name.starts_with("kubernetes.io/")) => {
            "it is in use".into()
        }
        _ if finalizers.is_empty() => "its node has not confirmed that".into(),
        _ => format!("it waits for the controllers of {}", finalizers.join(", ")),
    };
    format!("it is still being deleted: {cause}. Run undo again when the deletion has ended")
}
