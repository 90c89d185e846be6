//! `trireme volume adopt`: copies a folder of this machine into a new local volume, and reserves that for a claim.
//!
//! Invariants: the folder is only read, and the volume exists only once its copy is complete.

use std::{
    io,
    path::{Path, PathBuf},
    process::Stdio,
};

use futures::{StreamExt, stream};
use host_base::{DryRun, Error, Result, Steps, os::address};
use host_config::paths::ADMIN_CONF;
use jiff::Timestamp;
use k8s_openapi::api::{
    core::v1::{Node, PersistentVolumeClaim},
    storage::v1::StorageClass,
};
use kube::{Api, Client, ResourceExt};
use meta::{
    name::dns1123_subdomain,
    quantity::Quantity,
    rules::{
        local_volume::{self, Disk, Kind, Location, PROVISIONED_FOR, image_bytes},
        storage::{LOCAL_PROVISIONER, PROVISIONED_BY, digest, named_class, requested, volume_name},
    },
};
use process::{Limit, Program};
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio_util::io::ReaderStream;
use volume_manager::{
    context::{get, list},
    kubelet::{self, Archive},
    notes,
};

use super::claim::ClaimName;

const TAR_OPTIONS: &str =
    "--create --file=- --format=pax --numeric-owner --sparse --xattrs --xattrs-include=* .";
const CHUNK_BYTES: usize = 64 << 10;

/// The flags of `trireme volume adopt`.
#[derive(clap::Args, Clone, Debug)]
pub struct VolumeAdoptFlags {
    /// The claim.
    #[command(flatten)]
    pub claim: ClaimName,
    /// Folder with the files. No program may write to it meanwhile.
    #[arg(long, value_name = "DIR")]
    pub from: PathBuf,
    /// Node that gets the volume [default: this machine's host name].
    #[arg(long, value_name = "NAME")]
    pub node: Option<String>,
    /// Size that the claim will request, such as 10Gi. It is needed if the claim does not exist yet.
    #[arg(long, value_parser = size)]
    pub size: Option<Quantity>,
    /// StorageClass that the claim will name, if it does not exist yet.
    #[arg(long, value_name = "NAME", default_value = "local")]
    pub class: String,
    /// Path to an administrator's kubeconfig. With one, this machine need not belong to the cluster.
    #[arg(long, env = "KUBECONFIG", default_value = ADMIN_CONF)]
    pub kubeconfig: PathBuf,
    /// Whether to print the plan only.
    #[command(flatten)]
    pub plan: DryRun,
}

fn size(text: &str) -> std::result::Result<Quantity, &'static str> {
    text.parse().ok().filter(|size: &Quantity| size.value() > 0).ok_or("expected a size such as 10Gi")
}

/// The volume that is to be made.
struct Wanted {
    name: String,
    at: Location,
    size: Quantity,
    class: StorageClass,
    modes: Vec<String>,
}

pub(super) fn adopt(
    client: &client::Client,
    flags: &VolumeAdoptFlags,
    steps: &Steps,
    handle: &Handle,
) -> Result<String> {
    let VolumeAdoptFlags { claim, from, .. } = flags;
    if from.read_dir().map_err(Error::file("read", from))?.next().is_none() {
        return Err(Error::Refused(format!(
            "{} is empty: check the path, and that its disk is mounted",
            from.display()
        )));
    }
    let wanted = handle.block_on(choose(&client.kube(), flags))?;
    let Wanted { name, at, size, .. } = &wanted;
    let from_text = from.display();
    flags.plan.perform(
        &format!("copy {from_text} into a volume of {size} on node {}, for the claim {claim}", at.host),
        || {
            steps.step("copy", |_| {
                handle
                    .block_on(async { kubelet::import(client, at, image_bytes(*size), archive(from)?).await })
            })?;
            // A pod may have got an empty volume for the claim meanwhile. The copy then becomes a Released volume.
            handle.block_on(unbound_claim(&client.kube(), claim))?;
            handle.block_on(cluster::api::create_missing(
                &client.kube(),
                &object(&wanted, claim).to_string(),
            ))?;
            Ok(format!("\nThe claim {claim} gets the volume {name}. {from_text} is as it was.\n"))
        },
    )
}

/// The claim, if it exists. Fails if it has a volume, or if one is reserved for it.
async fn unbound_claim(client: &Client, name: &ClaimName) -> Result<Option<PersistentVolumeClaim>> {
    if let Some(why) =
        [&name.namespace, &name.claim].into_iter().flat_map(|part| dns1123_subdomain(part)).next()
    {
        return Err(Error::Refused(format!("{name} is no name of a claim: {why}")));
    }
    let claim = get(&Api::namespaced(client.clone(), &name.namespace), &name.claim).await?;
    if claim.as_ref().and_then(volume_name).is_some() {
        return Err(Error::Refused(format!(
            "the claim {name} has a volume already. If you do not need its data, stop its pods and delete it first"
        )));
    }
    for volume in list(Api::all(client.clone())).await? {
        if notes::is_reserved(&volume) && notes::claim_name(&volume) == Some(name.to_string()) {
            let other = volume.name_any();
            return Err(Error::Refused(format!(
                "the volume {other} waits for the claim {name} already: use it, or delete it"
            )));
        }
    }
    Ok(claim)
}

async fn choose(client: &Client, flags: &VolumeAdoptFlags) -> Result<Wanted> {
    let claim = unbound_claim(client, &flags.claim).await?;
    let size = claim.as_ref().map(requested).or(flags.size);
    let size = size.ok_or_else(|| {
        Error::Refused(format!("there is no claim {} yet: give its --size and --class", flags.claim))
    })?;
    let class_name = claim.as_ref().and_then(named_class).unwrap_or(&flags.class);
    let classes = list(Api::<StorageClass>::all(client.clone())).await?;
    let class = classes
        .into_iter()
        .find(|class| class.name_any() == class_name && class.provisioner == LOCAL_PROVISIONER);
    let class = class.ok_or_else(|| {
        Error::Refused(format!("there is no StorageClass {class_name:?} of {LOCAL_PROVISIONER}: use local"))
    })?;
    let host = address::name(flags.node.clone())?;
    let node = get(&Api::<Node>::all(client.clone()), &host).await?;
    let node =
        node.ok_or_else(|| Error::Refused(format!("the cluster has no node {host}: name one with --node")))?;
    let name = format!("pvc-adopted-{:.16}", digest(format!("{} {}", flags.claim, Timestamp::now())));
    let folder = Kind::for_new(&class, Disk::of(&node)).folder(&name);
    let modes =
        claim.and_then(|claim| claim.spec?.access_modes).unwrap_or_else(|| vec!["ReadWriteOnce".into()]);
    Ok(Wanted { name, at: Location { host, folder }, size, class, modes })
}

fn object(Wanted { name, at, size, class, modes }: &Wanted, claim: &ClaimName) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": name, "annotations": {PROVISIONED_BY: LOCAL_PROVISIONER, PROVISIONED_FOR: ""}},
        "spec": {
            "capacity": {"storage": size.to_string()},
            "accessModes": modes,
            "storageClassName": class.name_any(),
            "persistentVolumeReclaimPolicy": class.reclaim_policy,
            "claimRef": {"namespace": claim.namespace, "name": claim.claim},
            "local": {"path": local_volume::path(&at.folder)},
            "nodeAffinity": local_volume::affinity(&[&at.host]),
        },
    })
}

/// The folder's files. The stream ends with an error if tar(1) could not read one, or if one has changed meanwhile.
fn archive(folder: &Path) -> Result<Archive> {
    let tar = Program::new("tar", Limit::BULK).args(TAR_OPTIONS.split(' ')).named("tar");
    let tar =
        tar.with(|command| command.current_dir(folder).env_remove("TAR_OPTIONS").stderr(Stdio::inherit()));
    let (output, tar) = tar.start_piped_async()?;
    let exit = async move {
        let why = "tar could not read all files as of one moment: stop the programs that use them, and run this as root";
        let status = tar.ended().await.map_err(io::Error::other)?.status;
        status.success().then(bytes::Bytes::new).ok_or_else(|| io::Error::other(why))
    };
    Ok(ReaderStream::with_capacity(output, CHUNK_BYTES).chain(stream::once(exit)).boxed())
}
