//! Labels, the admission of pods, and the inventory.

use meta::rules::local_volume::Location;
use volume_model::disk::{Folder, Presence};

use super::*;

const HOUR: Duration = Duration::from_secs(3600);

fn elsewhere() -> Location {
    Location::parse("other/next").unwrap()
}

fn take(root: &Path, request: Request) -> Result<PathBuf> {
    request.acquire(&space(root), &AtomicBool::new(false))
}

fn listed(root: &Path, name: &str) -> Option<Folder> {
    inventory::read(&space(root)).unwrap().folders.remove(name)
}

#[test]
fn a_refused_pod_neither_creates_a_folder_nor_takes_it_back() {
    let place = tempfile::tempdir().unwrap();
    let root = place.path();
    create(root, "trashed").unwrap();
    remove(root, &root.join("pods"), "trashed", HOUR).unwrap();
    for role in [Role::Staged, Role::Closed, Role::Replaced(elsewhere()), Role::Moved(elsewhere())] {
        for (name, presence) in [("new", Presence::Missing), ("trashed", Presence::Trashed)] {
            set_role(root, name, role.clone());
            let refused = take(root, Request { is_new: name == "new", ..request(name, &link(root, "p")) });
            assert!(matches!(refused, Err(Error::Busy(_))));
            let expect = Folder { presence, label: Some(label(role.clone())), ..Folder::default() };
            assert_eq!(listed(root, name), Some(expect));
        }
    }
    let released = Label { volume: "released".into(), ..label(Role::Current) };
    take(root, Request { label: released, ..request("trashed", &link(root, "p")) }).unwrap();
    assert_eq!(listed(root, "trashed").unwrap().label, Some(label(Role::Moved(elsewhere()))));
}

#[test]
fn a_pod_keeps_its_folder_and_gets_no_other() {
    let place = tempfile::tempdir().unwrap();
    let root = place.path();
    let own = link(root, "p");
    assert_fails(take(root, Request { is_filling: true, ..request("a", &own) }), "restored, copied or moved");
    assert_fails(acquire(root, "lost", &own), "is missing");
    assert_fails(
        take(root, Request { is_new: true, bytes: 1 << 60, ..request("huge.image", &own) }),
        "space",
    );
    take(root, Request { is_new: true, ..request("a", &own) }).unwrap();
    assert_eq!(listed(root, "a").unwrap().label, Some(label(Role::Current)));

    set_role(root, "a", Role::Closed);
    take(root, Request { is_filling: true, ..request("a", &own) }).unwrap();
    create(root, "b").unwrap();
    let second = |name| Request { link: own.with_file_name("second"), ..request(name, &own) };
    assert_fails(acquire(root, "b", &own), "delete the pod");
    assert_fails(take(root, second("b")), "delete the pod");
    take(root, second("a")).unwrap();
    assert_eq!(listed(root, "a").unwrap().users, ["p"]);
}

#[test]
#[ignore = "needs root"]
fn a_closed_folder_gains_no_users() {
    on_own_disk(64 * MIB, |root| {
        create(root, "a").unwrap();
        for _ in 0..30 {
            set_role(root, "a", Role::Current);
            let users = || listed(root, "a").unwrap().users;
            let close = || {
                while users().is_empty() {}
                set_role(root, "a", Role::Closed);
                users()
            };
            let start = || (0..).find(|pod| acquire(root, "a", &link(root, &format!("p{pod}"))).is_err());
            assert_eq!(program::together(close, start).0, users());
            tree::remove(&root.join("pods")).unwrap();
        }
    });
}

#[test]
fn labels_outlive_their_folders_by_role() {
    let place = tempfile::tempdir().unwrap();
    let root = place.path();
    let pods = root.join("pods");
    set_role(root, "future", Role::Staged);
    for (role, stays) in [
        (Role::Staged, false),
        (Role::Current, false),
        (Role::Closed, false),
        (Role::Replaced(elsewhere()), true),
        (Role::Moved(elsewhere()), true),
    ] {
        for keep in [Duration::ZERO, HOUR] {
            create(root, "a").unwrap();
            set_role(root, "a", role.clone());
            remove(root, &pods, "a", keep).unwrap();
            tidy(root, &pods).unwrap();
            assert_eq!(labels::read(root, "a").unwrap().is_some(), stays || keep == HOUR, "{role:?}");
            tree::remove(&folder(root, ".deleted")).unwrap();
            tidy(root, &pods).unwrap();
            assert_eq!(listed(root, "a").is_some(), stays, "{role:?}");
        }
    }
    assert!(listed(root, "future").is_some());
}

#[test]
fn a_damaged_label_harms_only_its_folder() {
    let place = tempfile::tempdir().unwrap();
    let root = place.path();
    for name in ["a.new", "a"] {
        create(root, name).unwrap();
        set_role(root, name, Role::Current);
    }
    fs::write(labels::path(root, "a"), "{").unwrap();
    tidy(root, &root.join("pods")).unwrap();
    assert_eq!(["a", "a.new"].map(|name| listed(root, name).unwrap().label.is_some()), [false, true]);
    assert_fails(acquire(root, "a", &link(root, "p")), "damaged");
    set_role(root, "a", Role::Current);
    acquire(root, "a", &link(root, "p")).unwrap();
}

#[test]
#[ignore = "needs root"]
fn the_inventory_misses_no_folder() {
    on_own_disk(64 * MIB, |root| {
        create(root, "a").unwrap();
        fs::create_dir(folder(root, "lost+found")).unwrap();
        fs::write(folder(root, "notes"), "").unwrap();
        let rename = || {
            for _ in 0..100 {
                remove(root, &root.join("pods"), "a", HOUR).unwrap();
                restore(root, "a").unwrap();
            }
        };
        let list = || (0..100).all(|_| inventory::read(&space(root)).unwrap().folders.keys().eq(["a"]));
        assert!(program::together(list, rename).0);
        fs::remove_dir(folder(root, ".deleted")).unwrap();
        fs::write(folder(root, ".deleted"), "").unwrap();
        assert_fails(inventory::read(&space(root)), "cannot read the trash");
    });
}

#[test]
fn an_unchecked_folder_is_refused_also_to_its_pod_from_before_a_reboot() {
    let place = tempfile::tempdir().unwrap();
    let root = place.path();
    create(root, "a").unwrap();
    acquire(root, "a", &link(root, "earlier")).unwrap();
    let unchecked =
        |name, pod| Request { is_unchecked: true, is_new: name == "b", ..request(name, &link(root, pod)) };
    assert_fails(take(root, unchecked("a", "earlier")), "a newer copy");
    assert_fails(take(root, unchecked("a", "new")), "a newer copy");
    assert_fails(take(root, unchecked("b", "first")), "a newer copy");
    assert!(!folder(root, "b").exists());
}
