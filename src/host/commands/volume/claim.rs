//! The claim that a command is about: finding its volume, and following the volume manager's work on it.

use std::{fmt, time::Duration};

use host_base::{
    DryRun, Error, Result,
    waiting::{self, retry},
};
use kube::Client;
use volume_manager::{notes, survey::Survey};
use volume_model::Volume;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// For how long a command that follows the volume manager's work goes on while the API does not answer.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// A claim on the command line.
#[derive(clap::Args, Clone, Debug)]
pub struct ClaimName {
    /// Name of the claim.
    pub claim: String,
    /// Namespace of the claim.
    #[arg(short, long, default_value = "default")]
    pub namespace: String,
}

/// The flags of a command that changes a claim.
#[derive(clap::Args, Clone, Debug)]
pub struct ClaimFlags {
    /// The claim.
    #[command(flatten)]
    pub claim: ClaimName,
    /// Whether to print the plan only.
    #[command(flatten)]
    pub plan: DryRun,
}

impl ClaimName {
    /// The claim's volume, with the survey that has it.
    pub(super) async fn find(&self, client: &Client) -> Result<(Survey, Volume)> {
        let survey = Box::pin(Survey::take(client)).await?;
        let name = self.to_string();
        let is_own =
            |volume: &&Volume| volume.claim_name() == name && notes::is_bound(&survey.objects[&volume.name]);
        let volume = survey.world.volumes.values().find(is_own).cloned().ok_or_else(|| {
            Error::Refused(format!(
                "the claim {name} has no local volume: for one that was deleted, run trireme undo, or create it with its pod again"
            ))
        })?;
        Ok((survey, volume))
    }
}

impl fmt::Display for ClaimName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.claim)
    }
}

/// Repeats a read until the API answers it.
pub(super) async fn poll<T>(read: impl AsyncFn() -> Result<T>) -> Result<T> {
    let found = retry(OUTAGE_TIMEOUT, waiting::INTERVAL, read).await;
    found.map_err(|error| Error::Refused(format!("{}. A master goes on with the work", error.with_cause())))
}
