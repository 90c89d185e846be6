//! The kubelet's use of the journal of images, which keeps a power loss from leaving a damaged image.
//!
//! A pod does not wait for the sync after its pull. If the power fails first, the image is removed and pulled again.

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use tonic::Status;

/// The longest time for which a failing repair keeps all pods from starting.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(30);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The interval of syncing what a killed process, or a failed sync, has left.
const SYNC_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub(crate) struct Journal {
    pub(super) socket: PathBuf,
    /// The kubelet's directory.
    pub(super) root: PathBuf,
}

/// A pull in progress. Its files are synced after the drop, so also if it was cancelled.
pub(super) struct Pull {
    journal: Journal,
    entry: Option<cri::Entry>,
}

impl Journal {
    /// Removes the images that an earlier boot has not synced. This must precede the start of pods.
    pub(crate) async fn repair(&self) {
        let begun = Instant::now();
        while begun.elapsed() < REPAIR_TIMEOUT {
            if let Some(images) =
                self.spawn("repair the images", async |journal| journal.recover().await).await
            {
                if !images.is_empty() {
                    tracing::warn!(?images, "removed images that were not synced before the last boot");
                }
                return;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Runs until dropped.
    pub(crate) async fn sync_abandoned(self) {
        loop {
            self.sync().await;
            tokio::time::sleep(SYNC_INTERVAL).await;
        }
    }

    /// Syncs before the kubelet exits, so that the next boot does not take a shutdown for a power loss.
    pub(crate) async fn close(&self) {
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.sync()).await;
    }

    async fn sync(&self) {
        if cri::Journal::is_open(&self.root) {
            self.spawn("sync the images", async |journal| journal.sync().await).await;
        }
    }

    /// Records that a pull begins. A failure does not keep the pod from its image.
    pub(super) async fn begin(&self, image: &str) -> Pull {
        let images = [image.to_owned()];
        let begin = async move |journal: cri::Journal| journal.begin(&images).await;
        let entry = self.spawn("protect a pull from a power loss", begin).await;
        Pull { journal: self.clone(), entry }
    }

    /// Starts `work` on a thread that the kubelet's exit does not wait for, and logs a failure.
    fn spawn<T, F>(&self, action: &'static str, work: F) -> impl Future<Output = Option<T>> + use<T, F>
    where
        T: Send + 'static,
        F: AsyncFnOnce(cri::Journal) -> Result<T, Status> + Send + 'static,
    {
        let Self { socket, root } = self.clone();
        let (send, receive) = tokio::sync::oneshot::channel();
        let started = std::thread::Builder::new().spawn(move || {
            let task = async { work(cri::Journal::new(crate::os::socket::channel(&socket), &root)).await };
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            match runtime.map_err(Status::from).and_then(|runtime| runtime.block_on(task)) {
                Ok(value) => drop(send.send(value)),
                Err(status) => tracing::warn!(error = status.message(), "cannot {action}"),
            }
        });
        if let Err(error) = started {
            tracing::warn!(%error, "cannot {action}");
        }
        async { receive.await.ok() }
    }
}

impl Drop for Pull {
    fn drop(&mut self) {
        if let Some(entry) = self.entry.take() {
            drop(self.journal.spawn("sync a pulled image", async |journal| journal.commit(entry).await));
        }
    }
}
