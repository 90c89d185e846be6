//! `trireme apply`: brings the hosts of a cluster to what one file says, from any machine with SSH access to them.
//!
//! ```text
//! file ─► survey: locks, and what each host has ─► plan ─► executor: the hosts' own commands
//! ```
//!
//! Invariants:
//! - It needs no state on this machine. A plan follows from the hosts, so a second run finishes an interrupted one.
//! - A host is removed only if the file says so, and never with a claim's data or at the cost of the quorum.

mod bucket;
mod executor;
mod file;
mod kubeconfig;
mod package;
mod plan;
mod remote;
mod survey;

use std::path::PathBuf;

use host_base::{DryRun, Error, Result, Steps, consent::confirm, print};

pub use crate::file::schema;
use crate::{executor::Executor, file::ClusterFile, plan::Action, remote::Ssh, survey::Survey};

/// The flags of `trireme apply`.
#[derive(clap::Args, Clone, Debug)]
pub struct Flags {
    /// File that describes the cluster, such as cluster.yaml.
    pub file: PathBuf,
    /// SSH command, such as "ssh -i KEY -J GATEWAY". It must not prompt, so the hosts' keys must be known.
    #[arg(long, value_name = "COMMAND", default_value = "ssh")]
    pub ssh: String,
    /// Do not ask for confirmation.
    #[arg(short, long)]
    pub yes: bool,
    /// Whether to print the plan only.
    #[command(flatten)]
    pub plan: DryRun,
}

/// Returns the message for the operator.
///
/// # Errors
/// If the file or a host is unfit, or if a command on a host fails.
pub fn apply(flags: &Flags, steps: &Steps) -> Result<String> {
    let file = ClusterFile::read(&flags.file)?;
    let ssh = Ssh::new(&flags.ssh)?;
    let (survey, _locks) = steps.step("the hosts", |_| Survey::take(&file, &ssh))?;
    let actions = plan::plan(&file, &survey).map_err(|problems| refusal(&problems))?;
    print(&plan::notes(&survey).concat())?;
    // Another package or other options may be what repairs the API.
    let repairs = actions
        .iter()
        .any(|action| matches!(action, Action::Upgrade(..) | Action::Configure(_) | Action::Change(_)));
    if let Some(why) = survey.status.api_failure.as_ref().filter(|_| !repairs) {
        return Err(refusal(&[format!("the API does not answer: {why}. See trireme doctor on a master")]));
    }
    if actions.is_empty() {
        return Ok("\nThe cluster is as the file says. Nothing was changed.\n".into());
    }
    if flags.plan.dry_run {
        return Ok(DryRun::report(actions.iter().map(ToString::to_string)));
    }
    let lines: String = actions.iter().map(|action| format!("  {action}\n")).collect();
    print(&format!("\nThe plan:\n{lines}\n"))?;
    confirm("This changes the hosts.", flags.yes)?;
    Executor { file: &file, survey: &survey, ssh: &ssh, steps }.perform_all(&actions).map_err(|error| {
        Error::Refused(format!("{}\nRemove the cause, and run the same command again", error.with_cause()))
    })?;
    let password = file.password().filter(|_| survey.files.is_password_unsaved).map(|path| {
        format!(
            "Keep a copy of {} elsewhere: without it, nothing in the bucket can be restored.\n",
            path.display()
        )
    });
    Ok(format!(
        "\n{}The cluster is as the file says. For kubectl: export KUBECONFIG={}\n",
        password.unwrap_or_default(),
        file.kubeconfig.display()
    ))
}

fn refusal(problems: &[String]) -> Error {
    Error::Refused(format!("nothing was changed:\n{}", problems.join("\n")))
}
