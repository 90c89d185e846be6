//! The histories that a cluster's volumes have lived in. Only their backups are restored without being named.

use std::{collections::BTreeMap, fs, path::PathBuf};

use host_base::{Error, Result, error::warn};
use host_config::components::Host;
use jiff::Timestamp;
use machine::{records::setup, sources};
use pki::Mode;
use tokio::{runtime::Handle, task::spawn_blocking};
use volume_model::backups::Lineage;

use super::{attempts::Attempts, folder::Folder, kv::with_runtime, member::Member};

/// The lineage of the history that this master's store is in.
pub async fn read() -> Result<Lineage> {
    let read =
        || with_runtime(|handle| Ok(Member::connect(&setup::read()?.host, handle)?.settle(None)?.lineage()));
    spawn_blocking(read).await.map_err(Error::api("read the cluster's history"))?
}

/// The histories that a restore on a master ends. Its volumes keep their data, also if the restored store does not
/// descend from them, as after a second restore to an earlier time.
#[derive(Default)]
pub struct Replaced(BTreeMap<String, Timestamp>);

impl Replaced {
    /// Reads what this master has last seen. Call it before the restored cluster starts.
    pub fn of(host: &Host) -> Result<Self> {
        Ok(Self::read(&folder(host)?, &host.name))
    }

    fn read(folder: &Folder, host: &str) -> Self {
        let Lineage { own, mut ancestors } = remembered(folder, host).unwrap_or_default();
        // The file can be outdated if its disk is full.
        let last = [Some(own).filter(|own| !own.is_empty()), Attempts::read(folder).history];
        ancestors.extend(last.into_iter().flatten().map(|id| (id, Timestamp::now())));
        Self(ancestors)
    }

    /// Adds them to the lineage of the restored store.
    pub fn record(&self, host: &Host, handle: &Handle) -> Result<()> {
        let lineage = Member::connect(host, handle)?.inherit(&self.0)?.lineage();
        // Another restore may come before the first round of backups, which also notes the lineage.
        let folder = folder(host)?;
        remember(&folder, &host.name, &lineage);
        Attempts { history: Some(lineage.own), ..Attempts::read(&folder) }.write(&folder)
    }
}

/// Keeps the lineage outside the store, for a restore after that is lost. A full disk must not stop the caller.
pub(super) fn remember(folder: &Folder, host: &str, lineage: &Lineage) {
    if folder.path.is_dir() && remembered(folder, host).as_ref() != Some(lineage) {
        let text = serde_json::to_string(lineage).expect("a Lineage is plain data");
        warn(pki::write(&file(folder, host), &text, Mode::Secret).map_err(Error::from));
    }
}

fn remembered(folder: &Folder, host: &str) -> Option<Lineage> {
    serde_json::from_slice(&fs::read(file(folder, host)).ok()?).ok()
}

fn file(folder: &Folder, host: &str) -> PathBuf {
    folder.path.join(format!("{host}.lineage.json"))
}

fn folder(host: &Host) -> Result<Folder> {
    Folder::of(sources::current_options().backup.dir(), &host.paths.pki())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_master_knows_its_histories_after_a_boot() {
        let root = tempfile::tempdir().unwrap();
        let folder = Folder::new(root.path(), "lineage-test");
        fs::create_dir(&folder.path).unwrap();
        let ancestors = BTreeMap::from([("first".to_owned(), Timestamp::UNIX_EPOCH)]);
        remember(&folder, "m1", &Lineage { own: "second".into(), ancestors });
        let text = fs::read_to_string(folder.path.join("m1.lineage.json")).unwrap();
        assert_eq!(text, r#"{"own":"second","ancestors":{"first":"1970-01-01T00:00:00Z"}}"#);
        let Replaced(found) = Replaced::read(&folder, "m1");
        assert_eq!(Vec::from_iter(found.keys()), ["first", "second"]);
        assert_eq!(found["first"], Timestamp::UNIX_EPOCH);
        assert!(Replaced::read(&folder, "m2").0.is_empty());
    }
}
