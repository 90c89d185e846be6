//! The contract of `platform::disk::Database`. Each test runs on RocksDB and on the simulated database, both as a
//! log and as a state.

use super::{Engine, Usage};
use platform::disk::{Batch, ColumnFamily, View, VisitValue};
use rand::{Rng, RngExt, SeedableRng, rngs::SmallRng};
use simulation::disk::{Crash, Disk};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::PathBuf,
};

const ONE: ColumnFamily = "one";
const OTHER: ColumnFamily = "other";
/// Keys that are neighbours, prefixes of each other, or at an end of the order.
const KEYS: [&[u8]; 12] =
    [&[], &[0], &[0, 0], &[0, 255], &[1], &[1, 0], &[1, 1], &[2], &[3], &[254], &[255], &[255; 17]];

type Model = BTreeMap<Vec<u8>, Vec<u8>>;

/// The place of a database.
struct Subject {
    root: tempfile::TempDir,
    usage: Usage,
    /// `None` for RocksDB.
    disk: Option<Disk>,
}

fn each_subject(mut test: impl FnMut(&Subject)) {
    for usage in [Usage::Log, Usage::State] {
        for disk in [None, Some(Disk::default())] {
            println!("{usage:?}, simulated: {}", disk.is_some());
            let root = tempfile::tempdir().unwrap();
            disk.iter().for_each(|disk| disk.mount(root.path()));
            test(&Subject { root, usage, disk });
        }
    }
}

impl Subject {
    fn path(&self) -> PathBuf {
        self.root.path().join("database")
    }

    fn open(&self) -> Engine {
        super::open(&self.path(), &[ONE, OTHER], self.usage).unwrap()
    }

    /// Ends the process without closing the database, and opens what is left. `keep` selects how much of the
    /// unsynced data the system had written.
    fn crash(&self, engine: Engine, synced: &BTreeMap<PathBuf, u64>, keep: Option<u64>) -> Engine {
        if let Some(disk) = &self.disk {
            disk.crash(keep.map_or(Crash::Process, |keep| Crash::Power { keep }));
            return self.open();
        }
        let read = |path: PathBuf| Some((fs::read(&path).ok()?, path));
        let files: Vec<_> = self.files().into_keys().filter_map(read).collect();
        drop(engine);
        fs::remove_dir_all(self.path()).unwrap();
        fs::create_dir(self.path()).unwrap();
        for (mut bytes, path) in files {
            if let Some(keep) = keep.filter(|_| path.extension().is_some_and(|kind| kind == "log")) {
                let length = synced.get(&path).unwrap_or(&0) + keep * 400_000;
                bytes.truncate(length.try_into().unwrap());
            }
            fs::write(path, bytes).unwrap();
        }
        self.open()
    }

    /// The files with their lengths. RocksDB may be deleting obsolete ones meanwhile.
    fn files(&self) -> BTreeMap<PathBuf, u64> {
        let entries = fs::read_dir(self.path()).unwrap().map(Result::unwrap);
        entries.filter_map(|entry| Some((entry.path(), entry.metadata().ok()?.len()))).collect()
    }
}

fn write(engine: &Engine, fill: impl FnOnce(&mut dyn Batch) -> io::Result<()>) -> io::Result<()> {
    let mut batch = engine.batch();
    fill(&mut *batch)?;
    batch.write()
}

fn scanned(view: &dyn View, family: ColumnFamily, from: &[u8], limit: usize) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut found = Vec::new();
    let mut add = |key: &[u8], value: &[u8]| {
        found.push((key.to_vec(), value.to_vec()));
        Ok(found.len() < limit)
    };
    view.scan(family, from, &mut add).unwrap();
    found
}

/// The last byte of each key.
fn numbers(engine: &Engine, family: ColumnFamily) -> Vec<u8> {
    scanned(&**engine, family, &[], usize::MAX).iter().map(|(key, _)| key[key.len() - 1]).collect()
}

fn check_view(view: &dyn View, family: ColumnFamily, model: &Model) {
    for key in KEYS {
        assert_eq!(view.get(family, key).unwrap().as_ref(), model.get(key), "{key:?}");
        for limit in [1, 2, usize::MAX] {
            let expect =
                model.range(key.to_vec()..).take(limit).map(|(key, value)| (key.clone(), value.clone()));
            assert_eq!(scanned(view, family, key, limit), Vec::from_iter(expect), "{limit} from {key:?}");
        }
    }
}

fn check_reads(engine: &Engine, family: ColumnFamily, model: &Model) {
    check_view(&**engine, family, model);
    assert_eq!(engine.last(family).unwrap(), model.clone().pop_last());
    for step in [1, 2, 7, 99] {
        let mut keys: Vec<&[u8]> = KEYS.into_iter().step_by(step).collect();
        keys.insert(0, keys[0]);
        let expect = Vec::from_iter(keys.iter().map(|key| model.get(*key).cloned()).enumerate());
        let visited = |read: &dyn Fn(VisitValue<'_>) -> io::Result<()>| {
            let mut found = Vec::new();
            let mut add = |place: usize, value: Option<&[u8]>| {
                found.push((place, value.map(<[u8]>::to_vec)));
                Ok(())
            };
            read(&mut add).unwrap();
            found
        };
        assert_eq!(visited(&|visit| engine.get_all(family, &keys, visit)), expect);
        assert_eq!(visited(&|visit| engine.walk(family, &keys, visit)), expect);
    }
}

/// Adds a random write to the batch and to the model.
fn draw_write(random: &mut SmallRng, batch: &mut dyn Batch, family: ColumnFamily, model: &mut Model) {
    let mut key = || KEYS[random.random_range(0..KEYS.len())];
    let (key, other) = (key(), key());
    match random.random_range(0..20) {
        0 => {
            crate::storage::schema::clear(batch, family).unwrap();
            model.clear();
        }
        1..4 => {
            let (from, to) = (key.min(other), key.max(other));
            batch.delete_range(family, from, to).unwrap();
            model.retain(|key, _| !(from..to).contains(&&key[..]));
        }
        4..7 => {
            batch.delete(family, key).unwrap();
            model.remove(key);
        }
        _ => {
            let value = vec![random.random(); random.random_range(0..3)];
            batch.put(family, key, &value).unwrap();
            model.insert(key.to_vec(), value);
        }
    }
}

#[test]
fn reads_follow_the_writes_and_views_do_not() {
    each_subject(|subject| {
        let mut random = SmallRng::seed_from_u64(1);
        let mut engine = subject.open();
        let mut models = [(ONE, Model::new()), (OTHER, Model::new())];
        for round in 1..=150 {
            let (view, before) = (engine.view(), models.clone());
            let mut batch = engine.batch();
            for _ in 0..random.random_range(0..6) {
                let (family, model) = &mut models[random.random_range(0..2)];
                draw_write(&mut random, &mut *batch, family, model);
            }
            before.iter().for_each(|(family, model)| check_reads(&engine, family, model));
            batch.write().unwrap();
            match round % 25 {
                7 | 14 => engine.sync().unwrap(),
                20 => engine.compact_range(ONE).unwrap(),
                _ => {}
            }
            before.iter().for_each(|(family, model)| check_view(&*view, family, model));
            drop(view);
            if round % 40 == 0 {
                drop(engine);
                engine = subject.open();
            }
        }
        models.iter().for_each(|(family, model)| check_reads(&engine, family, model));
        assert!(engine.damage().is_none());
    });
}

#[test]
fn deleting_files_spares_the_bound_and_may_spare_earlier_keys() {
    let key = |number: u8| (250 + u64::from(number)).to_be_bytes();
    each_subject(|subject| {
        let engine = subject.open();
        let left = |engine: &Engine| {
            Vec::from_iter(scanned(&**engine, ONE, &[], usize::MAX).iter().map(|(_, value)| value[0]))
        };
        for (first, last) in [(0, 5), (6, 11), (12, 17)] {
            for number in first..=last {
                write(&engine, |batch| batch.put(ONE, &key(number), &[number])).unwrap();
                write(&engine, |batch| batch.put(OTHER, &key(number), &[])).unwrap();
            }
            engine.sync().unwrap();
            // In RocksDB these keys now have one file, which is not in level 0.
            engine.compact_range(ONE).unwrap();
            let left_by = |to: &[u8]| {
                engine.delete_files_before(ONE, to).unwrap();
                left(&engine)
            };
            for to in [&[][..], &key(first)] {
                assert!(left_by(to).ends_with(&Vec::from_iter(first..=last)), "before {to:?}");
            }
            let spared = left_by(&key(last));
            assert!(spared.len() > 1 && spared.ends_with(&[last]), "{spared:?}");
            assert!(left_by(&key(last + 1)).len() <= 1);
        }
        let before = left(&engine);
        let engine = subject.crash(engine, &BTreeMap::new(), None);
        assert_eq!(left(&engine), before, "the deletion needs no sync");
        assert_eq!(numbers(&engine, OTHER).len(), 18);
    });
}

#[test]
fn a_crash_keeps_the_synced_batches_and_the_oldest_others_whole() {
    // Three of these exceed RocksDB's buffer of the write-ahead log, and fit into a memtable.
    let value = vec![1; 400_000];
    let mut outcomes: [BTreeSet<usize>; 2] = Default::default();
    for keep in [None, Some(0), Some(1), Some(2), Some(3), Some(4)] {
        each_subject(|subject| {
            let engine = subject.open();
            let add = |number: u8| {
                write(&engine, |batch| {
                    batch.put(ONE, &[number], &value).and(batch.put(OTHER, &[number], &[]))
                })
            };
            add(0).unwrap();
            engine.sync().unwrap();
            let synced = subject.files();
            (1..5).try_for_each(add).unwrap();
            let engine = subject.crash(engine, &synced, keep);
            let left = numbers(&engine, ONE);
            assert!(!left.is_empty() && [0, 1, 2, 3, 4].starts_with(&left), "{keep:?}: {left:?}");
            assert_eq!(numbers(&engine, OTHER), left, "{keep:?}");
            outcomes[usize::from(subject.disk.is_some())].insert(left.len());
        });
    }
    let [real, simulated] = outcomes;
    assert!(real.contains(&1) && real.is_subset(&simulated), "{real:?}, simulated: {simulated:?}");
}

#[test]
fn deleted_data_take_space_until_a_compaction() {
    const BYTES: u64 = 500_000;
    let mut value = vec![0; usize::try_from(BYTES).unwrap()];
    SmallRng::seed_from_u64(1).fill_bytes(&mut value);
    each_subject(|subject| {
        let engine = subject.open();
        write(&engine, |batch| batch.put(ONE, b"k", &value)).unwrap();
        engine.sync().unwrap();
        let (total, live) = engine.size(ONE);
        assert!(BYTES <= live && live <= total && total < 2 * BYTES, "{total}, {live}");
        assert!(engine.size(OTHER).0 < BYTES / 10);
        write(&engine, |batch| batch.delete(ONE, b"k")).unwrap();
        engine.sync().unwrap();
        assert!(engine.size(ONE).0 >= BYTES);
        engine.compact_range(ONE).unwrap();
        assert!(engine.size(ONE).0 < BYTES / 10, "{:?}", engine.size(ONE));
    });
}

#[test]
fn after_compactions_have_stopped_a_sync_is_durable_or_fails() {
    each_subject(|subject| {
        let engine = subject.open();
        write(&engine, |batch| batch.put(ONE, b"before", b"v")).unwrap();
        engine.stop_compactions();
        write(&engine, |batch| batch.put(ONE, b"after", b"v")).unwrap();
        let is_synced = engine.sync().is_ok();
        // It returns, with or without an error.
        let _ = engine.compact_range(ONE);
        drop(engine);
        let engine = subject.open();
        assert!(engine.get(ONE, b"before").unwrap().is_some());
        assert!(!is_synced || engine.get(ONE, b"after").unwrap().is_some());
    });
}

#[test]
fn an_idle_database_is_ready_and_does_not_stall() {
    each_subject(|subject| {
        let engine = subject.open();
        write(&engine, |batch| batch.put(ONE, b"k", b"v")).unwrap();
        assert!(futures::FutureExt::now_or_never(engine.ready()).is_some());
        engine.sync().unwrap();
        assert!(!engine.may_stall());
        let (guard, mut closed) = tokio::sync::mpsc::channel(1);
        engine.hold_guard(guard);
        drop(engine);
        assert_eq!(closed.try_recv(), Err(tokio::sync::mpsc::error::TryRecvError::Disconnected));
    });
}

#[test]
fn wrong_calls_fail() {
    const UNKNOWN: ColumnFamily = "unknown";
    each_subject(|subject| {
        drop(subject.open());
        let fewer = super::open(&subject.path(), &[ONE], subject.usage);
        assert_eq!(fewer.err().map(|error| error.kind()), Some(io::ErrorKind::Unsupported));
        let engine = subject.open();
        write(&engine, |batch| batch.put(ONE, b"k", b"v")).unwrap();
        let stopped = || io::Error::other("the visitor's error");
        let calls = [
            engine.scan(ONE, &[], &mut |_, _| Err(stopped())),
            engine.get_all(ONE, &[b"k"], &mut |_, _| Err(stopped())),
            engine.walk(ONE, &[b"k"], &mut |_, _| Err(stopped())),
            engine.get(UNKNOWN, b"k").map(drop),
            engine.view().get(UNKNOWN, b"k").map(drop),
            engine.scan(UNKNOWN, &[], &mut |_, _| Ok(true)),
            engine.get_all(UNKNOWN, &[], &mut |_, _| Ok(())),
            engine.walk(UNKNOWN, &[], &mut |_, _| Ok(())),
            engine.last(UNKNOWN).map(drop),
            engine.delete_files_before(UNKNOWN, b"k"),
            engine.compact_range(UNKNOWN),
            write(&engine, |batch| batch.put(UNKNOWN, b"k", b"v")),
            write(&engine, |batch| batch.delete(UNKNOWN, b"k")),
            write(&engine, |batch| batch.delete_range(UNKNOWN, b"a", b"z")),
            write(&engine, |batch| batch.delete_range(ONE, b"z", b"a")),
        ];
        assert_eq!(calls.iter().position(Result::is_ok), None);
        assert_eq!(engine.size(UNKNOWN), (0, 0));
        assert_eq!(engine.get(ONE, b"k").unwrap(), Some(b"v".to_vec()));
    });
}
