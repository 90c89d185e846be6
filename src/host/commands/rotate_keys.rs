//! `trireme certs rotate-keys`: replaces the keys that encrypt stored objects and that sign service account tokens.
//!
//! Invariants:
//! - Every master accepts the new keys before any master uses them.
//! - An encryption key is removed only after its objects were written again, and never from a master that encrypts with it.
//! - An interrupted rotation continues when the command is run again.

use std::{fs, io, path::Path, time::Duration};

use cluster::{
    api::connect_locally,
    ca_transfer,
    rewrite::{self, Migration},
};
use host_base::{DryRun, Error, Result, StepProgress, Steps, waiting::poll};
use host_config::{setup::Setup, units::Unit};
use machine::{
    converge::Lock,
    keys,
    records::{journal::Entry, setup},
};
use pki::{ENCRYPTION_CONFIG_FILE, Files, NewKeys, TOKEN_KEYS_FILE};
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;

use crate::{
    restart,
    rolling::{self, Rollout, Ssh},
};

/// The time within which kubelets renew the usual tokens of pods.
const TOKEN_RENEWAL: Duration = Duration::from_secs(3600);
const REWRITE_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The flags of `trireme certs rotate-keys`.
#[derive(clap::Args, Clone, Debug)]
pub struct RotateKeysFlags {
    /// Stop accepting tokens that the old key has signed. Use this in a second run, an hour after the first: pods have
    /// new tokens by then.
    #[arg(long)]
    pub finish: bool,
    /// Do not wait for that hour, as after a theft. Pods that use the API must then be restarted.
    #[arg(long, requires = "finish")]
    pub now: bool,
    /// Whether to print the plan only.
    #[command(flatten)]
    pub plan: DryRun,
    /// SSH access to the other masters.
    #[command(flatten)]
    pub ssh: Ssh,
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
enum Stage {
    /// Each master restarts with these files. `effect` completes the sentence "The master …".
    Install { effect: String, files: Files },
    /// The objects of a resource are written with the present encryption key.
    Rewrite(String),
    /// The tokens in Secrets are signed again.
    RenewTokens,
}

/// The journal's entry.
#[derive(Debug, Deserialize, Serialize)]
struct Rotation {
    /// The masters at the beginning. A later one has missed stages.
    masters: Vec<String>,
    stages: Vec<Stage>,
}

/// Runs the remaining stages of a rotation, or those of a new one.
pub(crate) fn rotate(flags: &RotateKeysFlags, steps: &Steps, handle: &Handle) -> Result<String> {
    let setup = setup::read()?;
    let mut masters = Rollout::of_masters(&setup, &flags.ssh, handle)?;
    restart::check(&setup)?;
    let mut rotation = match unfinished(flags)? {
        Some(rotation) => rotation,
        None => Rotation { masters: masters.names(), stages: plan(&setup.host.paths.pki(), flags)? },
    };
    if flags.plan.dry_run {
        return Ok(DryRun::report(rotation.stages.iter().flat_map(|stage| match stage {
            Stage::Install { effect, .. } => masters.preview(effect),
            other => vec![other.title()],
        })));
    }
    let mut renewed = Vec::new();
    while let Some(stage) = rotation.stages.first() {
        if let Some(new) = masters.names().iter().find(|name| !rotation.masters.contains(name)) {
            return abandon(&format!("{new} has joined during the rotation"));
        }
        Entry::KeyRotation.record().write(&rotation)?;
        let done = stage.run(&setup, &masters, &flags.ssh, steps, handle).and_then(|secrets| {
            renewed.extend(secrets);
            Rollout::of_masters(&setup, &flags.ssh, handle)
        });
        masters =
            done.map_err(|error| Error::Refused(format!("{error}. No key was lost; run the command again")))?;
        rotation.stages.remove(0);
    }
    Entry::KeyRotation.record().remove()?;
    Ok(report(flags.finish, &renewed))
}

/// Ends a rotation that cannot go on. The next one keeps the keys that this one has added.
fn abandon<T>(why: &str) -> Result<T> {
    Entry::KeyRotation.record().remove()?;
    Err(Error::Refused(format!("{why}. The old keys stay, and a new rotation is needed")))
}

fn report(is_finished: bool, renewed: &[String]) -> String {
    if !is_finished {
        return "\nAll masters use the new keys. Pods get new tokens within an hour. Then end the old ones:\n\n  trireme \
                certs rotate-keys --finish\n"
            .into();
    }
    let copies = format!("Replace your copies of the tokens in these Secrets: {}\n", renewed.join(", "));
    format!(
        "\nTokens of the old key are no longer accepted.\n{}",
        if renewed.is_empty() { "" } else { &copies }
    )
}

/// The rotation to resume.
fn unfinished(flags: &RotateKeysFlags) -> Result<Option<Rotation>> {
    let Some(left) = Entry::KeyRotation.record().read::<Rotation>()? else { return Ok(None) };
    let is_finishing = matches!(left.stages.last(), Some(Stage::RenewTokens));
    let flag = if is_finishing { " --finish" } else { "" };
    let why =
        format!("a rotation on this master is incomplete: run trireme certs rotate-keys{flag} to resume it");
    if is_finishing == flags.finish { Ok(Some(left)) } else { Err(Error::Refused(why)) }
}

fn plan(pki: &Path, flags: &RotateKeysFlags) -> Result<Vec<Stage>> {
    let install = |effect: &str, files| Stage::Install { effect: effect.into(), files };
    if flags.finish {
        let nothing =
            || Error::Refused("there is nothing to finish: run the command without --finish first".into());
        let files = pki::without_old_token_keys(pki)?.ok_or_else(nothing)?;
        if !flags.now {
            check_tokens_renewed(&pki.join(TOKEN_KEYS_FILE))?;
        }
        return Ok(vec![install("accepts only new tokens", files), Stage::RenewTokens]);
    }
    let NewKeys { accepted, used, encrypted, rewritten } = pki::new_keys(pki)?;
    let first = [install("accepts the new keys", accepted), install("uses the new keys", used)];
    let last = install("lacks the old encryption key", rewritten);
    Ok(first.into_iter().chain(encrypted.into_iter().map(Stage::Rewrite)).chain([last]).collect())
}

fn check_tokens_renewed(file: &Path) -> Result<()> {
    let written = fs::metadata(file).and_then(|found| found.modified()).map_err(Error::file("read", file))?;
    let left = TOKEN_RENEWAL.saturating_sub(written.elapsed().unwrap_or_default());
    if left.is_zero() {
        return Ok(());
    }
    Err(Error::Refused(format!(
        "pods may still have tokens of the old key, and nothing was changed: wait {} minutes, or add --now and then \
         restart the pods that use the API",
        left.as_secs().div_ceil(60)
    )))
}

impl Stage {
    fn title(&self) -> String {
        match self {
            Self::Install { effect, .. } => effect.clone(),
            Self::Rewrite(resource) => format!("encrypt all {resource} again"),
            Self::RenewTokens => "renew the tokens in Secrets".into(),
        }
    }

    /// Returns the Secrets whose tokens were renewed.
    fn run(
        &self,
        setup: &Setup,
        masters: &Rollout,
        ssh: &Ssh,
        steps: &Steps,
        handle: &Handle,
    ) -> Result<Vec<String>> {
        let client = handle.block_on(connect_locally(&setup.host))?;
        // A master that joined with the uploaded keys would lack the new ones.
        handle.block_on(ca_transfer::delete_secret(&client))?;
        match self {
            Self::Install { effect, files } => {
                let text = serde_json::to_vec(files).map_err(Error::api("write the keys"))?;
                masters.for_each_host(effect, steps, handle, |target| {
                    rolling::execute(
                        ssh,
                        target,
                        "trireme certs take-keys",
                        std::io::Cursor::new(text.clone()),
                    )
                    .map(drop)
                })?;
            }
            Self::Rewrite(resource) => rewrite(&client, resource, steps, handle)?,
            Self::RenewTokens => {
                return steps.step(&self.title(), |_| handle.block_on(rewrite::secret_tokens(&client)));
            }
        }
        Ok(Vec::new())
    }
}

/// Writes the objects of a resource with the present encryption key.
pub(super) fn rewrite(client: &kube::Client, resource: &str, steps: &Steps, handle: &Handle) -> Result<()> {
    let title = Stage::Rewrite(resource.into()).title();
    steps.step(&title, |progress| handle.block_on(migrate(client, resource, progress)))
}

async fn migrate(client: &kube::Client, resource: &str, progress: &mut StepProgress) -> Result<()> {
    let migration = Migration::begin(client, resource).await?;
    let is_rewritten =
        poll(resource, REWRITE_TIMEOUT, POLL_INTERVAL, progress, async || migration.outcome().await).await?;
    migration.delete().await?;
    if is_rewritten {
        return Ok(());
    }
    abandon(&format!(
        "{ENCRYPTION_CONFIG_FILE} lists {resource}, which the API does not serve. Remove it there on all masters"
    ))
}

/// Installs the files from standard input, and restarts this master's control plane with them.
pub(crate) fn install_from_stdin(steps: &Steps, handle: &Handle) -> Result<String> {
    let misuse = || Error::Refused("this command is only for use by trireme certs rotate-keys".into());
    let files: Files = serde_json::from_reader(io::stdin()).map_err(|_| misuse())?;
    let setup = setup::read()?;
    let is_key = |file: &String| [ENCRYPTION_CONFIG_FILE, TOKEN_KEYS_FILE].contains(&file.as_str());
    if setup.host.is_worker() || !files.keys().all(is_key) {
        return Err(misuse());
    }
    install(&files, steps, handle)?;
    Ok(format!("\n{} has the new keys.\n", setup.host.name))
}

/// Restarts this master's control plane with these files below `pki/`.
pub(super) fn install(files: &Files, steps: &Steps, handle: &Handle) -> Result<()> {
    let lock = Lock::wait()?;
    let setup = setup::read()?;
    restart::check(&setup)?;
    let pki = setup.host.paths.pki();
    let present = fs::read_to_string(pki.join(ENCRYPTION_CONFIG_FILE)).ok();
    let both = present.zip(files.get(ENCRYPTION_CONFIG_FILE));
    if both.is_some_and(|(present, new)| !pki::keeps_encrypting_keys(&present, new)) {
        return Err(Error::Refused(format!(
            "this master encrypts with a key that the rotation lacks. Add that key to {ENCRYPTION_CONFIG_FILE} on the master \
             that rotates, and delete {} there",
            Entry::KeyRotation.file().display()
        )));
    }
    files.iter().try_for_each(|(file, text)| keys::write(&pki, file, text))?;
    let restart = |unit| restart::one(unit, &setup, steps, handle);
    lock.converge_and_restart(&setup, &[Unit::ControlPlane], &restart)
}
