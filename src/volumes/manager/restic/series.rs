//! A cluster's repositories. restic cannot replace the key that encrypts a repository, so each change of the password
//! begins another one.
//!
//! ```text
//! volumes/CLUSTER            the first repository
//! volumes/CLUSTER.N          a later one, from 2 on
//! volumes/CLUSTER.later/N    says that it is in use
//! ```
//!
//! Invariants:
//! - Only the newest repository gets backups. Those in the others are restored, checked and expired where they are.
//! - A former password stops opening the repositories only when the newest has a key that it never opened.

use std::collections::BTreeMap;

use backup::{bucket::Bucket, detached::detached, folder::Folder};
use host_base::Result;
use host_config::{options::Options, paths::HostPaths};
use jiff::Timestamp;
use machine::sources;
use serde::{Deserialize, Serialize};
use volume_model::backups::Backup;

use super::{Findings, Repository, verify};
use crate::kubelet::Archive;

pub struct Repositories {
    /// The oldest first.
    earlier: Vec<Repository>,
    newest: Repository,
    /// The newest one's number.
    number: u32,
    cluster: String,
    options: Options,
}

/// The checks' progress in all repositories.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Progress {
    #[serde(flatten)]
    first: verify::Progress,
    /// By the repository's folder.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    later: BTreeMap<String, verify::Progress>,
}

fn marks(root: &Bucket, cluster: &str) -> Bucket {
    root.folder("volumes").folder(&format!("{cluster}.later"))
}

impl Repositories {
    /// Checks this master's options, and that the bucket answers.
    pub async fn open() -> Result<Self> {
        let open = || {
            let options = sources::current_options();
            let folder = Folder::of(options.backup.dir(), &HostPaths::standard().pki())?;
            Self::of_cluster(&folder.id, &options)
        };
        detached(open).await
    }

    /// As [`Self::open`], for the cluster with this ID. Blocks.
    pub fn of_cluster(id: &str, options: &Options) -> Result<Self> {
        let mut newest = Repository::in_folder(id, options)?;
        let (listed, _) = marks(&super::bucket(options)?, id).list()?;
        let mut numbers: Vec<u32> = listed.iter().filter_map(|mark| mark.key.parse().ok()).collect();
        numbers.sort_unstable();
        let mut earlier = Vec::new();
        for number in &numbers {
            earlier.push(std::mem::replace(
                &mut newest,
                Repository::in_folder(&format!("{id}.{number}"), options)?,
            ));
        }
        let number = numbers.pop().unwrap_or(1);
        Ok(Self { earlier, newest, number, cluster: id.into(), options: options.clone() })
    }

    #[cfg(test)]
    pub(super) fn with_paths(mut self, paths: &super::Paths) -> Self {
        self.earlier.iter_mut().chain([&mut self.newest]).for_each(|one| one.paths = paths.clone());
        self
    }

    fn all(&self) -> impl Iterator<Item = &Repository> {
        self.earlier.iter().chain([&self.newest])
    }

    fn existing(&self) -> Vec<&Repository> {
        self.all().filter(|one| one.exists).collect()
    }

    /// The repository that gets new backups.
    pub fn newest(&self) -> &Repository {
        &self.newest
    }

    /// The backups, oldest first.
    pub async fn list(&self) -> Result<Vec<Backup>> {
        let mut backups = Vec::new();
        for repository in self.existing() {
            backups.extend(repository.list().await?);
        }
        backups.sort_by_key(|backup| backup.time);
        Ok(backups)
    }

    /// The archive of a backup of the claim `NAMESPACE/NAME`.
    pub async fn load(&self, id: &str, claim: &str) -> Result<Archive> {
        for repository in &self.earlier {
            // A repository that cannot be read must not keep another one's backup from being restored.
            if repository.list().await.is_ok_and(|all| all.iter().any(|backup| backup.id.starts_with(id))) {
                return repository.load(id, claim);
            }
        }
        self.newest.load(id, claim)
    }

    /// Deletes backups, and the data that only they have.
    pub async fn delete(&self, ids: &[&str]) -> Result<()> {
        for repository in self.existing() {
            let backups = repository.list().await?;
            let own: Vec<&str> =
                backups.iter().map(|backup| &*backup.id).filter(|id| ids.contains(id)).collect();
            if !own.is_empty() {
                repository.delete(&own).await?;
            }
        }
        Ok(())
    }

    /// Removes all locks, also those of processes that may still run.
    pub async fn unlock(&self) -> Result<()> {
        for repository in self.existing() {
            repository.unlock().await?;
        }
        Ok(())
    }

    /// Reads the objects that are due, and examines and repairs the repositories. Fails while an object cannot be read.
    pub async fn check(&self, progress: &mut Progress, now: Timestamp) -> Result<Findings> {
        let mut findings = Findings::default();
        for repository in self.earlier.iter().chain([&self.newest]) {
            let own = if repository.name == self.cluster {
                &mut progress.first
            } else {
                progress.later.entry(repository.name.clone()).or_default()
            };
            findings.add(repository.check(own, now).await?);
        }
        Ok(findings)
    }

    /// Runs `restic check`, reads a sample of about `bytes`, and changes nothing. Fails for a corrupt object.
    pub async fn examine(&self, bytes: u64) -> Result<Findings> {
        let mut findings = Findings::default();
        let existing = self.existing();
        for repository in &existing {
            findings.add(repository.examine().await?);
            repository.read_sample(bytes / existing.len() as u64).await?;
        }
        Ok(findings)
    }

    /// Whether a password opens the newest repository. Any does before that exists.
    pub(crate) async fn accepts(&self, password: &str) -> Result<bool> {
        self.newest.accepts(password).await
    }

    /// Lets a further password open all backups.
    pub(crate) async fn add_password(&self, password: &str) -> Result<()> {
        for repository in self.existing() {
            repository.add_password(password).await?;
        }
        Ok(())
    }

    /// Ends the access with these passwords. Whoever has one, and a copy of its key, reads no later backup.
    pub(crate) async fn remove_passwords(&self, passwords: &[String]) -> Result<()> {
        for password in passwords {
            if self.newest.exists && self.newest.accepts(password).await? {
                self.begin_next().await?;
                break;
            }
        }
        for repository in self.existing() {
            repository.remove_passwords(passwords).await?;
        }
        Ok(())
    }

    async fn begin_next(&self) -> Result<()> {
        let (cluster, options) = (self.cluster.clone(), self.options.clone());
        let marks = marks(&super::bucket(&options)?, &cluster);
        let mut number = self.number;
        let find_free = move || loop {
            number += 1;
            // An interrupted change may have left an empty repository, or only its key. With a second key of the same
            // password, restic would take either, and fail at random.
            let next = Repository::in_folder(&format!("{cluster}.{number}"), &options)?;
            if !next.exists && next.bucket.folder("keys").list()?.0.is_empty() {
                return Ok((number, next));
            }
        };
        let (number, next) = detached(find_free).await?;
        Repository { paths: self.newest.paths.clone(), ..next }.prepare().await?;
        detached(move || marks.put(&number.to_string(), b"in use\n").map(drop)).await
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt};

    use super::*;
    use crate::restic::Paths;
    use mock_bucket::Mock;

    #[test]
    #[ignore = "needs restic"]
    fn a_repository_whose_creation_was_interrupted_is_passed_over() {
        let mut mock = Mock::start();
        let password = mock.dir.path().join("password");
        fs::write(&password, "correct horse").unwrap();
        fs::set_permissions(&password, fs::Permissions::from_mode(0o600)).unwrap();
        mock.options.backup.password_file = Some(password);
        let paths = Paths { cache: mock.dir.path().join("cache"), damaged: mock.dir.path().join("damaged") };
        let open = || Repositories::of_cluster("c", &mock.options).unwrap().with_paths(&paths);
        // restic writes the key first, and the configuration last.
        mock.service.lock().insert(&format!("volumes/c.2/keys/{:064}", 0), b"{}".to_vec());
        mock.runtime.block_on(open().begin_next()).unwrap();
        let all = open();
        assert_eq!((&*all.newest.name, all.newest.exists), ("c.3", true));
    }
}
