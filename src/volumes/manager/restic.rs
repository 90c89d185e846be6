//! A restic repository with backups of local volumes, in the bucket's folder `volumes`.
//!
//! A backup is one file, `/NAMESPACE_CLAIM.tar`. Its host name is the ID of the history that made it, so a copy of the
//! cluster never expires the original's. Its tags have the volume's identity.

mod keys;
mod object;
mod sample;
pub mod series;
#[cfg(test)]
mod tests;
mod verify;

use std::{io, path::PathBuf, sync::Arc, time::Duration};

use backup::{bucket::Bucket, detached::detached, password};
use futures::{StreamExt, stream};
use host_base::{Error, Result, os::exec};
use host_config::{options::Options, paths::PASSWORD_FILE};
use jiff::Timestamp;
use process::{Limit, Output, Program};
use serde::Deserialize;
use tokio::{io::AsyncWriteExt, net::unix::pipe};
use tokio_util::io::ReaderStream;
use volume_model::backups::{Backup, Health};

use self::object::Paths;
pub use self::verify::Findings;
use super::kubelet::Archive;

/// The oldest restic that opens today's repositories, and that sends the `Content-MD5` which Object Lock requires.
const MIN_VERSION: [u32; 2] = [0, 14];
/// The timeout of a command that moves no volume's data.
const TIMEOUT: Duration = Duration::from_secs(300);
const BRIEF: Limit = Limit::Total(TIMEOUT);
/// Parts of restic's errors. Version 0.14 has one exit status for all.
const WRONG_PASSWORD: &str = "wrong password";
const LOCKED: &str = "already locked";
const BUFFER_BYTES: usize = 64 << 10;

#[derive(Clone)]
pub struct Repository {
    /// The name of its folder.
    name: String,
    arguments: Vec<String>,
    environment: Vec<(&'static str, String)>,
    password_file: PathBuf,
    bucket: Arc<Bucket>,
    exists: bool,
    paths: Paths,
}

/// An entry of `restic snapshots --json`.
#[derive(Deserialize)]
struct Listed {
    id: String,
    time: Timestamp,
    /// The ID of its only directory.
    tree: String,
    #[serde(default)]
    hostname: String,
    paths: Vec<String>,
    #[serde(default)]
    tags: Vec<String>,
}

impl Listed {
    /// `None` for a snapshot that is not of a claim.
    fn backup(&self) -> Option<Backup> {
        let tag = |key: &str| self.tags.iter().find_map(|tag| tag.strip_prefix(key)?.strip_prefix('='));
        let number = |key: &str| tag(key)?.parse().ok();
        let (namespace, name) =
            self.paths.first()?.strip_prefix('/')?.strip_suffix(".tar")?.split_once('_')?;
        Some(Backup {
            id: self.id.clone(),
            time: self.time,
            history: self.hostname.clone(),
            claim: format!("{namespace}/{name}"),
            volume: tag("volume").map(str::to_owned),
            generation: number("generation").unwrap_or_default(),
            bytes: number("bytes"),
            is_live: tag("live") == Some("true"),
            is_partial: tag("partial") == Some("true"),
            is_ephemeral: tag("ephemeral") == Some("true"),
            health: Health::Unchecked,
        })
    }
}

fn tags(backup: &Backup) -> Vec<String> {
    let tags = [
        backup.volume.as_ref().map(|volume| format!("volume={volume}")),
        Some(format!("generation={}", backup.generation)),
        backup.bytes.map(|bytes| format!("bytes={bytes}")),
        backup.is_live.then(|| "live=true".into()),
        backup.is_partial.then(|| "partial=true".into()),
        backup.is_ephemeral.then(|| "ephemeral=true".into()),
    ];
    tags.into_iter().flatten().collect()
}

/// The name of the file of the claim `NAMESPACE/NAME`. Neither part has an underscore.
fn file_name(claim: &str) -> String {
    format!("{}.tar", claim.replace('/', "_"))
}

fn bucket(options: &Options) -> Result<Bucket> {
    Bucket::from_options(options)?.ok_or_else(|| {
        Error::Refused(
            "the cluster has no bucket for the backups of volumes: set backup.s3-bucket in /etc/trireme/config.yaml".into(),
        )
    })
}

impl Repository {
    /// Checks the options, and that the bucket answers. Blocks.
    fn in_folder(name: &str, options: &Options) -> Result<Self> {
        let bucket = bucket(options)?;
        let file = options.backup.password_file();
        if !file.exists() {
            return Err(password::missing(file));
        }
        password::read(file)?;
        if !exec::is_installed("restic") {
            return Err(Error::Refused(
                "the backups of volumes need restic on each master: install that package".into(),
            ));
        }
        let bucket = Arc::new(bucket.folder("volumes").folder(name));
        let (arguments, environment) = bucket.for_restic(options);
        let exists = bucket.has("config")?;
        // A new repository in the same folder would have another key.
        if !exists && !bucket.folder("snapshots").list()?.0.is_empty() {
            return Err(Error::Refused(format!(
                "{} is missing, without which no backup of a volume opens: put an earlier version or a copy of it back. \
                 If there is none, move that folder away, and new backups begin",
                bucket.url("config")
            )));
        }
        let paths = Paths {
            cache: "/var/cache/trireme/restic".into(),
            damaged: "/var/backups/trireme-damaged".into(),
        };
        Ok(Self {
            name: name.into(),
            arguments,
            environment,
            password_file: file.into(),
            exists,
            bucket,
            paths,
        })
    }

    /// The backups, oldest first.
    async fn list(&self) -> Result<Vec<Backup>> {
        Ok(self.snapshots().await?.iter().filter_map(Listed::backup).collect())
    }

    async fn snapshots(&self) -> Result<Vec<Listed>> {
        if !self.exists {
            return Ok(Vec::new());
        }
        let printed = self.run(&["snapshots", "--no-lock", "--json"], BRIEF).await?;
        let mut listed: Vec<Listed> =
            serde_json::from_slice(&printed).map_err(Error::api("read restic's list of backups"))?;
        listed.sort_by_key(|snapshot| snapshot.time);
        Ok(listed)
    }

    /// Creates the repository unless it exists, and checks the password.
    pub async fn prepare(&self) -> Result<()> {
        check_version(&String::from_utf8_lossy(&self.run(&["version"], BRIEF).await?))?;
        // `unlock` removes only the locks of processes that have ended.
        self.run(&[if self.exists { "unlock" } else { "init" }], BRIEF).await.map(drop)
    }

    /// Removes all locks, also those of processes that may still run.
    async fn unlock(&self) -> Result<()> {
        self.run(&["unlock", "--remove-all"], BRIEF).await.map(drop)
    }

    /// Stores an archive with the properties of `backup`, and returns its ID.
    pub async fn save(&self, backup: &Backup, mut archive: Archive) -> Result<String> {
        let arguments = [
            "backup",
            "--json",
            "--quiet",
            "--stdin",
            &format!("--stdin-filename={}", file_name(&backup.claim)),
            &format!("--host={}", backup.history),
            &format!("--time={}", backup.time.strftime("%Y-%m-%d %H:%M:%S")),
            &format!("--tag={}", tags(backup).join(",")),
        ];
        // The pipe must outlive restic, which would take its end for the end of the archive.
        let (mut input, reader) = pipe::pipe()
            .and_then(|(input, reader)| Ok((input, reader.into_blocking_fd()?)))
            .map_err(Error::api("open a pipe"))?;
        let restic = self.program(&arguments, Limit::BULK).with(|command| command.stdin(reader)).start()?;
        let mut ended = Box::pin(restic.ended());
        let send = async {
            while let Some(chunk) = archive.next().await {
                if input.write_all(&chunk?).await.is_err() {
                    break;
                }
            }
            io::Result::Ok(())
        };
        let early = tokio::select! {
            sent = send => sent.map(|()| None).map_err(Error::api("read the volume"))?,
            output = &mut ended => Some(output),
        };
        drop(input);
        let printed = checked(if let Some(output) = early { output } else { ended.await }?)?;
        saved_id(&printed).ok_or_else(|| Error::Refused("restic has not named the new backup".into()))
    }

    /// The archive of a backup of the claim `NAMESPACE/NAME`.
    fn load(&self, id: &str, claim: &str) -> Result<Archive> {
        let file = &format!("/{}", file_name(claim));
        let (output, restic) =
            self.program(&["dump", "--no-lock", "--", id, file], Limit::BULK).start_piped_async()?;
        let failure = async move {
            let error = restic.ended().await.map_err(Error::from).and_then(checked).err()?;
            Some(Err(io::Error::other(error.with_cause())))
        };
        let chunks = ReaderStream::with_capacity(output, BUFFER_BYTES);
        Ok(chunks.chain(stream::once(failure).filter_map(std::future::ready)).boxed())
    }

    /// Deletes backups, and the data that only they have.
    async fn delete(&self, ids: &[&str]) -> Result<()> {
        self.prepare().await?;
        self.run(&[&["forget", "--prune", "--quiet", "--"], ids].concat(), Limit::BULK).await.map(drop)
    }

    async fn on_bucket<T: Send + 'static>(
        &self,
        call: impl FnOnce(&Bucket) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let bucket = self.bucket.clone();
        detached(move || call(&bucket)).await
    }

    async fn run(&self, arguments: &[&str], limit: Limit) -> Result<Vec<u8>> {
        checked(self.program(arguments, limit).output_async().await?)
    }

    fn program(&self, arguments: &[&str], limit: Limit) -> Program {
        // restic shares the master's CPUs with the store.
        Program::new("nice", limit).named(format!("restic {}", arguments[0])).with(|command| {
            command.arg("restic").args(&self.arguments).arg("--cache-dir").arg(&self.paths.cache);
            command.arg("--password-file").arg(&self.password_file).args(arguments);
            command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path))).env("TZ", "UTC");
            command.envs(self.environment.iter().map(|(name, value)| (name, value)))
        })
    }
}

/// The output of a restic that has succeeded.
fn checked(output: Output) -> Result<Vec<u8>> {
    let said = &output.errors;
    let message = if output.status.success() {
        return Ok(output.bytes);
    } else if said.contains(WRONG_PASSWORD) {
        format!(
            "the password is not that of the volumes' backups in the bucket: put the original one into {PASSWORD_FILE}, \
             or into the file that backup.password-file names. On a master, then run trireme backup --change-password"
        )
    } else if said.contains(LOCKED) {
        "another restic has locked the repository. The lock of one that has died is removed after 30 minutes. If you \
         are sure that none runs, remove it now: trireme volume unlock"
            .into()
    } else {
        let fatal = said
            .lines()
            .rfind(|line| line.contains("Fatal"))
            .or(said.lines().rfind(|line| line.starts_with("cannot ")))
            .or(said.lines().next());
        fatal.map_or_else(|| output.status.to_string(), process::shorten)
    };
    Err(process::Error::Failed { command: output.command, message }.into())
}

/// Checks what `restic version` prints: `restic 0.14.0 compiled with …`.
fn check_version(printed: &str) -> Result<()> {
    let version = printed.split_whitespace().nth(1).unwrap_or_default();
    let numbers: Vec<u32> = version.split('.').map_while(|number| number.parse().ok()).take(2).collect();
    if numbers.len() == 2 && numbers[..] < MIN_VERSION[..] {
        let [major, minor] = MIN_VERSION;
        return Err(Error::Refused(format!(
            "restic {version} is too old: install {major}.{minor} or a later one"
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
