//! Moves between two root directories, with the test in the master's place. `TRIREME_MOVE_SEEDS` tries more changes.

mod flags;
mod standbys;
mod trees;

use std::{
    fs::{self, File},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use prost::Message;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use volume_model::disk::Role;

use super::{
    source::{self, Round},
    target, walk,
    wire::{Attributes, Data, Entry, Frame, Head, Request, Writer},
};
use crate::{
    error::Result,
    folders::{
        self, folder,
        image::Image,
        lifecycle::{remove, tidy},
        space::Space,
        tests::{MIB, acquire, assert_fails, create, link, on_own_disk, set_role, space},
    },
    os::{
        mountpoints,
        program::{self, together},
    },
};

const DIRECTORY: &str = "a";
const IMAGE: &str = "a.image";

/// A move of a folder that a pod uses.
struct Move {
    from: Space,
    to: Space,
    name: &'static str,
    /// The source's files.
    files: PathBuf,
}

impl Move {
    fn new(from: &Path, to: &Path, name: &'static str) -> Self {
        create(from, name).unwrap();
        let files = acquire(from, name, &link(from, "pod")).unwrap();
        set_role(to, name, Role::Staged);
        Self { from: space(from), to: space(to), name, files }
    }

    fn begin(&self) -> Vec<u8> {
        target::begin(&self.to.root, self.name).unwrap().unwrap()
    }

    fn changes(&self, is_last: bool) -> Result<Vec<u8>> {
        let mut stream = Vec::new();
        Round::open(&self.from, self.name, self.begin().as_slice(), is_last)?.send(&mut stream)?;
        Ok(stream)
    }

    fn receive(&self, stream: &[u8]) -> Result<()> {
        target::receive(&self.to, self.name, 128 * MIB, stream)
    }

    fn round(&self, is_last: bool) -> u64 {
        let stream = self.changes(is_last).unwrap();
        self.receive(&stream).unwrap();
        stream.len() as u64
    }

    fn cut_round(&self, is_last: bool, fraction: f64) {
        let stream = self.changes(is_last).unwrap();
        let length = ((stream.len() - 1) as f64 * fraction) as usize;
        assert_fails(self.receive(&stream[..length]), "not arrived completely");
    }

    /// Writes a file that the next round can give a stamp.
    fn write(&self, name: &str, bytes: u64) {
        fs::write(self.files.join(name), vec![1; bytes as usize]).unwrap();
        std::thread::sleep(walk::TICK);
    }

    fn partial(&self) -> PathBuf {
        folders::target::path(&self.to.root, self.name)
    }

    fn reboot_target(&self) {
        target::cancel(&folder(&self.to.root, self.name));
        mountpoints::unmount(&self.partial()).unwrap();
        tidy(&self.to.root, &self.to.pods).unwrap();
    }

    fn restart_source(&self) {
        source::release(&folder(&self.from.root, self.name));
    }

    fn close(&self) {
        set_role(&self.from.root, self.name, Role::Closed);
        crate::links::release(&self.from.pods.join("pod"));
    }

    /// Completes the move, and compares the files. Returns the size of the last round.
    fn finish(&self) -> u64 {
        self.close();
        let bytes = self.round(true);
        let root = &self.to.root;
        assert_eq!(target::begin(root, self.name).unwrap(), None);
        set_role(root, self.name, Role::Current);
        let moved = trees::describe(&acquire(root, self.name, &link(root, "pod")).unwrap());
        let original = trees::describe(&self.files);
        moved.iter().zip(&original).for_each(|(moved, original)| assert_eq!(moved, original));
        assert_eq!(moved.len(), original.len());
        assert_eq!(Image(&folder(root, self.name)).snapshots().count(), 0);
        bytes
    }
}

impl Drop for Move {
    fn drop(&mut self) {
        self.restart_source();
    }
}

/// Directories get a small ext4 disk: on a tmpfs files have no stamps, and syncing the machine's disk is slow.
fn with_move(name: &'static str, test: impl FnOnce(&Move) + Send) {
    on_own_disk(2048 * MIB, |place| {
        let disk = place.join("disk");
        if name == DIRECTORY {
            mount_ext4(&disk, 256 * MIB)
        } else {
            fs::create_dir(&disk).unwrap()
        }
        test(&Move::new(&disk.join("from"), &disk.join("to"), name));
    });
}

fn mount_ext4(disk: &Path, bytes: u64) {
    let file = disk.with_extension("ext4");
    fs::create_dir(disk).unwrap();
    File::create(&file).unwrap().set_len(bytes).unwrap();
    program::output("mkfs.ext4", &["-q", "-I256"], &[&file]).unwrap();
    program::output("mount", &["-oloop"], &[&file, disk]).unwrap();
}

fn play(moving: &Move, seed: u64) {
    println!("{} with seed {seed}", moving.name);
    let random = &mut StdRng::seed_from_u64(seed);
    trees::change(&moving.files, random, 200);
    for _ in 0..6 {
        match random.random_range(0..6) {
            0 => moving.cut_round(false, random.random()),
            1 => moving.reboot_target(),
            2 => drop(together(|| moving.round(false), || trees::change(&moving.files, random, 200))),
            _ => std::thread::sleep(walk::TICK),
        }
        moving.round(false);
        trees::change(&moving.files, random, 25);
    }
    if random.random() {
        moving.close();
        moving.cut_round(true, random.random());
    }
    moving.finish();
}

#[test]
#[ignore = "needs root"]
fn random_changes_leave_equal_trees() {
    let seeds = std::env::var("TRIREME_MOVE_SEEDS").ok().map(|text| text.parse().unwrap());
    for (name, usual) in [(DIRECTORY, 8), (IMAGE, 2)] {
        for seed in 0..seeds.unwrap_or(usual) {
            with_move(name, |moving| play(moving, seed));
        }
    }
}

#[test]
#[ignore = "needs root"]
fn only_changes_are_sent_also_after_a_cut_and_a_reboot() {
    for name in [DIRECTORY, IMAGE] {
        with_move(name, |moving| {
            moving.write("large", 4 * MIB);
            moving.write("small", 9);
            moving.cut_round(false, 0.5);
            assert!(moving.round(false) > 4 * MIB);
            moving.write("new", 50_000);
            moving.cut_round(false, 0.5);
            moving.reboot_target();
            assert!(moving.round(false) < MIB);
            let small = File::options().write(true).open(moving.files.join("small")).unwrap();
            trees::overwrite_keeping_time(&small, 2).unwrap();
            moving.close();
            moving.cut_round(true, 1.0);
            assert!(moving.finish() < 10_000);
        });
    }
}

#[test]
#[ignore = "needs root"]
fn a_file_that_has_just_changed_gets_no_stamp() {
    with_move(DIRECTORY, |moving| {
        moving.write("old", 0);
        let settled = walk::settle(&moving.files).unwrap();
        moving.write("recent", 0);
        let mut stream = Vec::new();
        walk::send(&moving.files, &[], settled, false, &mut Writer::new(&mut stream, &|| Ok(()))).unwrap();
        let mut rest = stream.as_slice();
        while !rest.is_empty() {
            if let Frame::Entry(entry) = super::wire::read(&mut rest).unwrap() {
                assert_eq!(entry.stamp.is_some(), entry.path == b"old");
            }
        }
    });
}

#[test]
#[ignore = "needs root"]
fn a_digest_changes_with_any_file_and_not_with_a_mount() {
    for name in [DIRECTORY, IMAGE] {
        with_move(name, |moving| {
            let digest = || {
                std::thread::sleep(walk::TICK);
                folders::inventory::digest(&moving.from, name).unwrap().unwrap()
            };
            fs::create_dir(moving.files.join("deep")).unwrap();
            moving.write("deep/file", 9);
            let first = digest();
            mountpoints::unmount(&folder(&moving.from.root, name)).unwrap();
            assert_eq!(digest(), first);
            let file = File::options().write(true).open(moving.files.join("deep/file")).unwrap();
            trees::overwrite_keeping_time(&file, 2).unwrap();
            assert_ne!(digest(), first);
        });
    }
}

#[test]
#[ignore = "needs root"]
fn a_move_starts_afresh_if_its_base_is_lost() {
    for name in [DIRECTORY, IMAGE] {
        with_move(name, |moving| {
            moving.write("file", MIB);
            moving.round(false);
            moving.restart_source();
            assert_eq!(moving.round(false) > MIB, name == IMAGE);
            fs::write(moving.partial().join(if name == IMAGE { "image" } else { "file" }), "damaged")
                .unwrap();
            assert!(moving.receive(&moving.changes(false).unwrap()).is_err());
            assert!(moving.finish() > MIB);
        });
    }
}

#[test]
#[ignore = "needs root"]
fn the_last_round_needs_a_source_that_stays_closed_and_unused() {
    with_move(DIRECTORY, |moving| {
        assert_fails(moving.changes(true), "not closed");
        set_role(&moving.from.root, DIRECTORY, Role::Closed);
        assert_fails(moving.changes(true), "used by the pod");
        moving.close();
        let round = Round::open(&moving.from, DIRECTORY, moving.begin().as_slice(), true).unwrap();
        set_role(&moving.from.root, DIRECTORY, Role::Current);
        moving.close();
        let mut stream = Vec::new();
        assert_fails(round.send(&mut stream), "relabelled");
        assert_fails(moving.receive(&stream), "the source has ended the copy: the volume was relabelled");
    });
}

#[test]
#[ignore = "needs root"]
fn nothing_of_a_move_that_was_given_up_reaches_the_next() {
    for name in [DIRECTORY, IMAGE] {
        with_move(name, |moving| {
            let root = &moving.to.root;
            let give_up = || remove(root, &moving.to.pods, name, Duration::from_secs(60)).unwrap();
            let overtaken = moving.changes(false).unwrap();
            moving.round(false);
            assert_fails(moving.receive(&overtaken), "outdated");
            moving.close();
            let delayed = moving.changes(true).unwrap();
            give_up();
            assert!(!moving.partial().exists());
            assert_fails(target::begin(root, name), "not labelled");
            set_role(root, name, Role::Staged);
            assert_fails(moving.receive(&delayed), "outdated");
            moving.round(true);
            give_up();
            moving.write("later", 1);
            moving.finish();
        });
    }
}

#[test]
#[ignore = "needs root"]
fn the_base_is_released_by_a_label_or_after_a_pause() {
    with_move(IMAGE, |moving| {
        let root = &moving.from.root;
        let snapshots = || Image(&folder(root, IMAGE)).snapshots().count();
        moving.round(false);
        set_role(root, IMAGE, Role::Current);
        assert_eq!(snapshots(), 0);
        moving.round(false);
        moving.close();
        tidy(root, &moving.from.pods).unwrap();
        assert_eq!(snapshots(), 1);
        source::expire(root, Instant::now() + Duration::from_secs(600));
        assert_eq!(snapshots(), 0);
        moving.round(false);
        remove(root, &moving.from.pods, IMAGE, Duration::ZERO).unwrap();
    });
}

#[test]
#[ignore = "needs root"]
fn an_image_grows_as_it_arrives_and_can_move_on() {
    with_move(IMAGE, |moving| {
        moving.from.grow(IMAGE, 256 * MIB).unwrap();
        moving.write("large", 130 * MIB);
        moving.round(false);
        fs::remove_file(moving.files.join("large")).unwrap();
        moving.write("small", MIB);
        moving.finish();
        let onward = Move::new(&moving.to.root, &moving.to.root.with_file_name("third"), IMAGE);
        onward.from.prepare(IMAGE, 128 * MIB);
        onward.round(false);
        program::output(
            "cp",
            &["--reflink=always"],
            &[&onward.files.join("small"), &onward.files.join("clone")],
        )
        .unwrap();
        assert!(onward.finish() < MIB);
    });
}

#[test]
#[ignore = "needs root"]
fn a_nested_subvolume_or_mount_stops_the_move() {
    with_move(IMAGE, |moving| {
        let nested = moving.files.join("deep/nested");
        fs::create_dir(moving.files.join("deep")).unwrap();
        program::output("btrfs", &["subvolume", "create"], &[&nested]).unwrap();
        assert_fails(moving.changes(false), "subvolume \"deep/nested\"");
        fs::remove_dir(nested).unwrap();
        moving.finish();
    });
    with_move(DIRECTORY, |moving| {
        fs::create_dir(moving.files.join("inner")).unwrap();
        crate::folders::tests::tmpfs(&moving.files.join("inner"), None).unwrap();
        assert_fails(moving.changes(false), "is mounted at \"inner\"");
    });
}

#[test]
#[ignore = "needs root"]
fn holes_stay_holes() {
    for name in [DIRECTORY, IMAGE] {
        with_move(name, |moving| {
            File::create(moving.files.join("holes")).unwrap().set_len(4 * MIB).unwrap();
            assert!(moving.finish() < MIB);
            let moved = folders::data(&folder(&moving.to.root, name)).join("holes");
            assert_eq!(fs::metadata(moved).unwrap().blocks(), 0);
        });
    }
}

/// A stream for the target's next round, with a root and these entries.
fn stream_of(moving: &Move, entries: Vec<Entry>) -> Vec<u8> {
    let round = Request::decode(moving.begin().as_slice()).unwrap().round;
    let mut frames = vec![Frame::Head(Head { round, ..Head::default() }), Frame::Entry(entry("", 0o040_777))];
    frames.extend(entries.into_iter().map(Frame::Entry));
    frames.extend([Frame::Data(Data::default()), Frame::End(Vec::new())]);
    let mut stream = Vec::new();
    let mut writer = Writer::new(&mut stream, &|| Ok(()));
    frames.into_iter().for_each(|frame| writer.write(frame).unwrap());
    drop(writer);
    stream
}

fn entry(path: &str, mode: u32) -> Entry {
    Entry {
        path: path.into(),
        attributes: Some(Attributes { mode, ..Attributes::default() }),
        ..Entry::default()
    }
}

#[test]
#[ignore = "needs root"]
fn a_stream_cannot_leave_its_directory() {
    with_move(DIRECTORY, |moving| {
        moving.write("file", 1);
        let before = trees::describe(&moving.files);
        let outside = moving.files.to_str().unwrap();
        let file = |path: &str| entry(path, 0o100_666);
        let symlink = |path| Entry { symlink: outside.into(), ..entry(path, 0o120_777) };
        moving.receive(&stream_of(moving, vec![symlink("s"), file("t")])).unwrap();
        for entries in [
            vec![file("s/file")],
            vec![file("../file")],
            vec![file(&format!("{outside}/file"))],
            vec![symlink("s"), file("s/file")],
            vec![symlink(""), file("file")],
            vec![symlink("s"), entry("s/", 0o040_777), file("s/file")],
            vec![entry("s", 0o040_777), symlink("s"), file("s/file")],
            vec![symlink("s"), Entry { hard_link: Some("s/file".into()), ..file("t") }, file("u")],
        ] {
            assert_fails(moving.receive(&stream_of(moving, entries)), "is invalid");
            assert_eq!(trees::describe(&moving.files), before);
        }
    });
}
