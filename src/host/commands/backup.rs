//! `trireme backup`: saves the cluster to a file, or to the directory of scheduled backups.

use std::path::{Path, PathBuf};

use backup::{
    cleanup, file,
    round::Round,
    shared::{self, Take},
};
use host_base::{DryRun, Error, Output, Result, Steps};
use host_config::setup::Setup;
use machine::{records::setup, sources};
use tokio::runtime::Handle;

const NO_VOLUMES: &str = "This backup has no data of volumes. Those are backed up only into a bucket.";

/// The flags of `trireme backup`.
#[derive(clap::Args, Clone, Debug)]
pub struct BackupFlags {
    /// File to write. If omitted, the backup is stored with the scheduled ones, on this master and in the S3
    /// bucket. The bucket then also gets the local volumes.
    pub file: Option<PathBuf>,
    /// Do only the scheduled work that is due. The master's agent uses this flag.
    #[arg(long, hide = true, conflicts_with = "file")]
    pub scheduled: bool,
    /// Make no backup, and list the cluster's histories on this master and in the bucket. A restore, a recovery or
    /// a copy of the cluster starts another history.
    #[arg(long, conflicts_with_all = ["file", "scheduled"])]
    pub list: bool,
    /// Make no backup, and delete the files of another history from this master and from the bucket.
    #[arg(long, value_name = "ID", conflicts_with_all = ["file", "scheduled", "list"])]
    pub delete_history: Option<String>,
    /// Delete the history even if its cluster may still be running, or may be the original of this one.
    #[arg(long, requires = "delete_history")]
    pub force: bool,
    /// First make the content of this master's password file the cluster's password.
    #[arg(long, conflicts_with_all = ["file", "scheduled", "list", "delete_history"])]
    pub change_password: bool,
    /// Output format of --list.
    #[arg(short, long, value_enum, default_value = "table", requires = "list")]
    pub output: Output,
    /// Whether to print the plan only.
    #[command(flatten)]
    pub plan: DryRun,
}

/// Saves the cluster of this master.
pub(crate) fn backup(flags: &BackupFlags, steps: &Steps, handle: &Handle) -> Result<String> {
    let setup = setup::read()?;
    if setup.host.is_worker() {
        return Err(Error::Refused(
            "a worker does not have the cluster's state: run this on a master".into(),
        ));
    }
    match (&flags.file, &flags.delete_history) {
        (Some(file), _) if file.exists() => {
            Err(Error::Refused(format!("{} exists: name another file", file.display())))
        }
        (Some(file), _) => {
            flags.plan.perform(&format!("write {}", file.display()), || to_file(&setup, file, steps, handle))
        }
        (None, Some(id)) => cleanup::delete(&Round::read()?, id, flags.force, flags.plan, handle),
        (None, None) if flags.list => cleanup::list(&Round::read()?, flags.output),
        (None, None) => {
            flags.plan.perform(&Round::read()?.describe(), || round(flags, &setup, steps, handle))
        }
    }
}

fn round(flags: &BackupFlags, setup: &Setup, steps: &Steps, handle: &Handle) -> Result<String> {
    if flags.change_password {
        steps.step("change the password", |_| volume_manager::password::change(&setup.host, handle))?;
    }
    // The backup is made all the same, with the bucket that the cluster has.
    let synced = shared::sync(&setup.host, Take::Edited, handle);
    let saved = Round::read()?.run(flags.scheduled, steps, handle)?;
    if flags.scheduled {
        return Ok(saved);
    }
    host_base::print(&saved)?;
    host_base::print(&volumes(setup, steps, handle)?)?;
    synced
        .and(shared::check(&setup.host, &sources::own_options().backup, Take::Edited, handle))
        .map(|()| String::new())
}

/// Adds the local volumes to a backup in the bucket.
fn volumes(setup: &Setup, steps: &Steps, handle: &Handle) -> Result<String> {
    let options = sources::current_options().backup;
    if options.bucket().is_none() {
        return Ok(format!("{NO_VOLUMES}\n"));
    }
    let client = handle.block_on(client::connect(&setup.host.paths.admin_conf(), "trireme"));
    let client = client.map_err(Error::api("look for local volumes"))?.kube();
    super::volume::backup::of_all_claims(&client, &options, steps, handle)
}

fn to_file(setup: &Setup, file: &Path, steps: &Steps, handle: &Handle) -> Result<String> {
    // This file is replaced if it exists, so its name must not be one that the operator uses.
    let part = file.with_added_extension("trireme-part");
    let size = steps.step("save", |_| file::save(setup, &part, file, || Ok(()), handle))?;
    Ok(format!(
        "\n{} holds the whole cluster in {size} bytes, including its Secrets and CA keys: keep it private. trireme \
         restore creates a cluster from it.\n{NO_VOLUMES}\n",
        file.display()
    ))
}
