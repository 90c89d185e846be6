//! The restic repository with the backups of local volumes, in the bucket's folder `volumes/CLUSTER`.
//!
//! A backup is one file, `/NAMESPACE_CLAIM.tar`. Its host name is the ID of the history that made it, so a copy of the
//! cluster never expires the original's.

use std::{
    io,
    path::{Path, PathBuf},
    process::{Output, Stdio},
    time::Duration,
};

use futures::{StreamExt, stream};
use jiff::Timestamp;
use serde::Deserialize;
use tokio::{
    io::AsyncWriteExt,
    process::{Child, Command},
    task::spawn_blocking,
};
use tokio_util::io::ReaderStream;

use super::{attempts::Attempts, bucket::Bucket, credentials, folder::Folder};
use crate::{
    Error, Result,
    cluster::volumes::Archive,
    config::{components::HostPaths, options::Options},
    machine::exec,
};

/// The encrypted copy of the repository's index, which saves its download for each backup.
const CACHE_DIR: &str = "/var/cache/trireme/restic";
/// The timeout of a command that moves no volume's data.
const TIMEOUT: Duration = Duration::from_secs(300);
const BUFFER_BYTES: usize = 64 << 10;

#[derive(Clone)]
pub(crate) struct Repository {
    arguments: Vec<String>,
    environment: Vec<(&'static str, String)>,
    password_file: PathBuf,
    /// The ID of the cluster's present history, once this master knows it.
    pub(crate) history: Option<String>,
    exists: bool,
}

/// A backup of a claim's volume.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
pub(crate) struct Backup {
    pub(crate) id: String,
    pub(crate) time: Timestamp,
    #[serde(rename = "hostname", default)]
    pub(crate) history: String,
    pub(crate) paths: Vec<String>,
}

/// The name of a claim's file. Neither a namespace nor a claim has an underscore in its name.
pub(crate) fn file_name(namespace: &str, claim: &str) -> String {
    format!("/{namespace}_{claim}.tar")
}

impl Repository {
    /// Checks this master's options, and that the bucket answers.
    pub(crate) async fn open() -> Result<Self> {
        spawn_blocking(|| Self::read(&Options::current())).await.map_err(Error::api("open the bucket"))?
    }

    fn read(options: &Options) -> Result<Self> {
        let (Some(bucket), Some(file)) =
            (Bucket::from_options(options)?, &options.backup.volumes_password_file)
        else {
            return Err(Error::Refused(
                "the backups of volumes are not set up on this master: set backup.s3-bucket and \
                 backup.volumes-password-file in /etc/trireme/config.yaml"
                    .into(),
            ));
        };
        check_password(file)?;
        if !exec::is_installed("restic") {
            return Err(Error::Refused(
                "the backups of volumes need restic on each master: install that package".into(),
            ));
        }
        let folder = Folder::of(options.backup.dir(), &HostPaths::standard().config.join("pki"))?;
        let bucket = bucket.folder("volumes").folder(&folder.id);
        let ((arguments, environment), history) =
            (bucket.for_restic(options), Attempts::read(&folder).history);
        Ok(Self {
            arguments,
            environment,
            password_file: file.clone(),
            history,
            exists: bucket.has("config")?,
        })
    }

    /// The backups, oldest first.
    pub(crate) async fn list(&self) -> Result<Vec<Backup>> {
        if !self.exists {
            return Ok(Vec::new());
        }
        let listed = self.run(&["snapshots", "--no-lock", "--json"], TIMEOUT).await?;
        let mut backups: Vec<Backup> =
            serde_json::from_slice(&listed).map_err(Error::api("read restic's list of backups"))?;
        backups.sort_by_key(|backup| backup.time);
        Ok(backups)
    }

    /// Creates the repository unless it exists, and checks the password.
    pub(crate) async fn prepare(&self) -> Result<()> {
        // `unlock` removes only the locks of processes that have ended.
        self.run(&[if self.exists { "unlock" } else { "init" }], TIMEOUT).await.map(drop)
    }

    /// Stores an archive with the files of the moment `time`, and returns the backup's ID.
    pub(crate) async fn save(&self, file: &str, time: Timestamp, mut archive: Archive) -> Result<String> {
        let history = self.history.as_deref().ok_or_else(|| {
            Error::Refused(
                "this master has not backed up the cluster itself yet: run trireme backup there".into(),
            )
        })?;
        let time = time.strftime("%Y-%m-%d %H:%M:%S").to_string();
        let arguments = [
            "backup",
            "--json",
            "--quiet",
            "--stdin",
            "--stdin-filename",
            &file[1..],
            "--host",
            history,
            "--time",
            &time,
        ];
        // The pipe must outlive restic, which would take its end for the end of the archive.
        let mut input;
        let mut restic = self.spawn(&arguments, Stdio::piped())?;
        input = restic.stdin.take();
        let mut ended = Box::pin(restic.wait_with_output());
        let send = async {
            while let Some((chunk, pipe)) = archive.next().await.zip(input.as_mut()) {
                if pipe.write_all(&chunk?).await.is_err() {
                    break;
                }
            }
            io::Result::Ok(())
        };
        let early = tokio::select! {
            sent = send => sent.map(|()| None).map_err(Error::api("read the volume"))?,
            output = &mut ended => Some(output),
        };
        drop(input.take());
        let printed = self.result("backup", if let Some(output) = early { output } else { ended.await })?;
        saved_id(&printed).ok_or_else(|| Error::Refused("restic has not named the new backup".into()))
    }

    /// The archive of a backup.
    pub(crate) fn load(&self, id: &str, file: &str) -> Result<Archive> {
        let mut restic = self.spawn(&["dump", "--no-lock", "--", id, file], Stdio::null())?;
        let chunks = restic.stdout.take().map(|output| ReaderStream::with_capacity(output, BUFFER_BYTES));
        let (ended, own) =
            (tokio_util::task::AbortOnDropHandle::new(tokio::spawn(restic.wait_with_output())), self.clone());
        let failure = async move {
            let error = own.result("dump", ended.await.unwrap_or_else(|error| Err(error.into()))).err()?;
            Some(Err(io::Error::other(error.with_cause())))
        };
        Ok(stream::iter(chunks).flatten().chain(stream::once(failure).filter_map(std::future::ready)).boxed())
    }

    /// Deletes backups, and the data that only they have.
    pub(crate) async fn delete(&self, ids: &[&str]) -> Result<()> {
        self.prepare().await?;
        self.run(&[&["forget", "--prune", "--quiet", "--"], ids].concat(), Duration::MAX).await.map(drop)
    }

    async fn run(&self, arguments: &[&str], limit: Duration) -> Result<Vec<u8>> {
        let output =
            tokio::time::timeout(limit, self.spawn(arguments, Stdio::null())?.wait_with_output()).await;
        self.result(arguments[0], output.unwrap_or_else(|late| Err(late.into())))
    }

    fn spawn(&self, arguments: &[&str], input: Stdio) -> Result<Child> {
        // restic shares the master's CPUs with the store.
        let mut command = Command::new("nice");
        command.arg("restic").args(&self.arguments).arg("--cache-dir").arg(CACHE_DIR);
        command.arg("--password-file").arg(&self.password_file).args(arguments);
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path))).env("TZ", "UTC");
        command.envs(self.environment.iter().map(|(name, value)| (name, value)));
        let child =
            command.stdin(input).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true).spawn();
        child.map_err(|source| Error::Program { program: "restic".into(), source })
    }

    fn result(&self, verb: &str, output: io::Result<Output>) -> Result<Vec<u8>> {
        let output = output.map_err(Error::api(format!("run restic {verb}")))?;
        let said = String::from_utf8_lossy(&output.stderr);
        let message = if output.status.success() {
            return Ok(output.stdout);
        } else if said.contains("wrong password") {
            let file = self.password_file.display();
            format!(
                "the password in {file} is not that of the volumes' backups in the bucket: put the original one there"
            )
        } else {
            let fatal = said.lines().rfind(|line| line.contains("Fatal")).or(said.lines().next());
            fatal.map_or_else(|| output.status.to_string(), exec::shorten)
        };
        Err(Error::Failed { command: format!("restic {verb}"), message })
    }
}

fn check_password(file: &Path) -> Result<()> {
    if credentials::read_private(file, "the password of the volumes' backups")?.trim().is_empty() {
        return Err(Error::Refused(format!(
            "{} is empty: write a password into it, and keep a copy",
            file.display()
        )));
    }
    Ok(())
}

/// The ID in the summary of `restic backup --json`. Some versions shorten it.
fn saved_id(printed: &[u8]) -> Option<String> {
    let mut lines = serde_json::Deserializer::from_slice(printed)
        .into_iter::<serde_json::Value>()
        .map_while(|line| line.ok());
    lines.find_map(|line| Some(line["snapshot_id"].as_str()?.to_owned()))
}
