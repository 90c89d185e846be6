//! Add-ons: the manifests in a folder on each master, and how conflicts between masters are resolved.
//!
//! Each master publishes a [`Record`] of the objects in its files. If an object has several versions, the one
//! in the most recently modified file wins. All masters decide from the same records, so they never undo each
//! other's writes, and a master that is down keeps its claims.

use std::collections::{BTreeMap, BTreeSet};

use host_base::{Error, Result};
use host_config::components::{Host, Master};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use kube::{
    Api, Client,
    api::{ListParams, Patch, PatchParams},
};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::store_members::StoreClient;

pub mod built_in;
pub mod grants;
pub mod ingress;
pub mod manifest;

/// The field manager of server-side apply, the same on all masters.
pub const FIELD_MANAGER: &str = "trireme-addons";
/// The type and label of the Secrets that hold the masters' records. Secrets are used because a record
/// contains digests of manifests, from which a password in a manifest could be guessed.
const RECORD_TYPE: &str = "trireme.local/addons";

/// A master's statement that one of its manifest files defines an object, and which version of it.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Claim {
    pub file: String,
    pub modified: Timestamp,
    pub digest: String,
}

/// An error in a manifest file.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Failure {
    pub file: String,
    pub message: String,
    pub since: Timestamp,
}

/// The objects and errors in one master's folder.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Record {
    /// The master's claim to each object, keyed by [`manifest::Object::key`].
    pub claims: BTreeMap<String, Claim>,
    pub failures: Vec<Failure>,
}

/// A file of one master whose objects are overridden by another master's.
#[derive(Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Overridden<'a> {
    pub master: &'a str,
    pub file: &'a str,
    pub by_master: &'a str,
    pub by_file: &'a str,
}

/// The records of all masters, by name.
#[derive(Debug, Default)]
pub struct Records(pub BTreeMap<String, Record>);

impl Records {
    /// Reads the records, on the master `host`. Records of former masters are ignored.
    pub async fn read(client: &Client, host: &Host) -> Result<Self> {
        // The store is queried because the local list of masters lags, and a new master's claims must count
        // immediately.
        let masters = StoreClient::connect(&host.paths.pki(), host.address).await?.masters().await?;
        let secrets = secrets(client).list(&ListParams::default().labels(RECORD_TYPE)).await;
        let secrets = secrets.map_err(Error::api("read the masters' records of add-ons"))?.items;
        let record = |master: &Master| {
            let name = Some(secret_name(&master.name));
            let data = secrets.iter().find(|secret| secret.metadata.name == name)?.data.as_ref()?;
            Some((master.name.clone(), serde_json::from_slice(&data.get("record")?.0).ok()?))
        };
        Ok(Self(masters.iter().filter_map(record).collect()))
    }

    /// Replaces the record of `master`, unless it is unchanged.
    pub async fn publish(&mut self, client: &Client, master: &str, record: &Record) -> Result<()> {
        if self.0.get(master).unwrap_or(&Record::default()) == record {
            return Ok(());
        }
        let name = secret_name(master);
        let secret = json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": { "name": name, "labels": { RECORD_TYPE: "" } },
            "type": RECORD_TYPE,
            "data": { "record": k8s_openapi::ByteString(json!(record).to_string().into_bytes()) },
        });
        let (parameters, patch) = (PatchParams::apply(FIELD_MANAGER).force(), Patch::Apply(secret));
        let written = secrets(client).patch(&name, &parameters, &patch).await;
        written.map_err(Error::api("publish this master's record of add-ons"))?;
        self.0.insert(master.into(), record.clone());
        Ok(())
    }

    /// The version of an object that is to be applied, and a master that has it.
    pub fn winner(&self, key: &str) -> Option<(&str, &Claim)> {
        let claims = self.0.iter().filter_map(|(master, record)| Some((&**master, record.claims.get(key)?)));
        claims.max_by_key(|(master, claim)| (claim.modified, *master))
    }

    /// Whether a file of any master, other than the built-in one, defines an object.
    pub fn has_file_for(&self, key: &str) -> bool {
        self.0.values().filter_map(|record| record.claims.get(key)).any(|claim| claim.file != ingress::FILE)
    }

    /// The files that lose against another master's. The built-in one is meant to be overridden.
    pub fn overridden(&self) -> BTreeSet<Overridden<'_>> {
        let claims =
            self.0.iter().flat_map(|(master, record)| record.claims.iter().map(move |c| (master, c)));
        let claims = claims.filter(|(_, (_, claim))| claim.file != ingress::FILE);
        let lost = claims.filter_map(|(master, (key, claim))| {
            let (by_master, winner) = self.winner(key).filter(|(_, winner)| winner.digest != claim.digest)?;
            Some(Overridden { master, file: &claim.file, by_master, by_file: &winner.file })
        });
        lost.collect()
    }
}

fn secrets(client: &Client) -> Api<Secret> {
    Api::namespaced(client.clone(), "kube-system")
}

fn secret_name(master: &str) -> String {
    format!("trireme-addons-{master}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_that_was_modified_last_wins() {
        let check = |versions: &[(&str, i64, &str)], winner: &str, overridden: &[&str]| {
            let record = |(master, second, digest): &(&str, i64, &str)| {
                let modified = Timestamp::from_second(*second).unwrap();
                let claim = Claim { file: "a.yaml".into(), modified, digest: (*digest).into() };
                ((*master).into(), Record { claims: [("Pod a".into(), claim)].into(), failures: Vec::new() })
            };
            let records = Records(versions.iter().map(record).collect());
            assert_eq!(records.winner("Pod a").unwrap().1.digest, winner);
            assert_eq!(records.overridden().iter().map(|one| one.master).collect::<Vec<_>>(), overridden);
        };
        check(&[("m2", 1, "only")], "only", &[]);
        check(&[("m1", 1, "same"), ("m2", 2, "same")], "same", &[]);
        check(&[("m1", 9, "new"), ("m2", 2, "old"), ("m3", 1, "new")], "new", &["m2"]);
        check(&[("m1", 5, "one"), ("m2", 5, "other")], "other", &["m1"]);
    }
}
