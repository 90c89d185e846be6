//! Namespaces that share a disk.

use super::*;

fn create_for(root: &Path, name: &str, claim: &str) -> Result<()> {
    let label = Label { volume: name.into(), claim: Some(claim.into()), ..label(Role::Current) };
    lifecycle::relabel(root, name, &Relabel { expected: None, label })?;
    create(root, name)
}

fn delete(root: &Path, name: &str, hours: u64) {
    remove(root, &root.join("pods"), name, Duration::from_secs(hours * 3600)).unwrap();
}

fn write(directory: &Path, mebibytes: usize) {
    fs::write(directory.join("file"), vec![1; mebibytes << 20]).unwrap();
}

#[test]
#[ignore = "needs root"]
fn no_snapshot_takes_the_undo_data_of_another_namespace() {
    on_own_disk(340 * MIB, |root| {
        let space = space(root);
        create_for(root, "gone.image", "shop/db").unwrap();
        delete(root, "gone.image", 1);
        create_for(root, "a.image", "blog/a").unwrap();
        write(&acquire(root, "a.image", &link(root, "p")).unwrap(), 40);
        create_for(root, "b", "blog/b").unwrap();
        write(&folder(root, "b"), 30);
        for request in [locally(&space, "a.image", "a.snapshot", 0), locally(&space, "b", "b.snapshot", 0)] {
            assert_fails(request, "other namespaces");
        }
        // The disk is now just within its margin, as after requests that have taken all that they may.
        write(&folder(root, "b"), 70);
        space.purge().unwrap();
        assert!(is_in_trash(root, "gone.image"));
        write(&folder(root, "b"), 0);
        create_for(root, "c.image", "blog/c").unwrap();
        assert!(!is_in_trash(root, "gone.image"), "a claim gets the space");
    });
}

#[test]
#[ignore = "needs root"]
fn the_last_deleted_snapshot_of_a_claim_is_protected() {
    on_own_disk(100 * MIB, |root| {
        let space = space(root);
        create_for(root, "a", "shop/db").unwrap();
        write(&folder(root, "a"), 10);
        assert_fails(locally(&space, "a", "large.snapshot", 5 * MIB), "its quota counts");
        let names = ["old.snapshot", "new.snapshot"];
        for (name, hours) in names.into_iter().zip(1..) {
            locally(&space, "a", name, 11 * MIB).unwrap();
            delete(root, name, hours);
        }
        let space = space.for_snapshot();
        let kept = || Ok(names.map(|name| is_in_trash(root, name)));
        assert_fails(space.with(80 * MIB, None, kept), "other namespaces");
        assert_eq!(space.with(70 * MIB, None, kept).unwrap(), [false, true]);
        let owner = labels::read(root, "a").unwrap();
        assert_eq!(space.with(80 * MIB, owner.as_ref(), kept).unwrap(), [false, false]);
    });
}
