//! Makes Traefik redirect plain HTTP to HTTPS for the hosts that Ingresses have certificates for. Traefik has no such
//! setting for single hosts, so the masters keep files of routers in ConfigMaps that its pods mount.

mod routers;

use std::{pin::pin, time::Duration};

use futures::{StreamExt, TryStreamExt, stream};
use host_base::{Error, Result};
use k8s_openapi::api::{
    core::v1::{ConfigMap, Pod},
    networking::v1::Ingress,
};
use kube::{
    Api, Client, ResourceExt,
    api::{ListParams, Patch, PatchParams},
    runtime::{
        reflector,
        watcher::{self, Event, watch_object, watcher},
    },
};
use serde_json::json;
use tokio::sync::watch;

/// The ConfigMaps in kube-system, which are among the add-on's objects. Each holds one file with its own name.
const CONFIG_MAPS: [&str; routers::FILES] =
    ["traefik-redirects", "traefik-redirects-2", "traefik-redirects-3", "traefik-redirects-4"];
/// The pause after a write. It bounds the writes of masters whose views differ for a moment.
const PAUSE: Duration = Duration::from_secs(1);

enum Change {
    /// Whether the store has all Ingresses.
    Ingresses(bool),
    /// An index into [`CONFIG_MAPS`], and that ConfigMap's file if the ConfigMap exists.
    Map(usize, Option<String>),
}

/// Starts `work` when the cluster has Traefik, and ends it when that is removed.
pub(super) async fn with_traefik(
    has_traefik: &watch::Sender<bool>,
    work: impl Future<Output = Result<()>>,
) -> Result<()> {
    let mut has_traefik = has_traefik.subscribe();
    _ = has_traefik.wait_for(|has| *has).await;
    tokio::select! {
        done = work => done,
        () = async { _ = has_traefik.wait_for(|has| !has).await } => Ok(()),
    }
}

/// Keeps the ConfigMaps current until the API fails.
pub(super) async fn follow(client: &Client) -> Result<()> {
    let maps = Api::<ConfigMap>::namespaced(client.clone(), "kube-system");
    let (ingresses, writer) = reflector::store();
    let of_ingresses =
        reflector(writer, watcher(Api::<Ingress>::all(client.clone()), watcher::Config::default()))
            .map_ok(|event| Change::Ingresses(!matches!(event, Event::Init | Event::InitApply(_))));
    let of_maps = stream::select_all((0..CONFIG_MAPS.len()).map(|index| {
        let file = move |map: ConfigMap| map.data.unwrap_or_default().remove(&key(index)).unwrap_or_default();
        watch_object(maps.clone(), CONFIG_MAPS[index])
            .map_ok(move |map| Change::Map(index, map.map(file)))
            .boxed()
    }));
    let mut batches = pin!(stream::select(of_ingresses, of_maps).ready_chunks(1024));
    let mut is_listed = false;
    let mut written: [Option<String>; routers::FILES] = Default::default();
    while let Some(batch) = batches.next().await {
        for change in batch {
            match change {
                Ok(Change::Ingresses(is_whole)) => is_listed = is_whole,
                Ok(Change::Map(index, file)) => written[index] = file,
                // Other loops log an API that does not answer.
                Err(_) => return Ok(()),
            }
        }
        if is_listed && let Some(version) = write(&maps, routers::files(&ingresses.state()), &written).await?
        {
            refresh_pods(client, &version).await?;
            tokio::time::sleep(PAUSE).await;
        }
    }
    Ok(())
}

/// The name of a ConfigMap's file.
fn key(index: usize) -> String {
    format!("{}.yaml", CONFIG_MAPS[index])
}

/// Writes the files that differ, and returns the resourceVersion of the last write.
async fn write(
    maps: &Api<ConfigMap>,
    files: routers::Files,
    written: &[Option<String>],
) -> Result<Option<String>> {
    let mut version = None;
    for (index, text) in files.texts.into_iter().enumerate() {
        if written[index].as_ref().is_some_and(|present| *present != text) {
            let patch = Patch::Merge(json!({"data": {key(index): text}}));
            let patched = maps.patch_metadata(CONFIG_MAPS[index], &PatchParams::default(), &patch).await;
            version = patched.map_err(Error::api("write Traefik's redirects to HTTPS"))?.resource_version();
        }
    }
    if version.is_some() && files.left_out > 0 {
        tracing::warn!(hosts = files.left_out, "too many hosts: Traefik does not redirect some to HTTPS");
    }
    Ok(version)
}

/// A kubelet reads a pod's ConfigMaps at once when its annotations change, and otherwise only every 30 s.
async fn refresh_pods(client: &Client, version: &str) -> Result<()> {
    let pods = Api::<Pod>::namespaced(client.clone(), "kube-system");
    let listed = pods.list_metadata(&ListParams::default().labels("app.kubernetes.io/name=traefik")).await;
    let patch = Patch::Merge(json!({"metadata": {"annotations": {"trireme.io/redirects": version}}}));
    for pod in listed.map_err(Error::api("list Traefik's pods"))? {
        // A pod that this misses follows by itself.
        _ = pods.patch_metadata(&pod.name_any(), &PatchParams::default(), &patch).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, future::pending};

    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn nothing_runs_without_traefik() {
        let has_traefik = watch::Sender::new(false);
        let is_started = Cell::new(false);
        let mut job = pin!(with_traefik(&has_traefik, async {
            is_started.set(true);
            pending().await
        }));
        assert!(job.as_mut().now_or_never().is_none() && !is_started.get());
        has_traefik.send_replace(true);
        assert!(job.as_mut().now_or_never().is_none() && is_started.get());
        has_traefik.send_replace(false);
        job.await.unwrap();
    }

    #[test]
    fn the_manifest_has_and_mounts_each_config_map() {
        let manifest = include_str!("../../../../deploy/ingress/traefik.yaml");
        for name in CONFIG_MAPS {
            assert!(manifest.contains(&format!("metadata: {{name: {name}, ")), "{name}");
            assert!(manifest.contains(&format!("- configMap: {{name: {name}}}")), "{name}");
        }
    }
}
