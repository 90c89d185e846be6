//! The parts of images in containerd, through its own API. The CRI shows neither layers nor interrupted pulls.

use std::{collections::BTreeMap, time::Duration};

use tonic::{Code, Request, Result, metadata::MetadataValue, transport::Channel};

use self::api::{
    content::{self, content_client::ContentClient},
    images::{self, images_client::ImagesClient},
    leases::{self, leases_client::LeasesClient},
    snapshots::{self, snapshots_client::SnapshotsClient},
};
use super::parts::{Kind, Part};

#[expect(unreachable_pub, reason = "generated code")]
mod api {
    pub mod content {
        tonic::include_proto!("containerd.services.content.v1");
    }
    pub mod images {
        tonic::include_proto!("containerd.services.images.v1");
    }
    pub mod leases {
        tonic::include_proto!("containerd.services.leases.v1");
    }
    pub mod snapshots {
        tonic::include_proto!("containerd.services.snapshots.v1");
    }
}

const TIMEOUT: Duration = Duration::from_secs(60);
/// The kind of a snapshot that is a complete layer.
const COMMITTED: i32 = 3;
/// The prefixes of the labels by which a blob refers to other parts.
const REFERENCES: [(&str, Kind); 2] =
    [("containerd.io/gc.ref.content", Kind::Blob), ("containerd.io/gc.ref.snapshot", Kind::Layer)];
/// The label of a temporary lease, such as that of a pull or an import.
const EXPIRY: &str = "containerd.io/gc.expire";

/// A request with a deadline, for containerd's namespace of Kubernetes.
pub(super) fn request<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(TIMEOUT);
    request.metadata_mut().insert("containerd-namespace", MetadataValue::from_static("k8s.io"));
    request
}

/// The removals that the runtime has refused. They do not keep the others from being done.
#[derive(Default)]
pub(super) struct Refusals(pub(super) Vec<String>);

impl Refusals {
    /// Notes the result of a removal, which the garbage collector may have done first. Fails if the runtime is away.
    pub(super) fn note<T>(&mut self, result: Result<T>) -> Result<()> {
        let Err(status) = result else { return Ok(()) };
        match status.code() {
            Code::NotFound => {}
            Code::Unavailable | Code::Cancelled | Code::DeadlineExceeded => return Err(status),
            _ => self.0.push(status.message().to_owned()),
        }
        Ok(())
    }
}

pub(super) struct Containerd {
    channel: Channel,
    snapshotter: String,
}

impl Containerd {
    /// The client for a containerd whose layers are in `folder`, which is named after the snapshotter.
    pub(super) fn new(channel: &Channel, folder: &str) -> Option<Self> {
        let (_, snapshotter) = folder.rsplit_once("/io.containerd.snapshotter.v1.")?;
        Some(Self { channel: channel.clone(), snapshotter: snapshotter.to_owned() })
    }

    pub(super) async fn parts(&self) -> Result<Vec<Part>> {
        let mut parts = Vec::new();
        let mut pages = ContentClient::new(self.channel.clone()).list(request(content::Empty {})).await?;
        while let Some(page) = pages.get_mut().message().await? {
            parts.extend(page.blobs.into_iter().map(blob));
        }
        let query = snapshots::Query { snapshotter: self.snapshotter.clone() };
        let mut pages = SnapshotsClient::new(self.channel.clone()).list(request(query)).await?;
        while let Some(page) = pages.get_mut().message().await? {
            parts.extend(page.snapshots.into_iter().map(snapshot));
        }
        Ok(parts)
    }

    /// The names of images, by the digest of their top blob.
    pub(super) async fn names(&self) -> Result<BTreeMap<String, Vec<String>>> {
        let mut names = BTreeMap::<_, Vec<_>>::new();
        let page = ImagesClient::new(self.channel.clone()).list(request(images::Empty {})).await?;
        for image in page.into_inner().images {
            names.entry(image.target.unwrap_or_default().digest).or_default().push(image.name);
        }
        Ok(names)
    }

    /// Removes the parts in their order. A dead container loses only its files, so its exit code stays known.
    pub(super) async fn remove(&self, parts: &[&Part], refusals: &mut Refusals) -> Result<()> {
        self.remove_names(parts, refusals).await?;
        // containerd does not list a layer whose commit was cut, and keeps its parents until its lease has ended.
        self.remove_parts(parts, &mut Refusals::default()).await?;
        self.end_leases(refusals).await?;
        self.remove_parts(parts, refusals).await
    }

    async fn remove_parts(&self, parts: &[&Part], refusals: &mut Refusals) -> Result<()> {
        for part in parts {
            let channel = self.channel.clone();
            let name = part.name.clone();
            if part.kind == Kind::Blob {
                refusals.note(
                    ContentClient::new(channel).delete(request(content::Deletion { digest: name })).await,
                )?;
            } else {
                let deletion = snapshots::Deletion { snapshotter: self.snapshotter.clone(), name };
                refusals.note(SnapshotsClient::new(channel).remove(request(deletion)).await)?;
            }
        }
        Ok(())
    }

    /// Removes the names that refer to the parts. The CRI omits an image whose blobs it cannot read.
    async fn remove_names(&self, parts: &[&Part], refusals: &mut Refusals) -> Result<()> {
        let mut client = ImagesClient::new(self.channel.clone());
        for image in client.list(request(images::Empty {})).await?.into_inner().images {
            let digest = image.target.unwrap_or_default().digest;
            if parts.iter().any(|part| part.name == digest) {
                refusals.note(client.delete(request(images::Deletion { name: image.name })).await)?;
            }
        }
        Ok(())
    }

    /// Ends the leases of interrupted writes. They keep partial downloads for a day, which the next pull would resume.
    async fn end_leases(&self, refusals: &mut Refusals) -> Result<()> {
        let mut client = LeasesClient::new(self.channel.clone());
        let all = client.list(request(leases::Empty {})).await?.into_inner().leases;
        for lease in all.into_iter().filter(|lease| lease.labels.contains_key(EXPIRY)) {
            refusals.note(
                client.delete(request(leases::Deletion { id: lease.id, collect_garbage: true })).await,
            )?;
        }
        Ok(())
    }
}

fn blob(blob: content::Blob) -> Part {
    let reference = |(label, name): (String, String)| {
        REFERENCES.iter().find(|(prefix, _)| label.starts_with(prefix)).map(|(_, kind)| (*kind, name))
    };
    let needs = blob.labels.into_iter().filter_map(reference).collect();
    Part { kind: Kind::Blob, name: blob.digest, created: blob.created, needs }
}

fn snapshot(snapshot: snapshots::Snapshot) -> Part {
    let kind = if snapshot.kind == COMMITTED { Kind::Layer } else { Kind::Scratch };
    Part { kind, name: snapshot.name, created: snapshot.created, needs: vec![(Kind::Layer, snapshot.parent)] }
}
