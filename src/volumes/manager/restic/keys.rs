//! The passwords that open the repository. restic has a key for each.

use std::{io::Write, time::Duration};

use host_base::{Error, Result, waiting::retry};
use process::Output;
use serde::Deserialize;
use tempfile::NamedTempFile;

use super::{BRIEF, LOCKED, Repository, TIMEOUT, WRONG_PASSWORD, checked};

const LOCK_RETRY: Duration = Duration::from_millis(500);

/// An entry of `restic key list --json`.
#[derive(Deserialize)]
struct Key {
    id: String,
    current: bool,
}

impl Repository {
    /// Whether a password opens the repository. Any does before that exists.
    pub(super) async fn accepts(&self, password: &str) -> Result<bool> {
        Ok(!self.exists || self.key_of(password).await?.is_some())
    }

    /// Lets a further password open the repository.
    pub(super) async fn add_password(&self, password: &str) -> Result<()> {
        if self.accepts(password).await? {
            return Ok(());
        }
        let file = file_with(password)?;
        self.edit_keys(&["key", "add", &format!("--new-password-file={}", file.path().display())]).await
    }

    /// Ends the access with these passwords.
    pub(super) async fn remove_passwords(&self, passwords: &[String]) -> Result<()> {
        for password in passwords.iter().filter(|_| self.exists) {
            while let Some(id) = self.key_of(password).await? {
                self.edit_keys(&["key", "remove", &id]).await?;
            }
        }
        Ok(())
    }

    /// The ID of a key that a password opens.
    async fn key_of(&self, password: &str) -> Result<Option<String>> {
        let file = file_with(password)?;
        let opened = Self { password_file: file.path().into(), ..self.clone() };
        let output = opened.when_unlocked(&["key", "list", "--json"]).await?;
        if output.errors.contains(WRONG_PASSWORD) {
            return Ok(None);
        }
        let keys: Vec<Key> =
            serde_json::from_slice(&checked(output)?).map_err(Error::api("read restic's keys"))?;
        Ok(keys.into_iter().find(|key| key.current).map(|key| key.id))
    }

    async fn edit_keys(&self, arguments: &[&str]) -> Result<()> {
        checked(self.when_unlocked(arguments).await?).map(drop)
    }

    /// Runs a command as soon as no backup or check holds the repository's lock.
    async fn when_unlocked(&self, arguments: &[&str]) -> Result<Output> {
        let attempt = async || match self.program(arguments, BRIEF).output_async().await {
            Ok(output) if output.errors.contains(LOCKED) => Err(output),
            done => Ok(done),
        };
        Ok(retry(TIMEOUT, LOCK_RETRY, attempt).await.unwrap_or_else(Ok)?)
    }
}

/// restic would take a byte-order mark in the operator's own file for a part of a new password.
fn file_with(password: &str) -> Result<NamedTempFile> {
    let file = NamedTempFile::new().and_then(|mut file| file.write_all(password.as_bytes()).map(|()| file));
    file.map_err(Error::api("give restic a password"))
}
