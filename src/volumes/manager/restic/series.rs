//! A cluster's repositories. restic cannot replace the key that encrypts a repository, so each change of the password
//! begins another one.
//!
//! ```text
//! volumes/CLUSTER      the first repository
//! volumes/CLUSTER.N    a later one, from 2 on
//! ```
//!
//! Invariants:
//! - Only the newest repository gets backups. Those in the others are restored, checked and expired where they are.
//! - A former password stops opening the repositories only when the newest has a key that it never opened.

use std::collections::{BTreeMap, BTreeSet};

use backup::{detached::detached, folder::Folder};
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
    number: u64,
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

fn open_numbered(cluster: &str, number: u64, options: &Options) -> Result<Repository> {
    let name = if number == 1 { cluster.to_owned() } else { format!("{cluster}.{number}") };
    Repository::in_folder(&name, options)
}

/// The numbers of a cluster's later repositories among the names of folders.
fn later_numbers(cluster: &str, folders: &BTreeSet<String>) -> BTreeSet<u64> {
    let number = |name: &String| name.strip_prefix(cluster)?.strip_prefix('.')?.parse::<u32>().ok();
    folders.iter().filter_map(number).filter(|number| *number > 1).map(u64::from).collect()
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
        let newest = open_numbered(id, 1, options)?;
        let mut all =
            Self { earlier: Vec::new(), newest, number: 1, cluster: id.into(), options: options.clone() };
        for number in later_numbers(id, &super::bucket(options)?.folder("volumes").folders()?) {
            all.go_on_to(number)?;
        }
        // An interrupted creation leaves only a key. With a second one of the same password, restic would take either,
        // and fail at random.
        if !all.newest.exists && !all.newest.bucket.folder("keys").list()?.0.is_empty() {
            all.go_on_to(all.number + 1)?;
        }
        Ok(all)
    }

    fn go_on_to(&mut self, number: u64) -> Result<()> {
        let former =
            std::mem::replace(&mut self.newest, open_numbered(&self.cluster, number, &self.options)?);
        self.earlier.extend(former.exists.then_some(former));
        self.number = number;
        Ok(())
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
        for repository in self.all() {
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

    /// Whether a password opens the last repository that exists. Any does before the first.
    pub(crate) async fn accepts(&self, password: &str) -> Result<bool> {
        self.existing().pop().unwrap_or(&self.newest).accepts(password).await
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
        let cluster = self.cluster.clone();
        let options = self.options.clone();
        let number = self.number + 1;
        let next = detached(move || open_numbered(&cluster, number, &options)).await?;
        Repository { paths: self.newest.paths.clone(), ..next }.prepare().await
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt};

    use super::*;
    use crate::restic::Paths;
    use mock_bucket::Mock;

    #[test]
    fn only_numbered_folders_of_the_cluster_are_its_later_repositories() {
        let folders =
            ["c", "c.1", "c.10", "c.2", "c.2.old", "c.later", "cc.3", "d.4"].map(String::from).into();
        assert_eq!(later_numbers("c", &folders), [2, 10].into());
    }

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
        let interrupt = |name: &str| {
            mock.service.lock().insert(&format!("volumes/{name}/keys/{:064}", 0), b"{}".to_vec())
        };
        let names = || Vec::from_iter(open().all().map(|one| (one.name.clone(), one.exists)));
        interrupt("c");
        mock.runtime.block_on(open().newest().prepare()).unwrap();
        interrupt("c.3");
        assert_eq!(names(), [("c.2".into(), true), ("c.4".into(), false)]);
        assert!(!mock.runtime.block_on(open().accepts("another one")).unwrap());
        mock.runtime.block_on(open().newest().prepare()).unwrap();
        assert_eq!(names(), [("c.2".into(), true), ("c.4".into(), true)]);
    }
}
