//! Raft snapshots: streaming the state to another member, and installing a received state.
//!
//! Invariants:
//! - The sender streams a point-in-time view while writes continue, and writes nothing to its own disk.
//! - The receiver stores and checks the whole snapshot before it replaces its state.
//! - A received file ends with a checksum, which is verified before each installation from it.
//! - An installation that a crash interrupted is finished at the next start.

use crate::{
    storage::{
        codec,
        engine::Engine,
        frozen,
        schema::{self, ALARM, INSTALLING, KV, LEASE, LEVEL, MEMBER, META, STATE, Saved, TIME},
    },
    types::{SnapshotMeta, TypeConfig},
    work::mutant,
};
use bytes::Bytes;
use platform::{disk::View, threads};
use serde::{Deserialize, Serialize};
use std::{
    fs::File,
    io::{self, BufReader, BufWriter, Read, Seek, Write},
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
};
use tokio::sync::{mpsc, oneshot};

/// Bytes of a chunk.
const CHUNK_BYTES: usize = 256 << 10;
/// Chunks read ahead of the network.
const READ_AHEAD_CHUNKS: usize = 8;
/// Bytes of the CRC-32 after the last chunk of a received file.
const CHECKSUM_BYTES: u64 = 4;
/// The column families in a snapshot. A chunk refers to one by index, so new ones go at the end.
const COLUMN_FAMILIES: [&str; 5] = [KV, LEASE, MEMBER, META, ALARM];

/// Keys and values of one column family.
pub(crate) type Items = Vec<(Bytes, Bytes)>;

/// A snapshot with its last log ID and membership.
pub(crate) type Snapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotData>;

/// A snapshot's bytes.
#[derive(Debug)]
pub(crate) enum SnapshotData {
    /// Streamed from the state on demand.
    Live(mpsc::Receiver<io::Result<Bytes>>),
    /// Completely received into a file, which is deleted if openraft declines the snapshot.
    File(Spool),
}

#[derive(Deserialize, Serialize)]
enum Chunk {
    Items { family: u8, items: Items },
    End { items: u64 },
}

/// A marker written before the state is replaced, and deleted in the last batch of the new state.
#[derive(Deserialize, Serialize)]
struct Installing {
    file: PathBuf,
    #[serde(with = "frozen")]
    meta: SnapshotMeta,
}

/// Starts streaming a snapshot of the current state, while writes continue.
pub(crate) async fn live(engine: Engine) -> io::Result<Snapshot> {
    let (chunks, receiver) = mpsc::channel(READ_AHEAD_CHUNKS);
    let (begun, meta) = oneshot::channel();
    threads::spawn("snapshot", async move {
        if let Err(error) = stream_chunks(&engine, begun, &chunks).await {
            // The receiver may have given up.
            let _ = chunks.send(Err(error)).await;
        }
    })?;
    let saved: Saved = meta.await.map_err(|_| io::Error::other("the snapshot could not be started"))??;
    let meta = SnapshotMeta { last_log_id: saved.applied, last_membership: saved.membership };
    Ok(Snapshot { meta, snapshot: SnapshotData::Live(receiver) })
}

async fn stream_chunks(
    engine: &Engine,
    begun: oneshot::Sender<io::Result<Saved>>,
    chunks: &mpsc::Sender<io::Result<Bytes>>,
) -> io::Result<()> {
    let view = engine.view();
    let saved = view.get(META, STATE).and_then(|bytes| match bytes {
        Some(bytes) => codec::decode(&bytes),
        None => Ok(Saved::default()),
    });
    if begun.send(saved).is_err() {
        return Ok(());
    }
    if view.get(META, INSTALLING)?.is_some() {
        return Err(io::Error::other("this member is installing a snapshot: try again later"));
    }
    let send = async |chunk: Chunk| chunks.send(Ok(codec::encode(&chunk).into())).await.is_ok();
    let mut total = 0;
    for (number, family) in (0u8..).zip(COLUMN_FAMILIES) {
        let mut next = Some(Vec::new());
        while let Some(from) = next {
            let items;
            (items, next) = read_chunk(&*view, family, &from)?;
            total += items.len() as u64;
            if !items.is_empty() && !send(Chunk::Items { family: number, items }).await {
                return Ok(());
            }
        }
    }
    send(Chunk::End { items: total }).await;
    Ok(())
}

/// Reads the items of one chunk, from a key on. Also returns the first key of the next chunk.
fn read_chunk(view: &dyn View, family: &'static str, from: &[u8]) -> io::Result<(Items, Option<Vec<u8>>)> {
    let (mut items, mut bytes, mut next) = (Vec::new(), 0, None);
    view.scan(family, from, &mut |key, value| {
        if bytes >= CHUNK_BYTES {
            next = Some(key.to_vec());
        } else if family != META || [LEVEL, STATE, TIME].contains(&key) {
            bytes += key.len() + value.len();
            items.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        }
        Ok(next.is_none())
    })?;
    Ok((items, next))
}

/// The temporary file of an incoming snapshot.
#[derive(Debug)]
pub(crate) struct Spool {
    path: PathBuf,
    file: BufWriter<File>,
    checksum: crc32fast::Hasher,
}

impl Spool {
    pub(crate) fn new(folder: &Path) -> io::Result<Self> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let name = format!("{}-{}.recv", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let path = folder.join(name);
        Ok(Self { file: BufWriter::new(File::create(&path)?), path, checksum: crc32fast::Hasher::new() })
    }

    pub(crate) fn add(&mut self, chunk: &[u8]) -> io::Result<()> {
        let length = u32::try_from(chunk.len()).map_err(io::Error::other)?;
        self.checksum.update(&length.to_be_bytes());
        self.checksum.update(chunk);
        self.file.write_all(&length.to_be_bytes())?;
        self.file.write_all(chunk)
    }

    /// Syncs the file and checks that the snapshot is complete.
    pub(crate) fn finish(mut self) -> io::Result<SnapshotData> {
        self.file.write_all(&self.checksum.clone().finalize().to_be_bytes())?;
        self.file.flush()?;
        self.file.get_ref().sync_all()?;
        // Sync the directory too: the installation marker will refer to this file.
        self.path.parent().map_or(Ok(()), |folder| File::open(folder)?.sync_all())?;
        each_item(open_verified(&self.path)?, |_, _| Ok(()))?;
        Ok(SnapshotData::File(self))
    }
}

impl Drop for Spool {
    fn drop(&mut self) {
        if !self.path.as_os_str().is_empty() {
            // The snapshot was not installed. If this fails, the next start removes the file.
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

/// Returns the snapshot's file, writing one first if the snapshot is a stream.
pub(crate) fn spool(data: SnapshotData, folder: &Path) -> io::Result<PathBuf> {
    match data {
        SnapshotData::File(mut file) => Ok(std::mem::take(&mut file.path)),
        SnapshotData::Live(mut chunks) => {
            let mut file = Spool::new(folder)?;
            while let Some(chunk) = chunks.blocking_recv() {
                file.add(&chunk?)?;
            }
            spool(file.finish()?, folder)
        }
    }
}

/// Opens a received file after verifying its checksum. A file that ends with its last chunk has none.
fn open_verified(path: &Path) -> io::Result<impl Read> {
    let mut file = BufReader::new(File::open(path)?);
    let mut left = file.get_ref().metadata()?.len();
    let (mut checksum, mut word, mut chunk) = (crc32fast::Hasher::new(), [0; 4], Vec::new());
    while left > 0 {
        file.read_exact(&mut word)?;
        let number = u32::from_be_bytes(word);
        if left == CHECKSUM_BYTES && number == checksum.clone().finalize() {
            break;
        }
        let rest = left.checked_sub(word.len() as u64 + u64::from(number));
        let is_length = number > 0 && number as usize <= codec::LIMIT;
        let Some(rest) = rest.filter(|_| is_length) else {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the snapshot's checksum does not match"));
        };
        chunk.resize(number as usize, 0);
        file.read_exact(&mut chunk)?;
        checksum.update(&word);
        checksum.update(&chunk);
        left = rest;
    }
    file.rewind()?;
    Ok(file)
}

/// Visits the chunks of a snapshot. Returns the item count in its end chunk, if it has one.
fn chunks(mut file: impl Read, mut visit: impl FnMut(Chunk) -> io::Result<()>) -> io::Result<Option<u64>> {
    let mut length = [0; 4];
    while file.read_exact(&mut length).is_ok() {
        let length = u32::from_be_bytes(length) as usize;
        if length > codec::LIMIT {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "a snapshot's chunk is too long"));
        }
        let mut chunk = vec![0; length];
        file.read_exact(&mut chunk)?;
        match codec::decode(&chunk)? {
            Chunk::End { items } => return Ok(Some(items)),
            chunk => visit(chunk)?,
        }
    }
    Ok(None)
}

/// Visits all items of a snapshot, by column family, and checks that none is missing.
pub(crate) fn each_item(
    file: impl Read,
    mut visit: impl FnMut(&'static str, Items) -> io::Result<()>,
) -> io::Result<()> {
    let mut count = 0;
    let end = chunks(file, |chunk| {
        let Chunk::Items { family, items } = chunk else { return Ok(()) };
        let family = COLUMN_FAMILIES
            .get(usize::from(family))
            .ok_or_else(|| io::Error::other("the snapshot has an unknown column family"))?;
        count += items.len() as u64;
        visit(family, items)
    })?;
    let incomplete = || io::Error::new(io::ErrorKind::UnexpectedEof, "the snapshot is not complete");
    if end == Some(count) { Ok(()) } else { Err(incomplete()) }
}

/// Replaces the state with the snapshot in a file.
pub(crate) fn install(engine: &Engine, meta: &SnapshotMeta, file: &Path) -> io::Result<()> {
    let mut batch = engine.batch();
    let marker = Installing { file: file.into(), meta: meta.clone() };
    batch.put(META, INSTALLING, &codec::encode(&marker))?;
    batch.write()?;
    engine.sync()?;
    replace(engine, &marker)
}

fn replace(engine: &Engine, marker: &Installing) -> io::Result<()> {
    let file = open_verified(&marker.file)?;
    let mut batch = engine.batch();
    for family in [KV, LEASE, MEMBER, ALARM].into_iter().filter(|_| !mutant!(KeepsOldState)) {
        schema::clear(&mut *batch, family)?;
    }
    batch.write()?;
    let mut saved = Saved::default();
    each_item(file, |family, items| {
        let mut batch = engine.batch();
        for (key, value) in items {
            if family == META && key == STATE {
                saved = codec::decode(&value)?;
            } else {
                batch.put(family, &key, &value)?;
            }
        }
        batch.write()
    })?;
    saved.applied = marker.meta.last_log_id;
    saved.membership = marker.meta.last_membership.clone();
    let mut batch = engine.batch();
    batch.put(META, STATE, &codec::encode(&saved))?;
    batch.delete(META, INSTALLING)?;
    schema::mark_snapshot(&mut *batch)?;
    batch.write()?;
    engine.sync()?;
    std::fs::remove_file(&marker.file)
}

/// At startup: finishes an interrupted installation and deletes incomplete transfers.
pub(crate) fn resume(engine: &Engine, folder: &Path) -> io::Result<()> {
    if let Some(bytes) = engine.get(META, INSTALLING)? {
        let Installing { file, meta } = codec::decode(&bytes)?;
        // The data directory may have moved since.
        let file = file.file_name().map_or(file.clone(), |name| folder.join(name));
        replace(engine, &Installing { file, meta }).map_err(|error| match error.kind() {
            // The former state may be deleted already, so without the whole file the state is lost.
            io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof => io::Error::new(
                io::ErrorKind::InvalidData,
                format!("cannot finish a snapshot's installation: {error}"),
            ),
            _ => error,
        })?;
    }
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "recv") {
            std::fs::remove_file(path)?;
        }
    }
    Ok(())
}

/// Encodes items as snapshot chunks.
#[cfg(test)]
pub(crate) fn chunks_of(families: &[(&'static str, Items)]) -> Vec<Vec<u8>> {
    let number = |family: &str| (0u8..).zip(COLUMN_FAMILIES).find(|(_, known)| *known == family).unwrap().0;
    let chunk = |(family, items): &(&'static str, Items)| Chunk::Items {
        family: number(family),
        items: items.clone(),
    };
    let total = families.iter().map(|(_, items)| items.len() as u64).sum();
    families
        .iter()
        .map(chunk)
        .chain([Chunk::End { items: total }])
        .map(|chunk| codec::encode(&chunk))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Interrupts an installation, changes its file with `harm`, and resumes. Returns the installed value.
    fn resumed(harm: impl FnOnce(&mut Vec<u8>)) -> Result<Option<Vec<u8>>, io::ErrorKind> {
        let folder = tempfile::tempdir().unwrap();
        simulation::disk::Disk::default().mount(folder.path());
        let engine = schema::open(folder.path()).unwrap();
        let mut spool = Spool::new(folder.path()).unwrap();
        chunks_of(&[(KV, vec![("k".into(), "v".into())])]).iter().for_each(|chunk| spool.add(chunk).unwrap());
        let file = super::spool(spool.finish().unwrap(), folder.path()).unwrap();
        let mut bytes = std::fs::read(&file).unwrap();
        std::fs::remove_file(&file).unwrap();
        install(&engine, &SnapshotMeta::default(), &file).unwrap_err();
        assert_eq!(resume(&engine, folder.path()).unwrap_err().kind(), io::ErrorKind::InvalidData);
        harm(&mut bytes);
        std::fs::write(&file, bytes).unwrap();
        resume(&engine, folder.path()).map_err(|error| error.kind())?;
        Ok(engine.get(KV, b"k").unwrap())
    }

    #[test]
    fn a_declined_snapshot_leaves_no_file() {
        let folder = tempfile::tempdir().unwrap();
        let mut spool = Spool::new(folder.path()).unwrap();
        spool.add(&chunks_of(&[])[0]).unwrap();
        drop(spool.finish().unwrap());
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_damaged_or_short_file_is_not_installed() {
        let mut length = 0;
        assert_eq!(resumed(|bytes| length = bytes.len()), Ok(Some(b"v".to_vec())));
        let without_checksum = length - 4;
        assert_eq!(
            resumed(|bytes| bytes.truncate(without_checksum)),
            Ok(Some(b"v".to_vec())),
            "without a checksum"
        );
        for at in 0..length {
            assert_eq!(resumed(|bytes| bytes[at] ^= 1), Err(io::ErrorKind::InvalidData), "byte {at}");
        }
        for end in (0..length).filter(|end| *end != without_checksum) {
            assert_eq!(resumed(|bytes| bytes.truncate(end)), Err(io::ErrorKind::InvalidData), "{end} bytes");
        }
    }
}
