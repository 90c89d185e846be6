//! Creates the data directory of a restored cluster's member. `restore.rs` fills it.
//!
//! Invariants:
//! - The directory gets its final name only when it is complete and synced. Only its owner can access it.
//! - The cluster ID is a hash of the members and the data. So members of the old cluster, and members
//!   restored from different data, cannot connect.
//! - By default, the new cluster's revisions start above any revision that the old cluster may have issued,
//!   and earlier revisions are compacted.

use super::{error::BackupError, flags::NewMember};
use crate::{
    flags::Config,
    identity::{self, Identity},
    mvcc::{revision::Revision, state::State},
    storage::{
        codec,
        engine::Engine,
        frozen,
        log::Log,
        schema::{self, ALARM, KV, LEASE, MEMBER, META, STATE, Saved},
    },
    types::{LogId, Membership, PeerNode, Vote},
};
use openraft::vote::RaftLeaderId;
use serve::file::sync;
use sha2::{Digest, Sha256};
use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    fs, io,
    os::unix::fs::{DirBuilderExt, PermissionsExt},
    path::{Path, PathBuf},
};
use tokio::sync::mpsc;

/// Records removed in one batch.
const BATCH_RECORDS: usize = 1000;

/// The result of a restore.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) data_dir: PathBuf,
    /// The revision of the restored data.
    pub(crate) restored: i64,
    /// The revision that the new cluster begins with.
    pub(crate) revision: i64,
    pub(crate) compacted: i64,
    pub(crate) cluster: u64,
    pub(crate) member: u64,
}

/// A data directory under construction. It is deleted if dropped unfinished.
pub(crate) struct Target {
    config: Config,
    member: NewMember,
    /// The temporary path.
    part: PathBuf,
    pub(crate) engine: Option<Engine>,
    closed: mpsc::Receiver<Infallible>,
    open: Option<mpsc::Sender<Infallible>>,
}

impl Drop for Target {
    fn drop(&mut self) {
        self.close();
        if self.part.exists() {
            // Ignore errors, so that the original error is reported.
            let _ = fs::remove_dir_all(&self.part);
        }
    }
}

impl Target {
    /// Validates the flags and creates the temporary directory.
    pub(crate) fn begin(member: NewMember) -> Result<Self, BackupError> {
        let config = member.config()?;
        let path = config.flags.data_dir.clone();
        if !is_absent_or_empty(&path) {
            return Err(BackupError::Exists { path });
        }
        let mut part = path.clone().into_os_string();
        part.push(".part");
        let part = PathBuf::from(part);
        let write = |source| BackupError::Write { path: path.clone(), source };
        if let Some(parent) = path.parent().filter(|parent| !parent.as_os_str().is_empty()) {
            fs::create_dir_all(parent).map_err(write)?;
        }
        match fs::DirBuilder::new().mode(0o700).create(&part) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                return Err(BackupError::InProgress { path: part });
            }
            made => made.map_err(write)?,
        }
        let (open, closed) = mpsc::channel(1);
        let mut target = Self { config, member, part, engine: None, closed, open: Some(open) };
        target.engine = Some(target.open_state().map_err(write)?);
        Ok(target)
    }

    fn open_state(&self) -> io::Result<Engine> {
        let folder = self.folder();
        fs::DirBuilder::new().mode(0o700).create(&folder)?;
        let engine = schema::open(&folder)?;
        if let Some(open) = &self.open {
            engine.hold_guard(open.clone());
        }
        Ok(engine)
    }

    fn folder(&self) -> PathBuf {
        self.part.join("member")
    }

    /// The state's database.
    pub(crate) fn engine(&self) -> &Engine {
        self.engine.as_ref().expect("open until it is closed")
    }

    /// Waits until the databases are closed.
    fn close(&mut self) {
        self.engine = None;
        self.open = None;
        while self.closed.try_recv() == Err(mpsc::error::TryRecvError::Empty) {
            #[expect(clippy::disallowed_methods, reason = "only RocksDB takes time to close")]
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
    }

    /// Adds the membership, log and identity to the restored state, and renames the directory.
    pub(crate) fn finish(mut self) -> Result<Outcome, BackupError> {
        let path = self.config.flags.data_dir.clone();
        let outcome = self.write_metadata()?;
        let write = |source| BackupError::Write { path: path.clone(), source };
        self.close();
        restrict_and_sync(&self.part).map_err(write)?;
        fs::rename(&self.part, &path).map_err(write)?;
        let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
        sync(parent.unwrap_or(Path::new("."))).map_err(write)?;
        Ok(outcome)
    }

    fn write_metadata(&self) -> Result<Outcome, BackupError> {
        let path = self.config.flags.data_dir.clone();
        let write = |source| BackupError::Write { path: path.clone(), source };
        let (mut state, saved) = schema::load(self.engine()).map_err(write)?;
        let restored = saved.revision;
        let (revision, compacted) = self.member.revisions(&saved)?;
        state.compacted = compacted;
        drop_history(self.engine(), &mut state).map_err(write)?;
        let begin = self.first_log_id();
        let saved = Saved { revision, compacted, ..self.initial_metadata(begin).map_err(write)? };
        self.write_state(&saved).map_err(write)?;
        let cluster = self.cluster(&saved).map_err(write)?;
        self.write_log(begin).map_err(write)?;
        self.write_identity(cluster).map_err(write)?;
        Ok(Outcome { data_dir: path, restored, revision, compacted, cluster, member: self.config.id })
    }

    /// The log ID of the restored state, equal on every member.
    fn first_log_id(&self) -> LogId {
        let first = self.config.initial.keys().next().copied().unwrap_or(self.config.id);
        LogId::new(openraft::alias::LeaderIdOf::<crate::types::TypeConfig>::new(1, first).to_committed(), 1)
    }

    /// The metadata of the new cluster, whose members come from the flags.
    fn initial_metadata(&self, begin: LogId) -> io::Result<Saved> {
        let node = |urls: &[String]| PeerNode { urls: urls.to_vec(), joining: false };
        let nodes: BTreeMap<u64, PeerNode> =
            self.config.initial.iter().map(|(id, peer)| (*id, node(&peer.urls))).collect();
        let voters = nodes.keys().copied().collect();
        let members = openraft::Membership::new(vec![voters], nodes).map_err(io::Error::other)?;
        let membership = Membership::new(Some(begin), members);
        Ok(Saved { applied: Some(begin), membership, removed: BTreeSet::new(), ..Saved::default() })
    }

    fn write_state(&self, saved: &Saved) -> io::Result<()> {
        let engine = self.engine();
        let mut batch = engine.batch();
        schema::clear(&mut *batch, MEMBER)?;
        schema::clear(&mut *batch, ALARM)?;
        batch.put(META, STATE, &codec::encode(saved))?;
        // Delete the time of the old cluster's last change. Otherwise the new cluster's archive would appear
        // to cover the whole period since that change.
        batch.delete(META, schema::TIME)?;
        schema::mark_snapshot(&mut *batch)?;
        batch.write()?;
        engine.sync()
    }

    /// Computes the new cluster ID by hashing the data as format version 2 encodes it. A build with another
    /// format must hash the same bytes, so that members restored by different builds get the same ID.
    fn cluster(&self, saved: &Saved) -> io::Result<u64> {
        let mut digest = Sha256::new();
        digest.update(frozen::encode(&saved.membership));
        digest.update(saved.revision.to_be_bytes());
        digest.update(saved.compacted.to_be_bytes());
        for part in [KV, LEASE] {
            self.engine().scan(part, &[], &mut |key, value| {
                digest.update(u64::try_from(key.len() + value.len()).unwrap_or(u64::MAX).to_be_bytes());
                digest.update(key);
                digest.update(value);
                Ok(true)
            })?;
        }
        let digest = digest.finalize();
        Ok(digest[..8].iter().fold(0, |number, byte| number << 8 | u64::from(*byte)).max(1))
    }

    fn write_log(&self, begin: LogId) -> io::Result<()> {
        let log = Log::open(&self.folder().join("log"), |_| {})?;
        if let Some(open) = &self.open {
            log.hold_guard(open.clone());
        }
        log.begin(begin, &Vote::new(begin.leader_id.term, begin.leader_id.node_id))
    }

    fn write_identity(&self, cluster: u64) -> io::Result<()> {
        let made = Identity::new(cluster, self.config.id, self.config.token);
        identity::write(&self.folder(), &Identity { restored: true, ..made })
    }
}

fn is_absent_or_empty(path: &Path) -> bool {
    match fs::read_dir(path) {
        Ok(mut entries) => entries.next().is_none(),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

/// Deletes the compacted records.
fn drop_history(engine: &Engine, state: &mut State) -> io::Result<()> {
    let garbage: Vec<Revision> = state.index.compact(state.compacted);
    garbage.chunks(BATCH_RECORDS).try_for_each(|chunk| schema::remove(engine, chunk))
}

/// Restricts all files to their owner and syncs them.
fn restrict_and_sync(folder: &Path) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            restrict_and_sync(&path)?;
        } else {
            fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
            sync(&path)?;
        }
    }
    fs::set_permissions(folder, fs::Permissions::from_mode(0o700))?;
    sync(folder)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::{command::KeyValue, record};
    use clap::Parser;

    #[derive(Parser)]
    struct Command {
        #[command(flatten)]
        member: NewMember,
    }

    #[test]
    fn the_id_of_a_restored_cluster_is_frozen() {
        let folder = tempfile::tempdir().unwrap();
        let data = folder.path().join("data");
        let urls = "--initial-cluster a=http://127.0.0.1:1 --initial-advertise-peer-urls http://127.0.0.1:1";
        let arguments = format!("restore --name a --data-dir {} {urls}", data.display());
        let target = Target::begin(Command::parse_from(arguments.split_whitespace()).member).unwrap();
        let saved = Saved { revision: 2, ..Saved::default() };
        let kv = KeyValue {
            key: "k".into(),
            value: "v".into(),
            create: 2,
            modified: 2,
            version: 1,
            ..KeyValue::default()
        };
        let mut batch = target.engine().batch();
        batch.put(KV, &Revision { main: 2, sub: 0 }.to_bytes(), &record::encode(&kv)).unwrap();
        batch.put(META, STATE, &codec::encode(&saved)).unwrap();
        batch.write().unwrap();
        assert_eq!(target.finish().unwrap().cluster, 0x2715_d75d_a24a_f14a);
    }
}
