//! `trireme volume restore`, `move`, `failover` and `cancel`: write a transition for the volume manager, and follow it.

use backup::source::{TargetTime, parse_target_time};
use host_base::{DryRun, Error, Result, StepProgress, consent::confirm, print, shorten};
use k8s_openapi::api::core::v1::Pod;
use kube::{Api, Client, ResourceExt};
use meta::{quantity::Quantity, rules::local_volume::Kind};
use volume_manager::{checks, context::get, notes, survey::Survey};
use volume_model::{
    Part, Phase, Record, Site, Source, Stage, Transition, Volume, Wanted, World, backups::Health, request,
};

use super::claim::{ClaimName, POLL_INTERVAL, poll};

/// The flags of `trireme volume restore`.
#[derive(clap::Args, Clone, Debug)]
pub struct VolumeRestoreFlags {
    /// The claim.
    #[command(flatten)]
    pub claim: ClaimName,
    /// Restore the last backup before this time. Give a time (2026-11-25T17:40:00Z, "2026-11-25 18:40"), a duration
    /// before now (15m), or "latest". The default is the latest.
    #[arg(long, value_name = "TIME", value_parser = parse_target_time, group = "source")]
    pub to_time: Option<TargetTime>,
    /// Restore the backup with this ID, also one of another history.
    #[arg(long, value_name = "ID", group = "source")]
    pub id: Option<String>,
    /// Use the data of this local PersistentVolume instead of a backup. The claim's own former data are not copied.
    #[arg(long, value_name = "NAME", group = "source")]
    pub from_volume: Option<String>,
    /// Node to restore on. The default is the volume's node if it answers and has space, and otherwise the node with the
    /// most space on which the claim's pods can run.
    #[arg(long, value_name = "NAME")]
    pub node: Option<String>,
    /// Do not ask for confirmation.
    #[arg(short, long)]
    pub yes: bool,
    /// Whether to print the plan only.
    #[command(flatten)]
    pub plan: DryRun,
}

/// The flags of `trireme volume move`.
#[derive(clap::Args, Clone, Debug)]
pub struct VolumeMoveFlags {
    /// The claim.
    #[command(flatten)]
    pub claim: ClaimName,
    /// Node to move to. The default is that of its standby, or else the node with the most space on which the claim's pods can run.
    #[arg(long, value_name = "NAME")]
    pub node: Option<String>,
    /// Do not ask for confirmation.
    #[arg(short, long)]
    pub yes: bool,
    /// Whether to print the plan only.
    #[command(flatten)]
    pub plan: DryRun,
}

/// The flags of `trireme volume failover`.
#[derive(clap::Args, Clone, Debug)]
pub struct VolumeFailoverFlags {
    /// The claim.
    #[command(flatten)]
    pub claim: ClaimName,
    /// Do not ask for confirmation.
    #[arg(short, long)]
    pub yes: bool,
    /// Whether to print the plan only.
    #[command(flatten)]
    pub plan: DryRun,
}

/// A restore, a move or a failover that has passed its checks.
pub(super) struct Switch {
    transition: Transition,
    /// The volume that gets the transition; `None` if an earlier run has begun it.
    volume: Option<Volume>,
    /// The sentences for the operator.
    pub(super) effects: Vec<String>,
}

impl Switch {
    /// Asks for confirmation, and hands the transition to the volume manager.
    pub(super) async fn begin(self, client: &Client, yes: bool) -> Result<Transition> {
        if let Some(volume) = &self.volume {
            let question = self.effects.join("\n");
            if yes {
                print(&format!("{question}\n"))?;
            }
            confirm(&question, yes)?;
            write(client, volume, &volume.record.beginning(self.transition.clone())).await?;
        }
        Ok(self.transition)
    }
}

pub(super) async fn plan_restore(client: &Client, flags: &VolumeRestoreFlags) -> Result<Switch> {
    let catalog = if flags.from_volume.is_none() { Some(Ok(checks::catalog(client).await?)) } else { None };
    let (mut survey, volume) = flags.claim.find(client).await?;
    survey.world.catalog = catalog;
    let wanted = match (&flags.id, flags.to_time) {
        (Some(id), _) => Wanted::Id(id),
        (None, Some(TargetTime::Time(time))) => Wanted::Before(time),
        (None, Some(TargetTime::Latest)) => Wanted::Before(jiff::Timestamp::MAX),
        (None, None) => Wanted::Default,
    };
    let source = match &flags.from_volume {
        Some(name) => Source::Volume(name.clone()),
        None => {
            let chosen = volume_model::choose_backup(&survey.world, &volume, wanted);
            Source::Backup(
                chosen
                    .map_err(|why| Error::Refused(format!("{why}. trireme volume backups lists them")))?
                    .into(),
            )
        }
    };
    plan(client, survey, &volume, |world| request(world, &volume, source, flags.node.as_deref())).await
}

pub(super) async fn plan_move(client: &Client, flags: &VolumeMoveFlags) -> Result<Switch> {
    let (survey, volume) = flags.claim.find(client).await?;
    // The command may have been interrupted, and is run again.
    let is_wanted = |part: &Part| {
        part.source == Source::Present && flags.node.as_ref().is_none_or(|node| *node == part.to.host)
    };
    match survey.world.transition_of(&volume.name) {
        Some((_, begun)) if begun.parts.iter().all(is_wanted) => Ok(Switch {
            transition: begun.clone(),
            volume: None,
            effects: vec!["The move has begun already.".into()],
        }),
        _ => {
            plan(client, survey, &volume, |world| {
                request(world, &volume, Source::Present, flags.node.as_deref())
            })
            .await
        }
    }
}

pub(super) async fn plan_failover(client: &Client, claim: &ClaimName) -> Result<Switch> {
    let attempt = async |catalog| {
        let (mut survey, volume) = claim.find(client).await?;
        survey.world.catalog = catalog;
        plan(client, survey, &volume, |world| volume_model::failover(world, &volume)).await
    };
    // The bucket is asked only if the standbys do not suffice: another claim of the pods may need its backup.
    match attempt(None).await {
        Err(_) => attempt(Some(checks::catalog(client).await.map_err(|error| error.with_cause()))).await,
        planned => planned,
    }
}

async fn plan(
    client: &Client,
    mut survey: Survey,
    volume: &Volume,
    decide: impl FnOnce(&World) -> std::result::Result<Transition, String>,
) -> Result<Switch> {
    survey.add_pods(client, std::slice::from_ref(&volume.name)).await?;
    let group = survey.world.group(volume).iter().map(|member| member.name.clone()).collect();
    survey.add_usage(client, group).await;
    let transition = decide(&survey.world).map_err(Error::Refused)?;
    let mut lines: Vec<String> = transition.parts.iter().map(|part| describe(&survey.world, part)).collect();
    lines.extend(describe_pods(&survey, &transition));
    let host = &transition.parts[0].to.host;
    if matches!(survey.world.sites.get(host), Some(Site::Up { is_cordoned: true, .. })) {
        lines.push(format!("Node {host} is cordoned: no pod starts there until you uncordon it."));
    }
    Ok(Switch { transition, volume: Some(volume.clone()), effects: lines })
}

pub(super) async fn cancel(client: &Client, claim: &ClaimName, plan: DryRun) -> Result<String> {
    let (survey, volume) = claim.find(client).await?;
    let (lead, record) = volume_model::cancel(&survey.world, &volume).map_err(Error::Refused)?;
    if plan.dry_run {
        return Ok(DryRun::report([format!("give up the switch of the claim {claim}")]));
    }
    write(client, lead, &record).await?;
    Ok(format!("The claim {claim} keeps the data and the node that it had.\n"))
}

/// Replaces a volume's record, unless more than its last backup has changed.
async fn write(client: &Client, volume: &Volume, record: &Record) -> Result<()> {
    notes::edit(client, &volume.name, |latest| {
        let stored = notes::record(latest);
        let last_backup = stored.as_ref().and_then(|stored| stored.last_backup.clone());
        if stored != Some(Record { last_backup: last_backup.clone(), ..volume.record.clone() }) {
            return Err(Error::Refused("the volume has changed meanwhile: run the command again".into()));
        }
        Ok(notes::patch(latest, &Record { last_backup, ..record.clone() }))
    })
    .await
}

/// The sentences about a claim's new data, and about the writes that it gives up.
fn describe(world: &World, part: &Part) -> String {
    let volume = &world.volumes[&part.volume];
    let claim = volume.claim_name();
    let Part { source, from, to, .. } = part;
    if matches!(source, Source::Present | Source::Empty) {
        return format!("The claim {claim} moves from node {} to node {}.", from.host, to.host);
    }
    let mut text =
        format!("The claim {claim} gets {source}, on node {}. Its pods no longer see later writes.", to.host);
    if let Source::Standby(moment) = source {
        text.extend(volume_model::extent_of_loss(world, volume, *moment).map(|extent| format!(" {extent}.")));
    }
    let (Source::Backup(named), Some(Ok(catalog))) = (source, &world.catalog) else { return text };
    let Some(backup) = catalog.find(&named.id) else { return text };
    let size = Quantity::from_bytes(volume.capacity.cast_signed());
    let is_larger = Kind::of(&to.folder) == Kind::Image && backup.bytes > Some(volume.capacity);
    let remarks = [
        (!catalog.is_ours(backup), "was made by ANOTHER HISTORY of this cluster, such as a drill"),
        (!volume.subject().owns(backup), "is of an earlier volume of the claim"),
        (backup.is_partial, "LACKS the files in Btrfs subvolumes"),
        (backup.is_live, "is of a directory in use, and not of one moment"),
        (backup.health == Health::Damaged, "was found damaged"),
        (is_larger, &format!("has more than the claim's {size}: enlarge the claim afterwards")),
    ];
    text.extend(
        remarks.iter().filter(|(applies, _)| *applies).map(|(_, remark)| format!(" The backup {remark}.")),
    );
    text
}

fn describe_pods(survey: &Survey, transition: &Transition) -> Option<String> {
    let users = || transition.parts.iter().flat_map(|part| survey.world.pods_of(&part.volume));
    let name = |pod: &Pod| {
        let is_replaced = pod.owner_references().iter().any(|owner| owner.controller == Some(true));
        pod.name_any() + if is_replaced { "" } else { " (no controller replaces it)" }
    };
    let is_used =
        |pod: &&Pod| users().any(|user| user.host.is_some() && pod.metadata.uid.as_ref() == Some(&user.uid));
    let names: Vec<String> = survey.pods.iter().filter(is_used).map(name).collect();
    (!names.is_empty())
        .then(|| format!("These pods are deleted when the data are there: {}.", names.join(", ")))
}

/// Waits until all volumes are switched, or the transition is given up.
pub(super) async fn follow(
    client: &Client,
    transition: &Transition,
    progress: &mut StepProgress,
) -> Result<String> {
    let volumes = Api::all(client.clone());
    let mut text = "\n".to_owned();
    for part in &transition.parts {
        let claim = loop {
            let volume = poll(async || get(&volumes, &part.volume).await).await?;
            let found = volume.and_then(|volume| notes::record(&volume).zip(notes::claim_name(&volume)));
            let (record, claim) =
                found.ok_or_else(|| Error::Refused(format!("the volume {} was deleted", part.volume)))?;
            match activity(&record, part)? {
                Some(activity) => {
                    progress.waiting(&format!("{activity}; this goes on if you interrupt the command"))
                }
                None => break claim,
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        text += &match part.source {
            Source::Present | Source::Empty => format!("The claim {claim} is on node {}.\n", part.to.host),
            _ => format!(
                "The claim {claim} is restored. Any former data stay as a Released volume, whose name starts with \
                 {}-former. To go back to them, restore with --from-volume. To delete them, set that volume's \
                 persistentVolumeReclaimPolicy to Delete.\n",
                part.volume
            ),
        };
    }
    Ok(text)
}

/// The work that is left for a part; `None` if it is done.
fn activity(record: &Record, part: &Part) -> Result<Option<&'static str>> {
    // A stored part may lack its optional fields.
    let is_same = |other: &Part| other.to == part.to && other.source == part.source;
    let own = record.transition.as_ref().filter(|transition| transition.parts.iter().any(is_same));
    match own.map(|transition| transition.stage) {
        Some(Stage::Copying) => Ok(Some("copying")),
        Some(Stage::Stopping) => Ok(Some("stopping the pods, and sending their last changes")),
        Some(Stage::Committed | Stage::Returning) => Ok(Some("switching")),
        None if record.at == part.to => {
            Ok((record.phase != Phase::Open).then_some("waiting for the former pods to end"))
        }
        None => {
            let why = record.failure.as_ref().map_or("another switch has followed", |failure| &failure.why);
            Err(Error::Refused(format!("{}. The claim keeps its data in {}", shorten(why), record.at)))
        }
    }
}
