//! A runtime's store of images: lists its parts, syncs its disk, and removes parts.

use std::{
    collections::BTreeSet,
    fs::File,
    path::Path,
    time::{Duration, Instant},
};

use tonic::{Code, Result, Status, transport::Channel};

use super::{
    containerd::{Containerd, Refusals, request},
    parts::{self, Kind, Part},
    record::Record,
};
use crate::generated::{
    self as cri, image_service_client::ImageServiceClient, runtime_service_client::RuntimeServiceClient,
};

/// The longest wait for a containerd that has just started. Its CRI refuses calls until it has loaded its state.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Lists on a full node exceed gRPC's default of 4 MiB.
const MAX_MESSAGE_BYTES: usize = 16 << 20;

pub(super) struct Store(pub(super) Channel);

/// The parts that a store has at one time.
pub(super) struct Contents {
    parts: Vec<Part>,
    containerd: Option<Containerd>,
}

impl Contents {
    pub(super) fn keys(&self) -> BTreeSet<String> {
        self.parts.iter().filter_map(Part::key).collect()
    }
}

impl Store {
    fn runtime(&self) -> RuntimeServiceClient<Channel> {
        RuntimeServiceClient::new(self.0.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES)
    }

    fn images(&self) -> ImageServiceClient<Channel> {
        ImageServiceClient::new(self.0.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES)
    }

    pub(super) async fn contents(&self) -> Result<Contents> {
        if self.name().await? == "containerd"
            && let Some(containerd) =
                self.folders().await?.iter().find_map(|one| Containerd::new(&self.0, one))
        {
            let parts = match containerd.parts().await {
                // A snapshot was removed while containerd listed it.
                Err(status) if status.code() == Code::NotFound => containerd.parts().await?,
                other => other?,
            };
            return Ok(Contents { parts, containerd: Some(containerd) });
        }
        let whole = |image: cri::Image| Part {
            kind: Kind::Image,
            name: image.id,
            created: Vec::new(),
            needs: Vec::new(),
        };
        Ok(Contents { parts: self.list().await?.into_iter().map(whole).collect(), containerd: None })
    }

    async fn name(&self) -> Result<String> {
        let begun = Instant::now();
        loop {
            match self.runtime().version(request(cri::VersionRequest { version: "v1".into() })).await {
                Err(status)
                    if status.message().contains("not initialized") && begun.elapsed() < START_TIMEOUT =>
                {
                    std::thread::sleep(RETRY_INTERVAL);
                }
                answer => return Ok(answer?.into_inner().runtime_name),
            }
        }
    }

    async fn list(&self) -> Result<Vec<cri::Image>> {
        Ok(self.images().list_images(request(cri::ListImagesRequest::default())).await?.into_inner().images)
    }

    async fn folders(&self) -> Result<Vec<String>> {
        let answer = self.images().image_fs_info(request(cri::ImageFsInfoRequest {})).await?.into_inner();
        Ok(answer.image_filesystems.into_iter().filter_map(|one| Some(one.fs_id?.mountpoint)).collect())
    }

    pub(super) async fn has_running_pods(&self) -> Result<bool> {
        let all = self.runtime().list_pod_sandbox(request(cri::ListPodSandboxRequest::default())).await?;
        Ok(all.get_ref().items.iter().any(|one| one.state() == cri::PodSandboxState::SandboxReady))
    }

    /// Syncs the file systems of the layers' folder, and of its parent, which has containerd's blobs.
    pub(super) async fn sync(&self) -> Result<()> {
        let folders = self.folders().await?;
        let paths =
            folders.iter().flat_map(|one| Path::new(one).ancestors().take(2)).filter(|path| path.exists());
        for path in paths {
            File::open(path).and_then(|folder| Ok(rustix::fs::syncfs(folder)?)).map_err(|error| {
                Status::internal(format!(
                    "cannot write the images in {} to the disk: {error}",
                    path.display()
                ))
            })?;
        }
        Ok(())
    }

    /// Removes the parts that are not safe, with the pulled and imported images that need them. Returns their names.
    pub(super) async fn remove_unsafe(
        &self,
        contents: &Contents,
        record: &Record,
        refusals: &mut Refusals,
    ) -> Result<Vec<String>> {
        let mut images = self.list().await?;
        let names_of =
            |image: &cri::Image| (image.id.clone(), [&image.repo_tags[..], &image.repo_digests[..]].concat());
        let mut others = match &contents.containerd {
            Some(containerd) => containerd.names().await?,
            None => images.iter().map(names_of).collect(),
        };
        others.retain(|_, names| record.written.excludes(names.iter()));
        let doomed = parts::doomed(&contents.parts, &record.safe, &Vec::from_iter(others.into_keys()));
        // In containerd, an image's ID is the name of the blob with its configuration.
        images.retain(|image| doomed.iter().any(|part| part.name == image.id));
        for image in &images {
            if contents.containerd.is_none() {
                self.remove_containers(&image.id, refusals).await?;
            }
            let image = Some(cri::ImageSpec { image: image.id.clone(), ..Default::default() });
            refusals.note(self.images().remove_image(request(cri::RemoveImageRequest { image })).await)?;
        }
        if let Some(containerd) = &contents.containerd {
            containerd.remove(&doomed, refusals).await?;
        }
        Ok(images.into_iter().map(|image| image.repo_tags.into_iter().next().unwrap_or(image.id)).collect())
    }

    /// Removes the dead containers of an image, for which Docker would keep it.
    async fn remove_containers(&self, image: &str, refusals: &mut Refusals) -> Result<()> {
        let all = self.runtime().list_containers(request(cri::ListContainersRequest::default())).await?;
        for one in all.into_inner().containers {
            if one.image_ref.ends_with(image) || one.image.is_some_and(|spec| spec.image == image) {
                let removal = cri::RemoveContainerRequest { container_id: one.id };
                refusals.note(self.runtime().remove_container(request(removal)).await)?;
            }
        }
        Ok(())
    }
}
