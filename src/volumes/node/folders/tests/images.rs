//! Tests of the sizes of images, on a small disk in memory. `Space::adjust` is called only where a test says so.

use std::{
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use rand::{SeedableRng, rngs::StdRng, seq::SliceRandom};
use rustix::fs::{FallocateFlags, IFlags, fallocate, ioctl_getflags};
use volume_model::disk::{Label, Relabel, Role};

use super::{MIB, on_own_disk};
use crate::{
    folders::{self, image::usage, space::Space},
    links,
};

/// The image of a claim of 96Mi.
const BYTES: u64 = 128 * MIB;
const NAME: &str = "a.image";
static PAGE: [u8; 32 << 10] = [1; 32 << 10];

/// An image that a pod uses.
struct Volume {
    space: Space,
    folder: PathBuf,
    data: PathBuf,
}

fn on_disk(mebibytes: u64, test: fn(Space)) {
    on_own_disk(mebibytes * MIB, |root| test(super::space(root)));
}

fn shell(directory: &Path, script: &str) {
    let output = Command::new("sh").args(["-ec", script]).current_dir(directory).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

impl Volume {
    fn new(space: Space) -> Self {
        super::create(&space.root, NAME).unwrap();
        let volume = Self::open(space);
        volume.space.prepare(NAME, BYTES);
        volume
    }

    /// An image without a record, mounted without `nodatacow`.
    fn unrecorded(space: Space) -> Self {
        let folder = folders::folder(&space.root, NAME);
        fs::create_dir_all(folder.join("mount")).unwrap();
        shell(
            &folder,
            "fallocate --length 128M image
            mkfs.btrfs --quiet --nodiscard --mixed --metadata=single --data=single image
            mount --options loop,nodiscard,noatime,user_subvol_rm_allowed image mount
            btrfs subvolume create mount/data",
        );
        Self::open(space)
    }

    fn open(space: Space) -> Self {
        let link = links::path(&space.pods.join("uid-1"), "data");
        let data = super::acquire(&space.root, NAME, &link).unwrap();
        Self { folder: folders::folder(&space.root, NAME), data, space }
    }

    fn file(&self) -> File {
        File::options().create(true).truncate(false).write(true).open(self.data.join("file")).unwrap()
    }

    /// Appends as much of `mebibytes` as fits, and returns the file's size in MiB.
    fn append(&self, mebibytes: u64) -> u64 {
        let mut file = File::options().create(true).append(true).open(self.data.join("file")).unwrap();
        let _ = (0..mebibytes * 32).try_for_each(|_| file.write_all(&PAGE));
        rustix::fs::syncfs(&file).unwrap();
        file.metadata().unwrap().len() / MIB
    }

    /// Overwrites the file in random order. A few pages stay, so that no extent is freed.
    fn overwrite(&self, seed: u64) -> io::Result<()> {
        let file = self.file();
        let offsets = (0..file.metadata()?.len() / MIB * MIB).step_by(PAGE.len());
        let mut offsets: Vec<u64> = offsets.filter(|offset| offset % MIB > 0).collect();
        offsets.shuffle(&mut StdRng::seed_from_u64(seed));
        for batch in offsets.chunks(300) {
            batch.iter().try_for_each(|offset| file.write_all_at(&PAGE, *offset))?;
            file.sync_data()?;
        }
        Ok(())
    }

    fn image(&self) -> fs::Metadata {
        fs::metadata(self.folder.join("image")).unwrap()
    }

    fn remove_file(&self) {
        shell(&self.data, "rm file; sync --file-system .");
    }
}

#[test]
#[ignore = "needs root"]
fn a_claim_at_90_percent_is_overwritten_during_and_after_snapshots() {
    on_disk(1000, |space| {
        let volume = Volume::new(space);
        fallocate(volume.file(), FallocateFlags::empty(), 0, 87 * MIB).unwrap();
        volume.overwrite(0).unwrap();
        let published = volume.space.for_images();
        assert_eq!(volume.image().len(), BYTES);
        drop(volume.space.snapshot(&volume.folder).unwrap());
        volume.overwrite(1).unwrap();
        for seed in 2..5 {
            let snapshot = volume.space.snapshot(&volume.folder).unwrap();
            volume.overwrite(seed).unwrap();
            snapshot.check().unwrap();
        }
        assert_eq!(volume.append(9), 96);
        volume.space.adjust();
        let (capacity, usage) = usage::of_claim(&volume.data).unwrap();
        assert!(capacity == BYTES && (87..=96).contains(&(usage.used / MIB)), "{usage:?}");
        assert_eq!(published - volume.space.for_images(), volume.image().len() - BYTES);
    });
}

#[test]
#[ignore = "needs root"]
fn a_full_image_without_a_record_gets_its_claim_back() {
    on_disk(1000, |space| {
        let volume = Volume::unrecorded(space);
        assert_eq!(volume.append(87), 87);
        assert_eq!(volume.overwrite(0).unwrap_err().kind(), io::ErrorKind::StorageFull);
        volume.space.prepare(NAME, BYTES);
        volume.overwrite(1).unwrap();
        let _snapshot = volume.space.snapshot(&volume.folder).unwrap();
        volume.overwrite(2).unwrap();
        let new = File::create(volume.folder.join("mount/new")).unwrap();
        assert!(ioctl_getflags(new).unwrap().contains(IFlags::NOCOW));
    });
}

#[test]
#[ignore = "needs root"]
fn a_pod_that_fills_its_claim_is_stopped() {
    on_disk(1000, |space| {
        let volume = Volume::new(space);
        assert!((96..128).contains(&volume.append(999)));
        volume.space.adjust();
        volume.file().set_len(110 * MIB + 1).unwrap();
        for _ in 0..8 {
            assert!(volume.append(999) < 144);
            volume.space.adjust();
        }
        for _ in 0..14 {
            drop(volume.space.snapshot(&volume.folder));
            assert!(volume.append(999) < 330);
        }
        assert!(volume.space.snapshot(&volume.folder).is_err());
    });
}

#[test]
#[ignore = "needs root"]
fn headroom_is_only_for_files_within_the_claim() {
    on_disk(1000, |space| {
        let volume = Volume::new(space);
        let full = volume.append(999);
        drop(volume.space.snapshot(&volume.folder).unwrap());
        assert_eq!(volume.append(130 - full), 130);
        volume.space.adjust();
        assert!(volume.append(999) < 150);
        volume.space.grow(NAME, 2 * BYTES).unwrap();
        volume.space.adjust();
        volume.overwrite(0).unwrap();
        volume.remove_file();
        volume.space.adjust();
        assert!((224..256).contains(&volume.append(999)));
    });
}

#[test]
#[ignore = "needs root"]
fn the_subvolumes_that_a_backup_lacks_are_listed() {
    on_disk(400, |space| {
        let volume = Volume::new(space);
        let listed = || folders::inventory::subvolumes(&volume.space, NAME).unwrap();
        assert!(listed().is_empty());
        shell(&volume.data, "mkdir deep; btrfs subvolume create deep/nested");
        let _backup = folders::copy::Source::open(&volume.space, NAME, true).unwrap();
        assert_eq!(listed(), ["deep/nested"]);
    });
}

#[test]
#[ignore = "needs root"]
fn a_snapshot_fails_before_the_pod_does() {
    on_disk(200, |space| {
        let volume = Volume::new(space);
        volume.append(87);
        let Err(crate::Error::NoHeadroom(refusal)) = volume.space.snapshot(&volume.folder) else {
            panic!("the node has no headroom")
        };
        assert!(refusal.contains("enlarge the disk"), "{refusal}");
        assert!(volume.space.grow(NAME, u64::MAX / 2).unwrap_err().to_string().contains("too little space"));
        volume.overwrite(0).unwrap();
        let export = || folders::copy::Source::open(&volume.space, NAME, true).map(drop);
        assert!(export().is_err());
        links::release(&volume.space.pods.join("uid-1"));
        export().expect("an unused volume needs no headroom");
        volume.overwrite(1).unwrap();
        assert_eq!(volume.image().len(), BYTES);
    });
}

#[test]
#[ignore = "needs root"]
fn a_snapshot_is_deleted_when_the_pod_needs_its_space() {
    on_disk(280, |space| {
        let volume = Volume::new(space);
        volume.append(87);
        let snapshot = volume.space.snapshot(&volume.folder).unwrap();
        volume.remove_file();
        volume.append(87);
        let _deleted_but_open = volume.file();
        volume.remove_file();
        volume.space.adjust();
        assert!(snapshot.check().is_err() && !snapshot.path().exists());
    });
}

#[test]
#[ignore = "needs root"]
fn the_space_of_holes_is_replaced_and_then_given_back() {
    on_disk(1000, |space| {
        let volume = Volume::new(space);
        volume.space.grow(NAME, 2 * BYTES).unwrap();
        volume.append(200);
        for offset in 0..200 {
            let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            fallocate(volume.file(), punch, offset * MIB, MIB - 8192).unwrap();
        }
        volume.space.adjust();
        volume.overwrite(0).unwrap();
        volume.remove_file();
        let begun = Instant::now();
        while volume.image().len() > 2 * BYTES {
            assert!(begun.elapsed() < Duration::from_secs(60), "the image does not shrink");
            volume.space.adjust();
            std::thread::sleep(Duration::from_millis(50));
        }
        assert_eq!(volume.append(224), 224);
    });
}

#[test]
#[ignore = "needs root"]
fn a_trimmed_image_keeps_its_reservation_and_an_unused_one_is_unmounted() {
    on_disk(200, |space| {
        let volume = Volume::new(space);
        let Volume { space, data, .. } = &volume;
        let published = space.for_images();
        shell(data, "sync --file-system .; fstrim .");
        assert!(volume.image().blocks() * 512 < BYTES);
        assert_eq!(space.for_images(), published);
        space.adjust();
        assert_eq!(volume.image().blocks() * 512, BYTES);
        let modified = volume.image().modified().unwrap();
        assert!(!space.adjust());
        folders::lifecycle::tidy(&space.root, &space.pods).unwrap();
        assert!(data.exists() && volume.image().modified().unwrap() == modified);
        links::release(&space.pods.join("uid-1"));
        folders::lifecycle::tidy(&space.root, &space.pods).unwrap();
        assert!(!data.exists());
    });
}

#[test]
#[ignore = "needs root"]
fn an_extended_image_keeps_files_beyond_its_claim() {
    on_disk(1000, |space| {
        super::create(&space.root, NAME).unwrap();
        let volume = Volume::open(space);
        for _ in 0..10 {
            volume.space.extend(&volume.folder, 16 * MIB).unwrap();
            shell(&volume.data, "head --bytes 16M /dev/zero >>file");
        }
        volume.space.prepare(NAME, BYTES);
        volume.space.adjust();
        assert!((180..210).contains(&volume.append(999)));
    });
}

#[test]
#[ignore = "needs root"]
fn a_claim_does_not_displace_its_predecessor() {
    on_disk(420, |space| {
        let label = |volume: &str, claim: &str, role| Label {
            volume: volume.into(),
            claim: Some(claim.into()),
            capacity: 96 * MIB,
            generation: 0,
            role,
            standby: None,
        };
        let moved = Role::Moved("h2/c.image".to_owned().try_into().unwrap());
        let all = [
            ("a.image", "n/db", Role::Current),
            ("b.image", "other/b", Role::Current),
            ("c.image", "n/c", moved),
        ];
        // A file that is still open must not cost the data of the next volume.
        let mut open = Vec::new();
        for (name, claim, role) in all.clone() {
            super::create(&space.root, name).unwrap();
            open.push(File::open(folders::folder(&space.root, name).join("image")).unwrap());
            let expected = folders::labels::read(&space.root, name).unwrap();
            folders::lifecycle::relabel(
                &space.root,
                name,
                &Relabel { expected, label: label(name, claim, role) },
            )
            .unwrap();
            folders::lifecycle::remove(&space.root, &space.pods, name, Duration::from_secs(600)).unwrap();
        }
        let successor = label("new", "n/db", Role::Current);
        let kept = || Ok(all.each_ref().map(|(name, ..)| folders::is_in_trash(&space.root, name)));
        let refusal = space.with(3 * BYTES, Some(&successor), kept).unwrap_err().to_string();
        assert!(refusal.contains(".deleted/a.image@") && refusal.contains("trireme undo"), "{refusal}");
        assert_eq!(space.with(BYTES, Some(&successor), kept).unwrap(), [true, true, false]);
        let refusal = space.for_snapshot().with(2 * BYTES, Some(&successor), kept).unwrap_err().to_string();
        assert!(refusal.contains("other namespaces"), "{refusal}");
        assert_eq!(space.with(2 * BYTES, Some(&successor), kept).unwrap(), [true, false, false]);
    });
}
