//! Queries of a sandbox's store through `etcdctl`.

use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::{Sandbox, power};
use crate::{Error, Host, Result, Role, exec};

/// A member of the store.
#[derive(Debug, Deserialize)]
pub struct Member {
    /// The member ID.
    #[serde(rename = "ID")]
    pub id: u64,
    /// The URLs at which its peers reach it.
    #[serde(rename = "peerURLs")]
    pub peer_urls: Vec<String>,
    #[serde(default, rename = "isLearner")]
    is_learner: bool,
}

#[derive(Deserialize)]
struct Members {
    members: Vec<Member>,
}

#[derive(Deserialize)]
struct Range {
    header: Header,
}

#[derive(Deserialize)]
struct Header {
    revision: u64,
}

impl Sandbox {
    /// Runs `etcdctl` against the store members of `masters`, and returns its standard output.
    pub fn etcdctl(&self, masters: &[Host], words: &[&str]) -> Result<String> {
        let from = masters.iter().find(|master| !power::is_off(master));
        let from = from.ok_or_else(|| Error::Off { host: "every master".into() })?;
        let urls: Vec<String> =
            masters.iter().map(|master| format!("https://{}:2379", master.address)).collect();
        let mut all = vec![
            format!("--net=/run/netns/{}", from.namespace),
            "etcdctl".into(),
            format!("--endpoints={}", urls.join(",")),
            format!("--cacert={}", from.path("pki/etcd/ca.crt")),
            format!("--cert={}", from.path("pki/etcd/healthcheck-client.crt")),
            format!("--key={}", from.path("pki/etcd/healthcheck-client.key")),
        ];
        all.extend(words.iter().map(|word| (*word).to_owned()));
        Ok(exec::run("nsenter", &all)?)
    }

    fn etcdctl_json<T: DeserializeOwned>(&self, masters: &[Host], words: &[&str]) -> Result<T> {
        let text = self.etcdctl(masters, &[words, &["-w", "json"]].concat())?;
        serde_json::from_str(&text).map_err(Error::api(format!("read the output of etcdctl {}", words[0])))
    }

    /// All masters.
    pub fn masters(&self) -> Vec<Host> {
        self.layout.with_role(Role::Master)
    }

    /// The store's members, according to one of `masters`.
    pub fn members(&self, masters: &[Host]) -> Result<Vec<Member>> {
        Ok(self.etcdctl_json::<Members>(masters, &["member", "list"])?.members)
    }

    /// Succeeds if every master has a voting member that answers.
    pub fn store_health(&self) -> Result<std::result::Result<(), String>> {
        let masters = self.masters();
        let voters = self.members(&masters)?.iter().filter(|member| !member.is_learner).count();
        if voters != masters.len() {
            return Ok(Err(format!("the store has {voters} voting members for {} masters", masters.len())));
        }
        self.etcdctl(&masters, &["endpoint", "health"]).map(|_| Ok(()))
    }

    /// Compacts the store up to its current revision.
    pub fn compact_store(&self) -> Result<()> {
        self.etcdctl(&self.masters(), &["compact", &self.store_revision()?.to_string()]).map(drop)
    }

    fn store_revision(&self) -> Result<u64> {
        Ok(self.etcdctl_json::<Range>(&self.masters(), &["get", "/"])?.header.revision)
    }

    /// Checks that all members have the same data hash at the current revision, and returns that hash. A
    /// member that has not reached this revision answers with an error.
    pub fn store_hash(&self) -> Result<std::result::Result<String, String>> {
        let (masters, revision) = (self.masters(), self.store_revision()?);
        let text = self.etcdctl(&masters, &["endpoint", "hashkv", "--rev", &revision.to_string()])?;
        let hashes: Vec<&str> = text.lines().filter_map(|line| line.split(", ").nth(1)).collect();
        Ok(if hashes.len() == masters.len() && hashes.iter().all(|hash| *hash == hashes[0]) {
            Ok(format!("{} at revision {revision}", hashes[0]))
        } else {
            Err(format!("the hashes at revision {revision} differ: {text}"))
        })
    }
}
