//! The histories that a cluster's volumes have lived in. Only their backups are restored without being named.

use std::collections::BTreeMap;

use host_base::{Error, Result};
use host_config::{components::Host, options::Options, setup::Setup};
use jiff::Timestamp;
use tokio::{
    runtime::{Builder, Handle},
    task::spawn_blocking,
};
use volume_model::backups::Lineage;

use super::{attempts::Attempts, folder::Folder, member::Member};

/// The lineage of the history that this master's store is in.
pub async fn read() -> Result<Lineage> {
    let read = || {
        // The caller's runtime may stop meanwhile, and its timers would then panic.
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.map_err(Error::api("start a runtime"))?;
        let _context = runtime.enter();
        Ok(Member::connect(&Setup::read()?.host, runtime.handle())?.settle(None)?.lineage())
    };
    spawn_blocking(read).await.map_err(Error::api("read the cluster's history"))?
}

/// The histories that a restore on a master ends. Its volumes keep their data, also if the restored store does not
/// descend from them, as after a second restore to an earlier time.
#[derive(Default)]
pub struct Replaced(BTreeMap<String, Timestamp>);

impl Replaced {
    /// Reads what this master has last seen since its boot. Call it before the restored cluster starts.
    pub fn of(host: &Host) -> Result<Self> {
        let Attempts { history, mut ancestors, .. } = Attempts::read(&folder(host)?);
        ancestors.extend(history.map(|id| (id, Timestamp::now())));
        Ok(Self(ancestors))
    }

    /// Adds them to the lineage of the restored store.
    pub fn record(&self, host: &Host, handle: &Handle) -> Result<()> {
        let Lineage { own, ancestors } = Member::connect(host, handle)?.inherit(&self.0)?.lineage();
        // Another restore may come before the first round of backups, which also notes the lineage.
        let folder = folder(host)?;
        Attempts { history: Some(own), ancestors, ..Attempts::read(&folder) }.write(&folder)
    }
}

fn folder(host: &Host) -> Result<Folder> {
    Folder::of(Options::current().backup.dir(), &host.paths.config.join("pki"))
}
