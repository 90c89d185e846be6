//! This master's store member and machine: the facts from which `history.rs` decides, and the key of the ledger.

use std::{
    collections::BTreeMap,
    fs::{self, File, TryLockError},
    path::Path,
};

use bytes::Bytes;
use cluster::store_members::{self, StoreClient};
use host_base::{Error, Result, os::address, sha256_hex};
use host_config::components::Host;
use jiff::Timestamp;
use tokio::runtime::Handle;

use super::{
    folder::{ARCHIVE_DIR, Folder},
    history::{Ledger, Machine, Reader, Reading, Seen},
    kv::{ATTEMPTS, Found, Kv},
    local::Claimant,
};

/// The store's key of the [`Ledger`].
pub(super) const KEY: Bytes = Bytes::from_static(b"/trireme/backup-history");

/// A connection to this master's store member, which has a quorum.
pub(super) struct Member<'a> {
    kv: Kv<'a>,
    host: &'a Host,
    reader: Reader,
    /// Whether changes of the ledger are only computed.
    pub(super) is_dry_run: bool,
    /// The host names of all members, by ID.
    pub(super) members: BTreeMap<String, String>,
}

impl<'a> Member<'a> {
    pub(super) fn connect(host: &'a Host, handle: &'a Handle) -> Result<Self> {
        let kv = Kv::new(host, handle, KEY, "the history of the backups")?;
        let mut client = handle.block_on(StoreClient::connect(&host.paths.pki(), host.address))?;
        let all = handle.block_on(client.members())?;
        let own = store_members::find(&all, host.address).ok_or_else(|| {
            Error::Refused(format!("the store has no member at {}: run trireme doctor", host.address))
        })?;
        let reader = Reader { member: format!("{:016x}", own.id), machine: machine(host) };
        let members = all.into_iter().map(|member| (format!("{:016x}", member.id), member.name)).collect();
        Ok(Self { kv, host, reader, is_dry_run: false, members })
    }

    pub(super) fn id(&self) -> &str {
        &self.reader.member
    }

    /// Returns the ledger, after beginning a new history if one is due.
    pub(super) fn settle(&self, seen: Option<&Seen>) -> Result<Ledger> {
        let id = random(4)?;
        self.update(|reading| reading.settle(&self.reader, seen, &id, Timestamp::now()))
    }

    /// Adds histories to those that the present one comes from.
    pub(super) fn inherit(&self, earlier: &BTreeMap<String, Timestamp>) -> Result<Ledger> {
        let id = random(4)?;
        self.update(|reading| {
            let mut ledger = reading.settle(&self.reader, None, &id, Timestamp::now());
            ledger.earlier.extend(earlier.clone());
            ledger
        })
    }

    /// Returns the token for this master's next record in the bucket. Fails if the history is no longer that of `seen`.
    pub(super) fn next_token(&self, seen: &Seen) -> Result<Option<String>> {
        let (id, token) = (random(4)?, random(12)?);
        let renewed = self.update(|reading| {
            reading.settle(&self.reader, Some(seen), &id, Timestamp::now()).renew(self.id(), seen, &token)
        });
        // A store that is out of space takes no new token, and must still be backed up.
        let ledger = renewed.or_else(|_| self.settle(Some(seen)))?;
        if ledger.history.id == seen.history { Ok(ledger.token(self.id())) } else { Err(changed_error()) }
    }

    /// This master's facts. `store` is the store's cluster ID.
    pub(super) fn claimant(&self, folder: &Folder, store: &str) -> Claimant {
        let born = modified(&self.host.paths.store.join("member/identity")).unwrap_or_else(Timestamp::now);
        let is_written = |path: &Path| match File::open(path.join("lock")).map(|lock| lock.try_lock_shared())
        {
            Ok(Err(TryLockError::WouldBlock)) => true,
            // The file system has no locks.
            Ok(Err(TryLockError::Error(_))) => modified(&path.join("lock")) >= Some(born),
            _ => false,
        };
        let folders = fs::read_dir(folder.archive().join(store)).into_iter().flatten().flatten();
        let names = folders.map(|entry| format!("{ARCHIVE_DIR}/{store}/{}", entry.file_name().display()));
        let mut own = names.filter(|key| key.contains(&format!("/{}-", self.id())));
        Claimant {
            host: self.host.name.clone(),
            address: self.host.address.to_string(),
            member: self.id().into(),
            born,
            archive: own.find(|key| is_written(&folder.path.join(key))),
        }
    }

    fn update(&self, change: impl Fn(&Reading) -> Ledger) -> Result<Ledger> {
        for _ in 0..ATTEMPTS {
            let reading = self.read()?;
            let ledger = change(&reading);
            let value = serde_json::to_vec(&ledger).expect("a Ledger is plain data");
            if self.is_dry_run || !reading.needs(&ledger) || self.kv.write(value, reading.written)? {
                return Ok(ledger);
            }
        }
        Err(self.kv.contended())
    }

    fn read(&self) -> Result<Reading> {
        let Found { value, written, header } = self.kv.read()?;
        Ok(Reading {
            ledger: value.and_then(|value| serde_json::from_slice(&value).ok()),
            store: format!("{:016x}", header.cluster_id),
            revision: header.revision,
            written,
        })
    }
}

/// The error for a round in whose course another history has begun.
pub(super) fn changed_error() -> Error {
    Error::Refused("another history has just begun: run trireme backup again".into())
}

fn modified(path: &Path) -> Option<Timestamp> {
    fs::metadata(path).ok()?.modified().ok()?.try_into().ok()
}

fn random(bytes: usize) -> Result<String> {
    let mut random = vec![0; bytes];
    aws_lc_rs::rand::fill(&mut random).map_err(|_| Error::Refused("cannot get random numbers".into()))?;
    Ok(hex::encode(random))
}

/// A copy of a disk keeps the machine ID, but a hypervisor gives the new machine another UUID and MAC address.
fn machine(host: &Host) -> Machine {
    let interface =
        address::interface(host.address).ok().map(|name| format!("/sys/class/net/{name}/address"));
    let files = [("id", "/etc/machine-id".to_owned()), ("uuid", "/sys/class/dmi/id/product_uuid".to_owned())];
    let hash = |(name, file): (&str, String)| {
        let text = fs::read_to_string(file).ok().filter(|text| !text.trim().is_empty())?;
        Some((name.to_owned(), sha256_hex(text.trim().as_bytes()).chars().take(16).collect()))
    };
    files.into_iter().chain(interface.map(|file| ("mac", file))).filter_map(hash).collect()
}
