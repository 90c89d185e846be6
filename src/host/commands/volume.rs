//! `trireme volume`: lists and restores the backups of local volumes, and turns on their snapshots.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::{
    api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod},
    apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition,
};
use kube::{Api, Client, ResourceExt, api::ListParams};
use meta::rules::{
    local_volume::{FILL, Location},
    storage::{annotation, capacity, has_claim_ref_to, is_bound},
};
use tokio::runtime::Handle;

use crate::{
    Error, Result, StepProgress, Steps, TargetTime, archive,
    backup::{
        restic::{Backup, Repository, file_name},
        source::parse_target_time,
    },
    cluster::api::{JOURNAL_HINT, apply, connect, wait},
    commands::reset::confirmed,
    machine::exec::shorten,
    steps::print,
    volumes::{
        backups::choose,
        notes::{self, Fill, LAST_ERROR, LastBackup, Source},
        plan::{self, Places},
    },
};

const SNAPSHOT_DEFINITIONS: &str = include_str!("../../../deploy/snapshots/definitions.yaml");
const SNAPSHOT_CLASS: &str = include_str!("../../../deploy/snapshots/class.yaml");
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// `trireme volume …`
#[derive(clap::Subcommand, Clone, Debug)]
pub enum VolumeCommand {
    /// List the backups of a claim, also of one that was deleted.
    Backups {
        /// Name of the claim.
        claim: String,
        /// Namespace of the claim.
        #[arg(short, long, default_value = "default")]
        namespace: String,
    },
    /// Give a claim the data of a backup. Its pods are deleted, and its present data stay as a Released volume.
    Restore(VolumeRestoreFlags),
    /// Install the API of VolumeSnapshots, unless the cluster has it, and the VolumeSnapshotClass local.
    EnableSnapshots,
}

/// The flags of `trireme volume restore`.
#[derive(clap::Args, Clone, Debug)]
pub struct VolumeRestoreFlags {
    /// Name of the claim.
    pub claim: String,
    /// Namespace of the claim.
    #[arg(short, long, default_value = "default")]
    pub namespace: String,
    /// Restore the last backup before this time. Give a time (2026-11-25T17:40:00Z, "2026-11-25 18:40"), a duration
    /// before now (15m), or "latest".
    #[arg(long, value_name = "TIME", value_parser = parse_target_time, default_value = "latest")]
    pub to_time: TargetTime,
    /// Copy this local PersistentVolume instead of a backup, such as the one that an earlier restore has kept.
    #[arg(long, value_name = "NAME", conflicts_with = "to_time")]
    pub from_volume: Option<String>,
    /// Node to restore on. The default is the volume's node if it is ready and has space, and otherwise the node that the
    /// scheduler chooses for the claim's next pod.
    #[arg(long, value_name = "NAME")]
    pub node: Option<String>,
    /// Do not ask for confirmation.
    #[arg(long)]
    pub force: bool,
}

pub(crate) fn volume(command: &VolumeCommand, steps: &Steps, handle: &Handle) -> Result<String> {
    let client = handle.block_on(connect(&archive::master()?.host.paths.config.join("admin.conf")))?;
    match command {
        VolumeCommand::Backups { claim, namespace } => handle.block_on(list(namespace, claim)),
        VolumeCommand::Restore(flags) => {
            let name = handle.block_on(begin(&client, flags))?;
            steps.step("copy", |progress| handle.block_on(follow(&client, &name, flags, progress)))
        }
        VolumeCommand::EnableSnapshots => handle.block_on(enable_snapshots(&client, &mut steps.progress())),
    }
}

/// The backups of a claim, oldest first, and the cluster's history.
async fn backups(namespace: &str, claim: &str) -> Result<(Vec<Backup>, Option<String>)> {
    let (repository, file) = (Repository::open().await?, file_name(namespace, claim));
    let mut found = repository.list().await?;
    found.retain(|backup| backup.paths.contains(&file));
    if found.is_empty() {
        return Err(Error::Refused(format!(
            "the claim {namespace}/{claim} has no backup: trireme doctor says why"
        )));
    }
    Ok((found, repository.history))
}

async fn list(namespace: &str, claim: &str) -> Result<String> {
    let (found, history) = backups(namespace, claim).await?;
    let line = |backup: &Backup| {
        let other = if Some(&backup.history) == history.as_ref() { "" } else { " (another)" };
        format!("{:.0}   {:.8}   {}{other}\n", backup.time, backup.id, backup.history.escape_debug())
    };
    Ok(format!("TIME                   ID         HISTORY\n{}", found.iter().map(line).collect::<String>()))
}

/// Checks everything, and hands the restore to the volume manager. Returns the name of the volume.
async fn begin(client: &Client, flags: &VolumeRestoreFlags) -> Result<String> {
    let (claims, all) =
        (Api::<PersistentVolumeClaim>::namespaced(client.clone(), &flags.namespace), ListParams::default());
    let (volumes, nodes) = (Api::<PersistentVolume>::all(client.clone()), Api::<Node>::all(client.clone()));
    let pods = Api::<Pod>::namespaced(client.clone(), &flags.namespace);
    let read =
        tokio::try_join!(claims.get_opt(&flags.claim), volumes.list(&all), nodes.list(&all), pods.list(&all));
    let (claim, volumes, nodes, pods) = read.map_err(Error::api("read the claim and its volume"))?;
    let places = Places { nodes: nodes.items, volumes: volumes.into_iter().map(Into::into).collect() };
    let claim = claim.filter(is_bound);
    let volume = claim.and_then(|claim| {
        places.volumes.iter().map(AsRef::as_ref).find(|volume| {
            has_claim_ref_to(volume, &claim)
                && meta::rules::storage::volume_name(&claim) == volume.metadata.name.as_deref()
        })
    });
    let (volume, at) = volume.and_then(|volume| Some((volume, Location::of(volume)?))).ok_or_else(|| {
        Error::Refused(format!(
            "the claim {}/{} has no local volume: for one that was deleted, run trireme undo, or create it with its pod again",
            flags.namespace, flags.claim
        ))
    })?;
    let (from, what) = source(flags, volume, &places).await?;
    // A restore that replaces an unfinished one has no data to keep but those of that one.
    let former = Fill::of(volume)?.map_or_else(|| Some(at.to_string()), |unfinished| unfinished.former);
    let (hosts, is_placed) = choose_hosts(
        flags,
        places.candidates(volume, annotation(&volume.metadata, FILL).is_none()),
        &at,
        volume,
    )?;
    let pods: Vec<String> =
        pods.iter().filter(|pod| plan::uses(pod, &flags.claim)).map(ResourceExt::name_any).collect();
    let node = if is_placed { format!("node {}", hosts[0]) } else { "the node of its next pod".into() };
    let deleted = if pods.is_empty() {
        String::new()
    } else {
        format!(" These pods are deleted: {}.", pods.join(", "))
    };
    let question = format!("The claim {}/{} gets {what}, on {node}.{deleted}", flags.namespace, flags.claim);
    if flags.force {
        print(&format!("{question}\n"))?;
    } else if !confirmed(&question)? {
        return Err(Error::Refused("nothing was changed".into()));
    }
    let fill =
        Fill { from, former, has_former_pods: true, unplaced_since: (!is_placed).then(Timestamp::now) };
    // A backup may have changed the volume during the question.
    let now = Api::<PersistentVolume>::all(client.clone())
        .get(&volume.name_any())
        .await
        .map_err(Error::api("read the volume"))?;
    let volume = if now.spec == volume.spec { &now } else { volume };
    notes::update(client, volume, places.moved(volume, &fill, &hosts)).await.map(|volume| volume.name_any())
}

/// The data that the flags select, and their description.
async fn source(
    flags: &VolumeRestoreFlags,
    volume: &PersistentVolume,
    places: &Places,
) -> Result<(Source, String)> {
    if let Some(name) = &flags.from_volume {
        let is_usable = |other: &PersistentVolume| {
            let is_reachable = Location::of(other)
                .and_then(|at| places.node(&at.host))
                .is_some_and(crate::cluster::conflicts::is_ready);
            is_reachable && other.metadata.name != volume.metadata.name && capacity(other) <= capacity(volume)
        };
        if !places.volumes.iter().any(|other| other.name_any() == *name && is_usable(other)) {
            return Err(Error::Refused(format!(
                "{name} must be another local volume, on a ready node, and no larger than the claim"
            )));
        }
        return Ok((Source::Volume(name.clone()), format!("a copy of the volume {name}")));
    }
    let (found, history) = backups(&flags.namespace, &flags.claim).await?;
    let time = if let TargetTime::Time(time) = flags.to_time { time } else { Timestamp::MAX };
    let Backup { id, time, .. } = choose(&found, history.as_deref(), time).cloned().ok_or_else(|| {
        Error::Refused(format!(
            "the claim's first backup is of {:.0}: give that time or a later one",
            found[0].time
        ))
    })?;
    Ok((Source::Backup(LastBackup { time, id }), format!("its backup of {time:.0}")))
}

/// The hosts to restore on, and whether that is the final choice.
fn choose_hosts<'a>(
    flags: &VolumeRestoreFlags,
    candidates: Vec<&'a str>,
    at: &Location,
    volume: &PersistentVolume,
) -> Result<(Vec<&'a str>, bool)> {
    let wanted = flags.node.as_ref().unwrap_or(&at.host);
    match candidates.iter().find(|host| *host == wanted) {
        Some(host) => Ok((vec![host], true)),
        None if flags.node.is_none() && !candidates.is_empty() => Ok((candidates, false)),
        None => Err(Error::Refused(format!(
            "the restore needs a ready node with space for {} beside the present data. Such nodes are: {}",
            capacity(volume),
            if candidates.is_empty() { "none".into() } else { candidates.join(", ") }
        ))),
    }
}

/// Waits until the volume has its data, or the manager reports a failure.
async fn follow(
    client: &Client,
    name: &str,
    flags: &VolumeRestoreFlags,
    progress: &mut StepProgress,
) -> Result<String> {
    loop {
        let volume = Api::<PersistentVolume>::all(client.clone())
            .get(name)
            .await
            .map_err(Error::api("read the volume; the restore goes on"))?;
        match (Fill::of(&volume)?, annotation(&volume.metadata, LAST_ERROR)) {
            (None, _) => break,
            (_, Some(why)) => {
                return Err(Error::Refused(format!(
                    "{}. A master tries again until it succeeds, or until you start another restore. The former data are kept",
                    shorten(why)
                )));
            }
            (Some(fill), _) if fill.unplaced_since.is_some() => {
                progress.waiting("the claim has no scheduled pod yet")
            }
            _ => progress.waiting("copying; this goes on if you interrupt the command"),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(format!(
        "\nThe claim {}/{} is restored. Its former data stay as a Released volume, whose name starts with {name}-former. To \
         delete them, set that volume's persistentVolumeReclaimPolicy to Delete.\n",
        flags.namespace, flags.claim
    ))
}

async fn enable_snapshots(client: &Client, progress: &mut StepProgress) -> Result<String> {
    let definitions = Api::<CustomResourceDefinition>::all(client.clone());
    for document in SNAPSHOT_DEFINITIONS.split("\n---\n") {
        let definition: CustomResourceDefinition =
            serde_saphyr::from_str(document).map_err(Error::api("parse a built-in manifest"))?;
        match definitions.create(&kube::api::PostParams::default(), &definition).await {
            Err(kube::Error::Api(status)) if status.is_already_exists() => {}
            created => drop(created.map_err(Error::api(format!("create {}", definition.name_any())))?),
        }
    }
    let create = async || apply(client, SNAPSHOT_CLASS).await.map_err(|error| error.with_cause());
    wait("the API of snapshots", JOURNAL_HINT, progress, create).await?;
    Ok("Local volumes can have VolumeSnapshots. Their default VolumeSnapshotClass is local.\n".into())
}
