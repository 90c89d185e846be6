//! Copies that their targets cannot hold.

use super::*;
use crate::Resource;

#[test]
#[ignore = "needs root"]
fn an_image_grows_for_an_overfull_directory() {
    on_own_disk(1024 * MIB, |root| {
        let space = space(root);
        create(root, "a").unwrap();
        let content = vec![1; 10 << 20];
        for number in 0..16 {
            fs::write(folder(root, "a").join(number.to_string()), &content).unwrap();
        }
        assert_fails(locally(&space, "a", "b.image", 128 * MIB), "tar: ./");
        copy::duplicate(&space, "a", "b.image", Size { bytes: 128 * MIB, may_grow: true }).unwrap();
        let usage = inventory::usage(&space, "b.image").unwrap();
        assert!(usage.used >= 160 * MIB && (16 * MIB..80 * MIB).contains(&usage.free), "{usage:?}");
        let files = acquire(root, "b.image", &link(root, "p")).unwrap();
        assert!(fs::read(files.join("9")).unwrap() == content);
        fs::write(files.join("more"), &content).unwrap();
    });
}

#[test]
#[ignore = "needs root"]
fn a_directory_stops_above_the_eviction_thresholds() {
    on_own_disk(200 * MIB, |root| {
        create(root, "a").unwrap();
        fs::write(folder(root, "a").join("file"), vec![1; 40 << 20]).unwrap();
        for (scarce, percent, expect) in
            [(Resource::Bytes, 55, "too little space"), (Resource::Inodes, 100, "too few inodes")]
        {
            let threshold =
                move |resource, total: u64| if resource == scarce { total * percent / 100 } else { 0 };
            let space = Space::new(root, &root.join("pods"), threshold);
            assert_fails(locally(&space, "a", "b", 0), expect);
            assert!(!target::path(root, "b").exists());
        }
        locally(&space(root), "a", "b", 0).unwrap();
    });
}

#[test]
#[ignore = "needs root"]
fn a_path_that_cannot_be_restored_fails_its_archive() {
    on_own_disk(200 * MIB, |root| {
        create(root, "a").unwrap();
        let path = format!("{}/", "x".repeat(200)).repeat(21);
        let made =
            std::process::Command::new("mkdir").args(["-p", &path]).current_dir(folder(root, "a")).status();
        assert!(made.unwrap().success());
        assert_fails(locally(&space(root), "a", "s.snapshot", 0), "could not be restored");
    });
}
