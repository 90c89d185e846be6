//! Blocking CRI calls, for any container runtime.

use std::{path::Path, time::Duration};

use cri::{Journal, runtime_service_client::RuntimeServiceClient};
use host_base::{Error, Result};
use tonic::{
    Status,
    transport::{Channel, Endpoint},
};

type Client = RuntimeServiceClient<Channel>;

/// Time limit of one call.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The runtime's name, such as `containerd`, `docker` or `cri-o`.
pub(super) fn name(socket: &Path) -> Result<String> {
    call(socket, "query", async |channel| {
        let mut client = Client::new(channel);
        Ok(client.version(cri::VersionRequest { version: "v1".into() }).await?.into_inner().runtime_name)
    })
}

/// The name under which the runtime expects the pause image, if it reports one.
pub(super) fn sandbox_image(socket: &Path) -> Result<Option<String>> {
    call(socket, "query", async |channel| {
        let mut client = Client::new(channel);
        Ok(client.status(cri::StatusRequest { verbose: true }).await?.into_inner().sandbox_image())
    })
}

/// Runs `write` under a record in the kubelet's folder, and syncs the `images` that it has written, also after a failure.
pub(super) fn write_images(
    socket: &Path,
    kubelet: &Path,
    images: &[String],
    write: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let entry = call(socket, "begin an import into", async |channel| {
        Journal::new(channel, kubelet).begin(images).await
    })?;
    write().and(call(socket, "sync the images of", async |channel| {
        Journal::new(channel, kubelet).commit(entry).await
    }))
}

/// Removes the images that were not synced when the power was cut.
pub(super) fn remove_unsynced_images(socket: &Path, kubelet: &Path) -> Result<()> {
    call(socket, "check the images of", async |channel| Journal::new(channel, kubelet).recover().await)
        .map(drop)
}

/// Kills and removes all pods. The runtime also releases their networks.
pub(super) fn remove_pods(socket: &Path) -> Result<()> {
    call(socket, "remove the pods of", async |channel| {
        let mut client = Client::new(channel);
        let sandboxes = client.list_pod_sandbox(cri::ListPodSandboxRequest::default()).await?.into_inner();
        let removals = sandboxes.items.into_iter().map(|sandbox| remove_pod(client.clone(), sandbox.id));
        futures::future::join_all(removals).await.into_iter().collect()
    })
}

async fn remove_pod(mut client: Client, pod_sandbox_id: String) -> std::result::Result<(), Status> {
    client.stop_pod_sandbox(cri::StopPodSandboxRequest { pod_sandbox_id: pod_sandbox_id.clone() }).await?;
    client.remove_pod_sandbox(cri::RemovePodSandboxRequest { pod_sandbox_id }).await.map(drop)
}

/// Runs `work` on a thread of its own, because the caller's thread may belong to another Tokio runtime.
fn call<T: Send>(
    socket: &Path,
    action: &str,
    work: impl AsyncFnOnce(Channel) -> std::result::Result<T, Status> + Send,
) -> Result<T> {
    let run = || -> std::result::Result<T, Box<dyn std::error::Error + Send + Sync>> {
        let endpoint = Endpoint::from_shared(format!("unix://{}", socket.display()))?.timeout(TIMEOUT);
        let tokio = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let result = tokio.block_on(async { work(endpoint.connect_lazy()).await });
        Ok(result.map_err(|status| status.message().to_owned())?)
    };
    let result = std::thread::scope(|scope| scope.spawn(run).join());
    result.unwrap_or_else(|panic| std::panic::resume_unwind(panic)).map_err(|source| Error::Api {
        action: format!("{action} the container runtime at {}", socket.display()),
        source,
    })
}
