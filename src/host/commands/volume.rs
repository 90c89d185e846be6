//! `trireme volume`: lists, backs up, restores and moves local volumes, and turns on their snapshots.

mod adopt;
pub(super) mod backup;
mod claim;
mod list;
mod switch;

use ::backup::archive;
use cluster::api::{JOURNAL_HINT, apply, create_missing};
use host_base::{DryRun, Error, OutputFlags, Result, StepProgress, Steps, waiting::wait};
use kube::Client;
use tokio::runtime::Handle;
use volume_manager::restic::series::Repositories;

use self::switch::Switch;
pub use self::{
    adopt::VolumeAdoptFlags,
    claim::{ClaimFlags, ClaimName},
    switch::{VolumeFailoverFlags, VolumeMoveFlags, VolumeRestoreFlags},
};

const SNAPSHOT_DEFINITIONS: &str = include_str!("../../../deploy/snapshots/definitions.yaml");
const SNAPSHOT_CLASS: &str = include_str!("../../../deploy/snapshots/class.yaml");

/// `trireme volume …`
#[derive(clap::Subcommand, Clone, Debug)]
pub enum VolumeCommand {
    /// List the local volumes with their nodes, their use, their last verified backups and their standbys.
    List {
        /// List only the volumes of this namespace.
        #[arg(short, long)]
        namespace: Option<String>,
        /// Output options.
        #[command(flatten)]
        flags: OutputFlags,
    },
    /// Back up a claim now, and wait until the backup is verified.
    Backup(ClaimFlags),
    /// List the backups of a claim, also of one that was deleted.
    Backups {
        /// The claim.
        #[command(flatten)]
        claim: ClaimName,
        /// Output options.
        #[command(flatten)]
        flags: OutputFlags,
    },
    /// Give a claim the data of a backup. Its pods are deleted once those are there, and its present data stay as a
    /// Released volume.
    Restore(VolumeRestoreFlags),
    /// Move a claim to another node, with the other claims of its pods. The pods run during the copy, and are then
    /// deleted. No write is lost.
    Move(VolumeMoveFlags),
    /// Give a claim the data of its standby, when its node or its folder is lost. Later writes are lost to its pods. Make
    /// sure that they no longer run.
    Failover(VolumeFailoverFlags),
    /// Copy a folder of this machine into a new volume for a claim that has none yet.
    Adopt(VolumeAdoptFlags),
    /// Give up the restore, move or failover of a claim.
    Cancel(ClaimFlags),
    /// Remove all locks of the backups' repository. Make sure that no restic is working on it.
    Unlock(DryRun),
    /// Install the API of VolumeSnapshots, unless the cluster has it, and the VolumeSnapshotClass local.
    EnableSnapshots(DryRun),
}

pub(crate) fn volume(command: &VolumeCommand, steps: &Steps, handle: &Handle) -> Result<String> {
    let kubeconfig = match command {
        VolumeCommand::Adopt(flags) => flags.kubeconfig.clone(),
        _ => archive::master()?.host.paths.admin_conf(),
    };
    let connected = handle.block_on(client::connect(&kubeconfig, "trireme"));
    let connection = connected.map_err(Error::api(format!("use {}", kubeconfig.display())))?;
    let client = &connection.kube();
    let perform = |switch: Switch, plan: DryRun, yes: bool| {
        if plan.dry_run {
            return Ok(DryRun::report(switch.effects));
        }
        let begun = handle.block_on(switch.begin(client, yes))?;
        steps.step("copy and switch", |progress| handle.block_on(switch::follow(client, &begun, progress)))
    };
    match command {
        VolumeCommand::List { namespace, flags } => {
            handle.block_on(list::volumes(client, namespace.as_deref(), flags.output))
        }
        VolumeCommand::Backup(ClaimFlags { claim, plan }) => {
            let volume = handle.block_on(backup::check(client, claim))?;
            plan.perform(&format!("back up the claim {claim}, and verify the backup"), || {
                let made = steps.step("back up", |progress| {
                    handle.block_on(backup::make(client, &volume.name, progress))
                })?;
                steps.step("verify", |progress| handle.block_on(backup::verify(client, &made, progress)))?;
                Ok(format!("\nThe claim {claim} has the backup {:.8} of {:.0}.\n", made.id, made.time))
            })
        }
        VolumeCommand::Backups { claim, flags } => {
            handle.block_on(list::backups(client, claim, flags.output))
        }
        VolumeCommand::Restore(flags) => {
            perform(handle.block_on(switch::plan_restore(client, flags))?, flags.plan, flags.yes)
        }
        VolumeCommand::Move(flags) => {
            perform(handle.block_on(switch::plan_move(client, flags))?, flags.plan, flags.yes)
        }
        VolumeCommand::Failover(flags) => {
            perform(handle.block_on(switch::plan_failover(client, &flags.claim))?, flags.plan, flags.yes)
        }
        VolumeCommand::Adopt(flags) => adopt::adopt(&connection, flags, steps, handle),
        VolumeCommand::Cancel(ClaimFlags { claim, plan }) => {
            handle.block_on(switch::cancel(client, claim, *plan))
        }
        VolumeCommand::Unlock(plan) => {
            let repository = handle.block_on(Repositories::open())?;
            plan.perform("remove all locks of the repository", || {
                handle.block_on(repository.unlock())?;
                Ok("The repository of the volumes' backups has no locks.\n".into())
            })
        }
        VolumeCommand::EnableSnapshots(plan) => plan
            .perform("install the API of VolumeSnapshots, and the class local", || {
                handle.block_on(enable_snapshots(client, &mut steps.progress()))
            }),
    }
}

async fn enable_snapshots(client: &Client, progress: &mut StepProgress) -> Result<String> {
    create_missing(client, SNAPSHOT_DEFINITIONS).await?;
    let create = async || apply(client, SNAPSHOT_CLASS).await.map_err(|error| error.with_cause());
    wait("the API of snapshots", JOURNAL_HINT, progress, create).await?;
    Ok("Local volumes can have VolumeSnapshots. Their default VolumeSnapshotClass is local.\n".into())
}
