//! Performs the steps of the volumes' state machine that take one request, and tells the claims' owners in events.

use std::time::Duration;

use client::EventType;
use host_base::{Error, Result};
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use kube::{
    Api, ResourceExt,
    api::{DeleteParams, PostParams, Preconditions},
};
use meta::rules::local_volume::{CHECKED, Location};
use serde_json::json;
use volume_model::{Part, Phase, Record, Step};

use super::{
    context::{Context, update},
    kept, kubelet, notes,
    survey::Survey,
};

/// The timeout of a step. The other volumes wait for it.
const TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Executor<'a> {
    pub(super) context: &'a Context,
    /// The survey that the steps were planned for.
    pub(super) survey: &'a Survey,
    /// How long a node keeps a discarded folder.
    pub(super) keep: Duration,
}

impl Executor<'_> {
    pub(super) async fn perform(&self, step: &Step) -> Result<()> {
        let client = self.context.kube();
        let request = async {
            match step {
                Step::Write(name, record) => self.write(name, record).await,
                Step::Relabel(at, change) => kubelet::relabel(&client, at, change).await,
                Step::Stop { pod, is_forced } => self.stop(pod, *is_forced).await,
                Step::TakeBack(at) => kubelet::take_back(&client, at).await.map(drop),
                Step::Discard(at) => kubelet::delete(&client, at, self.keep).await,
                Step::Keep { at, of } => self.keep(at, of.as_deref()).await,
                Step::Forget(name) => self.forget(name).await,
                Step::Confirm(name) => self.confirm(name).await,
                // The driver remembers these from one pass to the next.
                Step::Copy(_) | Step::Report(..) => Ok(()),
            }
        };
        tokio::time::timeout(TIMEOUT, Box::pin(request)).await.map_err(Error::api("complete a request"))?
    }

    fn volumes(&self) -> Api<PersistentVolume> {
        Api::all(self.context.kube())
    }

    async fn write(&self, name: &str, new: &Record) -> Result<()> {
        let object = &self.survey.objects[name];
        update(&self.volumes(), object, notes::patch(object, new)).await?;
        let old = &self.survey.world.volumes[name].record;
        let tell = |volume: &str, kind: EventType, reason: &str, text: String| {
            tracing::info!(volume, reason, text, "a local volume has changed");
            self.context.event(volume, kind, reason, text);
        };
        if old.transition.is_none()
            && let Some(begun) = &new.transition
        {
            for part in &begun.parts {
                let Part { volume, from, to, source, .. } = part;
                if begun.is_for_drain {
                    let text =
                        format!("the pods cannot run on node {}: moving to node {}", from.host, to.host);
                    tell(volume, EventType::Normal, "VolumeMoving", text);
                } else {
                    let text = format!(
                        "the data on node {} are lost: restoring {source} on node {}",
                        from.host, to.host
                    );
                    tell(volume, EventType::Warning, "VolumeFailover", text);
                }
            }
        }
        if new.failure != old.failure
            && let Some(failure) = &new.failure
        {
            tell(name, EventType::Warning, "CopyFailed", failure.why.clone());
        }
        if new.phase == Phase::Open && matches!(old.phase, Phase::Switching(_)) {
            tell(
                name,
                EventType::Normal,
                "VolumeSwitched",
                format!("the volume's data are now in {}", new.at),
            );
        }
        Ok(())
    }

    async fn confirm(&self, name: &str) -> Result<()> {
        let patch = notes::annotations(&json!({CHECKED: self.survey.world.history_start.to_string()}));
        update(&self.volumes(), &self.survey.objects[name], patch).await
    }

    async fn stop(&self, uid: &str, is_forced: bool) -> Result<()> {
        let Some(pod) = self.survey.pods.iter().find(|pod| pod.metadata.uid.as_deref() == Some(uid)) else {
            return Ok(());
        };
        let options = DeleteParams {
            grace_period_seconds: is_forced.then_some(0),
            preconditions: Some(Preconditions { uid: pod.uid(), resource_version: None }),
            ..DeleteParams::default()
        };
        let pods = Api::<Pod>::namespaced(self.context.kube(), &pod.namespace().unwrap_or_default());
        match pods.delete(&pod.name_any(), &options).await {
            Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(()),
            deleted => deleted.map(drop).map_err(Error::api(format!("delete pod {}", pod.name_any()))),
        }
    }

    async fn keep(&self, at: &Location, of: Option<&str>) -> Result<()> {
        let folder = self.survey.world.folder(at);
        if folder.is_some() && !kubelet::exists(&self.context.kube(), at).await? {
            return Err(Error::Refused(format!("the folder {at} was deleted since it was listed")));
        }
        let kept =
            kept::volume(at, &folder.cloned().unwrap_or_default(), of.map(|name| &self.survey.objects[name]));
        let kept: PersistentVolume = serde_json::from_value(kept).map_err(Error::api("describe a volume"))?;
        self.volumes()
            .create(&PostParams::default(), &kept)
            .await
            .map_err(Error::api(format!("create a volume for {at}")))?;
        if let Some(volume) = of {
            let text = format!("the former data stay on node {} as the volume {}", at.host, kept.name_any());
            self.context.event(volume, EventType::Normal, "FormerVolumeKept", text);
        }
        Ok(())
    }

    /// The precondition makes sure that the volume's policy is still Retain.
    async fn forget(&self, name: &str) -> Result<()> {
        let object = &self.survey.objects[name];
        let unchanged = Preconditions { uid: object.uid(), resource_version: object.resource_version() };
        let deleted = self.volumes().delete(name, &DeleteParams::default().preconditions(unchanged)).await;
        deleted.map(drop).map_err(Error::api(format!("delete volume {name}")))
    }
}
