//! A volume and its standby in two root directories. `TRIREME_STANDBY_CYCLES` sets the length of the long test.

use std::{os::unix::fs::FileExt, sync::Arc};

use jiff::Timestamp;
use meta::rules::local_volume::Location;
use volume_model::{disk::Relabel, replication::Span};

use super::*;
use crate::folders::{
    inventory,
    lifecycle::relabel,
    tests::label,
    transfer::{
        primary::{self, Changes, Difference},
        standby::Standby,
    },
};

struct Pair {
    from: Space,
    to: Space,
    /// The volume, and the name of its standby.
    of: Location,
    name: &'static str,
    files: PathBuf,
}

fn at(folder: &str) -> Location {
    Location { host: "n".into(), folder: folder.into() }
}

impl Pair {
    fn new(from: &Path, volume: &str, to: &Path, name: &'static str) -> Self {
        let files = acquire(from, volume, &link(from, "pod")).unwrap();
        space(from).prepare(volume, 128 * MIB);
        set_role(to, name, Role::Standby(at(volume)));
        Self { from: space(from), to: space(to), of: at(volume), name, files }
    }

    fn standby(&self) -> Arc<Standby> {
        Standby::find(&self.to.root, self.name).unwrap().unwrap()
    }

    fn changes(&self) -> Result<(Span, Vec<u8>)> {
        let base = self.standby().begin(&self.to, &self.of)?.base;
        let to = Timestamp::now();
        let mut stream = Vec::new();
        match primary::prepare(&self.from, &self.of.folder, base)? {
            Difference::None(from) => return Ok((Span { from, to }, stream)),
            Difference::Since(base) => {
                Changes::take(&self.from, &self.of.folder, base, to)?.confirm(&self.from)?.send(&mut stream);
            }
        }
        Ok((Span { from: to, to }, stream))
    }

    /// Returns the size of the stream, which `harm` may change on its way.
    fn try_cycle(&self, harm: impl FnOnce(&mut Vec<u8>)) -> Result<u64> {
        let (span, mut stream) = self.changes()?;
        harm(&mut stream);
        self.standby()
            .complete(&self.to, &self.of, span, None, stream.as_slice())
            .map(|()| stream.len() as u64)
    }

    fn cycle(&self) -> u64 {
        self.try_cycle(|_| {}).unwrap()
    }

    fn span(&self) -> Span {
        *self.standby().report().spans.last().unwrap()
    }

    fn write(&self, name: &str, bytes: u64) {
        fs::write(self.files.join(name), vec![1; bytes as usize]).unwrap();
    }

    fn folders(&self) -> [PathBuf; 2] {
        [folder(&self.from.root, &self.of.folder), folder(&self.to.root, self.name)]
    }

    /// Returns the files that a pod gets on the standby's node.
    fn take_over(&self, moment: Timestamp) -> Vec<String> {
        let root = &self.to.root;
        self.standby().promote(moment).unwrap();
        assert_fails(acquire(root, self.name, &link(root, "pod")), "is a standby");
        set_role(root, self.name, Role::Current);
        trees::describe(&acquire(root, self.name, &link(root, "pod")).unwrap())
    }
}

fn with_pair(test: impl FnOnce(Pair) + Send) {
    on_own_disk(2048 * MIB, |place| {
        create(&place.join("from"), IMAGE).unwrap();
        test(Pair::new(&place.join("from"), IMAGE, &place.join("to"), "b.image"));
    });
}

#[test]
#[ignore = "needs root"]
fn many_cycles_at_80_percent_leave_equal_files_and_no_growth() {
    let cycles = std::env::var("TRIREME_STANDBY_CYCLES").map_or(16, |text| text.parse().unwrap());
    with_pair(|pair| {
        let random = &mut StdRng::seed_from_u64(cycles);
        pair.write("table", 77 * MIB);
        let table = File::options().write(true).open(pair.files.join("table")).unwrap();
        let mut sizes = Vec::new();
        for _ in 0..cycles {
            for _ in 0..100 {
                table
                    .write_all_at(&[random.random(); 8192], random.random_range(0..77 * 128) * 8192)
                    .unwrap();
            }
            trees::change(&pair.files, random, 5);
            pair.cycle();
            pair.from.adjust();
            sizes.push(pair.folders().map(|folder| Image(&folder).bytes() / MIB));
        }
        let half = sizes[sizes.len() / 2];
        let last = sizes[sizes.len() - 1];
        println!(
            "MiB of the volume and its standby: at first {:?}, halfway {half:?}, at last {last:?}",
            sizes[0]
        );
        assert!(last[0] <= half[0] + 16 && last[1] <= half[1] + 16, "{sizes:?}");
        assert_eq!(pair.take_over(pair.span().to), trees::describe(&pair.files));
    });
}

#[test]
#[ignore = "needs root"]
fn an_idle_volume_sends_nothing_and_its_next_write_is_noticed() {
    with_pair(|pair| {
        pair.write("file", MIB);
        assert!(pair.cycle() > MIB);
        let first = pair.span();
        assert_eq!(pair.cycle(), 0);
        let written = || {
            let files = pair.folders().into_iter().flat_map(|folder| folders::entries(&folder));
            Vec::from_iter(files.map(|file| fs::metadata(file).unwrap().modified().unwrap()))
        };
        let before = written();
        assert_eq!([pair.cycle(), pair.cycle()], [0; 2]);
        assert_eq!(written(), before);
        assert!(pair.span().from == first.from && pair.span().to > first.to);
        trees::overwrite_keeping_time(&File::options().write(true).open(pair.files.join("file")).unwrap(), 2)
            .unwrap();
        assert!((1..MIB / 4).contains(&pair.cycle()));
        assert_eq!(pair.take_over(pair.span().to), trees::describe(&pair.files));
    });
}

#[test]
#[ignore = "needs root"]
fn a_stream_that_is_cut_or_damaged_leaves_the_last_moment() {
    let cut = |stream: &mut Vec<u8>| stream.truncate(stream.len() - 1);
    let damage = |stream: &mut Vec<u8>| {
        let content = stream.windows(64).position(|bytes| bytes == [1; 64]).unwrap();
        stream[content + 32] = 0;
    };
    with_pair(|pair| {
        pair.write("large", 4 * MIB);
        assert_fails(pair.try_cycle(cut), "not arrived completely");
        assert_fails(pair.standby().promote(Timestamp::now()), "lacks the data");
        pair.cycle();
        pair.write("small", 50_000);
        assert_fails(pair.try_cycle(cut), "not arrived completely");
        assert_fails(pair.try_cycle(damage), "btrfs receive");
        // Both nodes reboot.
        pair.folders().iter().for_each(|folder| mountpoints::unmount(folder).unwrap());
        assert!(pair.cycle() < MIB);
        let sent = trees::describe(&pair.files);
        pair.write("lost", 50_000);
        assert_fails(pair.try_cycle(damage), "btrfs receive");
        assert_fails(pair.try_cycle(damage), "btrfs receive");
        let cut_whole_copy = |stream: &mut Vec<u8>| drop(stream.split_off(3 * MIB as usize));
        assert_fails(pair.try_cycle(cut_whole_copy), "not arrived completely");
        assert_eq!(pair.take_over(pair.span().to), sent);
    });
}

#[test]
#[ignore = "needs root"]
fn only_its_volume_changes_a_standby_and_only_until_that_takes_over() {
    with_pair(|pair| {
        let standby = pair.standby();
        pair.cycle();
        pair.write("late", 9);
        let (span, stream) = pair.changes().unwrap();
        let send = |from: &Location| standby.complete(&pair.to, from, span, None, stream.as_slice());
        for other in [at("other.image"), Location { host: "other".into(), ..pair.of.clone() }] {
            assert_fails(standby.begin(&pair.to, &other), "no such standby");
            assert_fails(send(&other), "no such standby");
        }
        let moment = pair.span().to;
        assert_eq!(pair.take_over(moment).len(), 1);
        assert_fails(send(&pair.of), "no such standby");
        assert_fails(standby.promote(moment), "no longer a standby");
        let back =
            Relabel { expected: Some(label(Role::Current)), label: label(Role::Standby(pair.of.clone())) };
        assert_fails(relabel(&pair.to.root, pair.name, &back), "has data");
    });
}

#[test]
#[ignore = "needs root"]
fn the_moment_of_the_pods_other_claim_can_take_over() {
    with_pair(|pair| {
        pair.cycle();
        let common = pair.span().to;
        pair.write("late", 9);
        let (span, stream) = pair.changes().unwrap();
        pair.standby().complete(&pair.to, &pair.of, span, Some(common), stream.as_slice()).unwrap();
        assert_eq!(pair.take_over(common).len(), 1);
    });
}

#[test]
#[ignore = "needs root"]
fn after_a_drain_the_old_copy_becomes_the_standby() {
    with_pair(|mut pair| {
        pair.write("large", 4 * MIB);
        pair.cycle();
        for next in ["c.image", "d.image"] {
            let Pair { from, to, of, name, .. } = &pair;
            pair.write(next, 9);
            assert_fails(primary::seal(from, &of.folder, pair.span()), "not closed");
            set_role(&from.root, &of.folder, Role::Closed);
            crate::links::release(&from.pods.join("pod"));
            assert_fails(primary::seal(from, &of.folder, pair.span()), "has changed");
            pair.cycle();
            primary::seal(from, &of.folder, pair.span()).unwrap();
            assert_eq!(pair.take_over(pair.span().to), trees::describe(&pair.files));
            set_role(&from.root, &of.folder, Role::Moved(at(name)));
            remove(&from.root, &from.pods, &of.folder, Duration::from_secs(60)).unwrap();
            pair = Pair::new(&to.root, name, &from.root, next);
            assert!(pair.cycle() < MIB);
        }
        assert_eq!(pair.take_over(pair.span().to), trees::describe(&pair.files));
    });
}

#[test]
#[ignore = "needs root"]
fn a_nested_subvolume_is_reported_and_a_removed_standby_leaves_nothing() {
    with_pair(|pair| {
        pair.cycle();
        program::output("btrfs", &["subvolume", "create"], &[&pair.files.join("nested")]).unwrap();
        assert_fails(pair.changes(), "contains the Btrfs subvolume");
        remove(&pair.to.root, &pair.to.pods, pair.name, Duration::from_secs(60)).unwrap();
        assert!(inventory::read(&pair.to).unwrap().folders.is_empty());
    });
}

#[test]
#[ignore = "needs root"]
fn neither_a_device_nor_a_link_leads_out_of_a_standby() {
    with_pair(|pair| {
        let null = rustix::fs::makedev(1, 3);
        let device = rustix::fs::FileType::CharacterDevice;
        rustix::fs::mknodat(rustix::fs::CWD, pair.files.join("null"), device, rustix::fs::Mode::RWXU, null)
            .unwrap();
        pair.cycle();
        let [_, standby] = pair.folders();
        let refused = File::open(Image(&standby).moment(pair.span().from).path().join("null")).unwrap_err();
        assert_eq!(refused.kind(), std::io::ErrorKind::PermissionDenied);
        // A stream can leave such links, here to a volume outside its image.
        for name in ["copy-1", "moment-1", "next"] {
            std::os::unix::fs::symlink(&pair.files, standby.join("mount").join(name)).unwrap();
        }
        let files = pair.take_over(pair.span().to);
        tidy(&pair.to.root, &pair.to.pods).unwrap();
        Image(&standby).remove_moments(None).unwrap();
        assert_eq!(files, trees::describe(&pair.files));
        File::open(folders::data(&standby).join("null")).unwrap();
    });
}

#[test]
#[ignore = "needs root, Btrfs and chattr"]
fn a_standby_takes_over_with_the_flags_also_of_a_large_volume() {
    for is_large in [false, true] {
        with_pair(|pair| {
            pair.cycle();
            if is_large {
                folders::transfer::flags::prolong_pause(&pair.folders()[0]);
            }
            flags::create_flagged(&pair.files);
            pair.cycle();
            if is_large {
                assert_eq!(pair.cycle(), 0);
                set_role(&pair.from.root, &pair.of.folder, Role::Closed);
                assert!(pair.cycle() > 0);
            }
            assert_eq!(pair.cycle(), 0);
            // A switch that is given up leaves immutable files behind.
            pair.standby().promote(pair.span().to).unwrap();
            assert_eq!(pair.take_over(pair.span().to), trees::describe(&pair.files));
            flags::assert_flagged(&folders::data(&pair.folders()[1]));
        });
    }
}
