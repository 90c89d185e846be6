//! Tests from a real store's files to a mock bucket and back, and of the choice among histories.

mod faults;

use std::{fs, net::TcpListener, path::PathBuf, time::Duration};

use clap::Parser;
use etcd::pb::{self, kv_client::KvClient, maintenance_client::MaintenanceClient};
use host_base::Result;
use host_config::backup::Policy;
use jiff::Timestamp;
use mock_bucket::Mock;
use process::Limit;
use tokio_util::sync::CancellationToken;

use super::{
    age::Cipher,
    audit::Audit,
    bucket::Bucket,
    catalog::Catalog,
    check::{self, Fault},
    cleanup::objection,
    file::tests::first_release_backup,
    folder::{Disk, Entry, Folder, backup_key, member_ids},
    history::{Cause, History},
    local::{Checked, Claimant, Local, Record},
    mirror::{Declined, Mirror},
    password::Key,
    plan::plan,
    recovery::Recovery,
    remote::{Object, Remote, record_key},
    retention::Owner,
    source::RestoreSource,
};

const CLUSTER: &str = "3f9a1c0e5b7d";
const DAY: Option<Duration> = Some(Duration::from_secs(86_400));
const POLICY: Policy =
    Policy { interval: DAY, keep: 2, archive: DAY, disk_percent: 10, pause: Duration::ZERO };
const SECRET: &str = "the value of a Secret";

#[derive(Parser)]
struct Line<T: clap::Args> {
    #[command(flatten)]
    flags: T,
}

fn parse<T: clap::Args>(words: &str) -> T {
    Line::<T>::parse_from(format!("trireme {words}").split_whitespace()).flags
}

fn at(second: i64) -> Timestamp {
    Timestamp::from_second(second).unwrap()
}

/// Runs a store that archives one write into `folder`. Returns a snapshot.
async fn run_store(folder: &Folder) -> Vec<u8> {
    let ports = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let [client, peer] = ports.map(|port| format!("http://{}", port.local_addr().unwrap()));
    let (dir, archive, stop) = (folder.path.join("data"), folder.archive(), CancellationToken::new());
    let flags = parse(&format!(
        "--name m1 --data-dir {} --archive-dir {} --archive-interval 50ms --listen-client-urls {client} \
         --advertise-client-urls {client} --listen-peer-urls {peer} --initial-advertise-peer-urls {peer} \
         --initial-cluster m1={peer}",
        dir.display(),
        archive.display()
    ));
    let store = tokio::spawn(raft::run(flags, etcd::InProcess::default(), stop.clone()));
    let channel = tonic::transport::Channel::from_shared(client).unwrap().connect_lazy();
    let put = pb::PutRequest { key: "k".into(), value: SECRET.into(), ..Default::default() };
    let mut written = None;
    let end = || raft::backup::history::locate(&[&archive], None).ok().map(|moment| moment.time);
    while written.is_none() || end() < written {
        assert!(!store.is_finished(), "{:?}", store.await);
        if written.is_none() && KvClient::new(channel.clone()).put(put.clone()).await.is_ok() {
            written = Some(Timestamp::now());
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let mut parts =
        MaintenanceClient::new(channel).snapshot(pb::SnapshotRequest {}).await.unwrap().into_inner();
    let mut snapshot = Vec::new();
    while let Some(part) = parts.message().await.unwrap() {
        snapshot.extend(part.blob);
    }
    drop(parts);
    stop.cancel();
    store.await.unwrap().unwrap();
    snapshot
}

/// A master with a backup and an archive, and a bucket. Restores run on another host.
struct Site {
    mock: Mock,
    folder: Folder,
    backup: String,
    owner: Owner,
    declined: Declined,
    audit: Audit,
}

impl Site {
    fn new() -> Self {
        let mock = Mock::start();
        let folder = Folder::new(&mock.dir.path().join("m1"), CLUSTER);
        drop(folder.lock("m1").unwrap());
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        let snapshot = runtime.block_on(async {
            tokio::time::timeout(Duration::from_secs(30), Box::pin(run_store(&folder))).await
        });
        let (now, backup) = (Timestamp::now(), backup_key(Timestamp::now(), "m1"));
        fs::write(folder.path.join(&backup), first_release_backup(&folder.path, &snapshot.unwrap())).unwrap();
        let local = Local::read(&folder).unwrap();
        let archive = local.files.iter().find_map(Entry::member).map(str::to_owned);
        let store = member_ids(archive.as_deref().unwrap()).0.to_owned();
        let claimant = Claimant { host: "m1".into(), member: "1".into(), archive, ..Claimant::default() };
        let history = History { id: "5c1e09ab".into(), began: now, store, ..History::default() };
        let checked = Some(Checked { key: backup.clone(), at: now, has_archive: true });
        let record = Record { checked, ..local.claim(&history, &claimant, &POLICY) };
        let owner =
            Owner { record, policy: POLICY, members: [("1".to_owned(), "m1".to_owned())].into(), now };
        Self { mock, folder, backup, owner, declined: Declined::default(), audit: Audit::default() }
    }

    /// Returns the requests that have changed the bucket.
    fn upload(&mut self, recipients: &[String]) -> Vec<String> {
        let bucket = Bucket::from_options(&self.mock.options).unwrap().unwrap().folder(CLUSTER);
        let local = Local { records: vec![self.owner.record.clone()], ..Local::read(&self.folder).unwrap() };
        let (cipher, journal) = (Cipher::new(recipients).unwrap(), self.folder.path.join("journal"));
        let remote = Remote::read(&bucket, Some("5c1e09ab")).unwrap();
        remote.require_record("5c1e09ab", "1").unwrap();
        let plan = plan(&local, &remote, &self.owner, &cipher);
        let mirror = Mirror { folder: &self.folder, bucket: &bucket, cipher: &cipher, journal: &journal };
        mirror
            .perform(
                &plan,
                || Ok(self.owner.record.clone()),
                &mut self.declined,
                &mut self.audit,
                self.owner.now,
            )
            .unwrap();
        self.mock.changes()
    }

    fn upload_as_earlier_release(&self) {
        for file in self.folder.entries().unwrap().iter().filter(|file| file.size > 0) {
            let block = if file.key.ends_with(".part") { ".00000" } else { "" };
            let bytes = fs::read(self.folder.path.join(&file.key)).unwrap();
            self.mock.service.lock().insert(&format!("{CLUSTER}/{}{block}", file.key), bytes);
        }
    }

    fn restore(&self, words: &str) -> Result<Recovery> {
        let cluster =
            if words.starts_with("--to-time") { format!("--cluster {CLUSTER}") } else { String::new() };
        parse::<RestoreSource>(&format!("{words} {cluster}"))
            .open(&self.mock.options, &self.mock.dir.path().join("store"))
    }

    fn refused(&self, words: &str, expect: &str) {
        let error = self.restore(words).err().map(|error| error.with_cause()).unwrap_or_default();
        assert!(error.contains(expect), "{words}: {error}");
    }

    /// Returns a new identity file and its recipient.
    fn key(&self, name: &str) -> (String, [String; 1]) {
        let file = self.mock.dir.path().join(name).display().to_string();
        process::run("age-keygen", &["-o", &file], Limit::BRIEF).unwrap();
        (file.clone(), [process::run("age-keygen", &["-y", &file], Limit::BRIEF).unwrap().trim().to_owned()])
    }

    fn has_plain_secret(&self) -> bool {
        self.mock
            .service
            .lock()
            .objects
            .values()
            .any(|held| String::from_utf8_lossy(&held.bytes).contains(SECRET))
    }
}

#[test]
#[ignore = "needs age"]
fn encryption_replaces_plain_objects_and_a_restore_needs_the_identity() {
    let mut site = Site::new();
    let ((identity, recipient), (other, _)) = (site.key("identity"), site.key("other"));
    site.upload_as_earlier_release();
    assert!(!site.upload(&[]).is_empty() && site.has_plain_secret());
    assert_eq!(site.upload(&[]), [""; 0]);
    let plain = site.restore("--to-time latest").unwrap().time;
    assert!(!site.upload(&recipient).is_empty() && !site.has_plain_secret());
    assert_eq!(site.upload(&recipient), [""; 0]);

    site.refused("--to-time latest", "is encrypted: put the bucket's password into");
    site.refused(&format!("--to-time latest --identity {other}"), "encrypted with another password or key");
    site.refused("--to-time latest --identity /nowhere", "cannot read the identity file");
    fs::write(&other, "a password\n").unwrap();
    site.refused(&format!("--to-time latest --identity {other}"), "is not a private key");
    assert_eq!(site.restore(&format!("--to-time latest --identity {identity}")).unwrap().time, plain);
    let key = site.mock.service.lock().objects.keys().find(|key| key.contains(".tar.")).cloned().unwrap();
    site.refused(&format!("s3://bucket/{key}"), "is encrypted");
    assert_eq!(
        site.restore(&format!("s3://bucket/{key} --identity {identity}")).unwrap().authorities.len(),
        1
    );
    site.mock.service.lock().objects.get_mut(&key).unwrap().bytes.pop();
    site.refused(&format!("s3://bucket/{key} --identity {identity}"), "cannot download");

    let secret = fs::read_to_string(identity).unwrap().lines().last().unwrap().to_owned();
    for (wrong, expect) in
        [(recipient[0][..40].to_owned(), "age rejects"), (secret.clone(), "has a private key")]
    {
        let error = Cipher::new(&[wrong]).unwrap_err().to_string();
        assert!(error.contains(expect) && !error.contains(&secret), "{error}");
    }
}

#[test]
#[ignore = "needs age"]
fn the_password_opens_all_and_the_objects_of_a_former_master_are_encrypted_too() {
    let mut site = Site::new();
    site.upload(&[]);
    let time = site.restore("--to-time latest").unwrap().time;
    // Another master takes the place of m1, and has none of its files.
    let names = || [("2".to_owned(), "m2".to_owned()), ("3".into(), "m3".into())];
    site.folder = Folder::new(&site.mock.dir.path().join("m2"), CLUSTER);
    drop(site.folder.lock("m2").unwrap());
    let record = Record { checked: None, archive: None, claims: [].into(), ..site.owner.record.clone() };
    let recipient = [Key::derive("correct horse", CLUSTER).unwrap().recipient().unwrap()];
    for ((member, host), is_left_plain) in names().into_iter().rev().zip([true, false]) {
        site.owner = Owner {
            record: Record { member, host, ..record.clone() },
            members: names().into(),
            ..site.owner
        };
        site.upload(&recipient);
        assert_eq!(site.has_plain_secret(), is_left_plain, "only the first member does it");
    }
    assert_eq!(site.upload(&recipient), [""; 0]);

    let file = site.mock.dir.path().join("password");
    site.mock.options.backup.password_file = Some(file.clone());
    pki::write(&file, "another\n", pki::Mode::Secret).unwrap();
    site.refused("--to-time latest", "another password");
    pki::write(&file, "correct horse\r\n", pki::Mode::Secret).unwrap();
    assert_eq!(site.restore("--to-time latest").unwrap().time, time);
    let key = site.mock.service.lock().objects.keys().find(|key| key.contains(".tar.")).cloned().unwrap();
    site.restore(&format!("s3://bucket/{key}")).unwrap();
    let copy = site.mock.dir.path().join("copy.age");
    fs::write(&copy, &site.mock.service.lock().objects[&key].bytes).unwrap();
    site.refused(&copy.display().to_string(), "with --cluster");
    site.restore(&format!("{} --cluster {CLUSTER}", copy.display())).unwrap();
}

#[test]
#[ignore = "needs age"]
fn the_size_of_an_encrypted_object_is_known_and_a_failed_read_is_no_end() {
    use std::io::{self, Read};
    let file = tempfile::tempdir().unwrap();
    let recipient = process::run("age-keygen", &[""; 0], Limit::BRIEF)
        .unwrap()
        .split_whitespace()
        .find(|word| word.starts_with("age1"))
        .map(str::to_owned);
    let cipher = Cipher::new(recipient.as_slice()).unwrap();
    for size in [0, 1, 65_536, 65_537, 262_144] {
        let count = io::copy(&mut cipher.apply(io::repeat(7).take(size)).unwrap(), &mut io::sink()).unwrap();
        assert_eq!(count, cipher.stored_size(size), "{size}");
    }
    let unreadable = io::repeat(7).take(9).chain(fs::File::open(file.path()).unwrap());
    assert!(io::copy(&mut cipher.apply(unreadable).unwrap(), &mut io::sink()).is_err());
}

#[test]
fn a_locked_object_is_tried_once_a_day_and_blocks_nothing() {
    let mut site = Site::new();
    site.upload(&[]);
    site.mock.service.lock().is_locked = true;
    for second in 0..31 {
        site.mock
            .service
            .lock()
            .insert(&format!("{CLUSTER}/5c1e09ab/{}", backup_key(at(second), "m1")), vec![1]);
    }
    assert_eq!([(); 3].map(|()| site.upload(&[]).len()), [20, 10, 0]);
    assert!(site.declined.why.ends_with("AccessDenied"), "{}", site.declined.why);
    site.mock.service.lock().is_locked = false;
    site.owner.now += Duration::from_secs(86_401);
    assert_eq!((site.upload(&[]).len(), site.declined.objects.len()), (30, 0));
}

#[test]
fn the_files_of_earlier_releases_open_and_damaged_ones_do_not() {
    let mut site = Site::new();
    site.upload_as_earlier_release();
    let time = site.restore("--to-time latest").unwrap().time;
    site.refused("--to-time 24h", &format!("with trireme restore s3://bucket/{CLUSTER}/{}", site.backup));
    site.refused("--to-time latest --history 0000", "has no history \"0000\"");

    let (archive, scratch) =
        (site.folder.path.join(site.owner.record.archive.clone().unwrap()), tempfile::tempdir().unwrap());
    let backup = site.folder.path.join(&site.backup);
    check::backup(&backup, scratch.path()).unwrap();
    check::archive(&archive, time, scratch.path()).unwrap();
    let base = site.folder.entries().unwrap().into_iter().find(|file| file.base().is_some()).unwrap().key;
    let damage = |path: PathBuf| {
        let mut bytes = fs::read(&path).unwrap();
        let start = bytes.windows(16).position(|magic| magic == b"trireme snapshot").unwrap();
        bytes[start + 30] ^= 1;
        fs::write(path, bytes).unwrap();
    };
    [backup.clone(), site.folder.path.join(&base)].into_iter().for_each(damage);
    assert!(matches!(check::backup(&backup, scratch.path()), Err(Fault::Damaged(_))));
    assert!(matches!(check::replay(&archive, None, scratch.path()), Err(Fault::Damaged(_))));
    site.refused(&backup.display().to_string(), "-m1.tar: expected sha256");

    site.mock.options.backup.dir = site.folder.path.parent().map(PathBuf::from);
    let restored = site.restore(&format!("--to-time {time}")).unwrap();
    assert!(restored.tool[1].contains("trireme-scratch"), "the bucket's copy replaces the damaged one");
    site.mock.options.backup.s3_bucket = None;
    site.refused("--to-time latest", "expected sha256");
}

#[test]
fn the_latest_time_is_never_a_stale_one() {
    let mut site = Site::new();
    site.upload(&[]);
    let end = site.restore("--to-time latest").unwrap().time;
    let later = end + Duration::from_secs(7);
    let add = |key: &str| {
        let mut service = site.mock.service.lock();
        let key = format!("{CLUSTER}/5c1e09ab/{key}");
        service.insert(&key, vec![1]);
        service.objects.get_mut(&key).unwrap().modified = later;
        key
    };
    let beyond = add(&format!("{}/log-900-901", site.owner.record.archive.as_ref().unwrap()));
    let error = site.restore("--to-time latest").err().unwrap().to_string();
    assert!(error.contains("a file is missing in archive/"), "{error}");
    let advice = error.split(", and ").last().unwrap().trim_end_matches(" restores that");
    assert!(site.restore(advice).unwrap().time <= end);
    site.mock.service.lock().objects.remove(&beyond);
    let backup = add(&backup_key(later, "m1"));
    std::thread::sleep(later.duration_since(Timestamp::now()).try_into().unwrap_or_default());
    site.refused(
        "--to-time latest",
        &format!("newer than the archive: use trireme restore s3://bucket/{backup}"),
    );
}

#[test]
fn a_restore_does_not_fill_the_disk() {
    let folder = tempfile::tempdir().unwrap();
    let sparse = folder.path().join("large.backup");
    fs::File::create(&sparse).unwrap().set_len(Disk::of(folder.path()).free).unwrap();
    let source: RestoreSource = parse(&sparse.display().to_string());
    let error = source.open(&Default::default(), &folder.path().join("store")).err().unwrap().to_string();
    assert!(error.contains("free some space"), "{error}");
}

#[test]
fn nothing_expires_without_a_checked_backup_or_in_another_history() {
    let entry =
        |second: i64, host: &str| Entry { key: backup_key(at(second), host), size: 10, modified: at(second) };
    let files = vec![
        entry(1, "m1"),
        entry(2, "m1"),
        entry(11, "m1"),
        entry(12, "m2"),
        entry(13, "m1"),
        entry(14, "m1"),
    ];
    // The first is of another history, and the second has no history, and is of the store before this one.
    let labels = [(0, "0e"), (3, "1a"), (4, "1a"), (5, "1a")]
        .map(|(index, id)| (files[index].key.clone(), id.to_owned()));
    let mut local = Local { files: files.clone(), labels: labels.into(), records: Vec::new() };
    let claimant = Claimant { host: "m1".into(), member: "1".into(), born: at(10), ..Claimant::default() };
    let mut record = local.claim(&History { id: "1a".into(), ..History::default() }, &claimant, &POLICY);
    local.update(&mut record, at(20));
    let check = |checked: usize, keep: usize, bytes: u64, expect: &[usize]| {
        let checked = Some(Checked { key: files[checked].key.clone(), at: at(20), has_archive: true });
        let members = [("1", "m1"), ("2", "m2")].map(|(id, name)| (id.to_owned(), name.to_owned())).into();
        let owner = Owner {
            record: Record { checked, ..record.clone() },
            policy: Policy { keep, ..POLICY },
            members,
            now: at(1 << 30),
        };
        assert_eq!(
            owner.expired_locally(&local, bytes),
            Vec::from_iter(expect.iter().map(|index| files[*index].key.clone()))
        );
    };
    check(5, 3, 100, &[]);
    check(5, 2, 100, &[2]);
    check(5, 3, 25, &[2]);
    check(5, 3, 0, &[4, 2]);
    check(4, 1, 0, &[]);
}

/// A history's ID, parent, cause, beginning and end.
type Life = (char, Option<char>, Cause, i64, i64);

fn catalog(lives: &[Life]) -> Catalog {
    Catalog::new(&Local::default(), &histories(lives))
}

fn histories(lives: &[Life]) -> Remote {
    let (mut remote, id) = (Remote::default(), |letter: char| letter.to_string().repeat(8));
    for &(letter, parent, cause, began, ended) in lives {
        let history =
            History { id: id(letter), parent: parent.map(id), cause, began: at(began), store: String::new() };
        let record = Record { history, member: "1".into(), ..Record::default() };
        remote.objects.extend(Object::parse(Entry {
            key: record_key(&record),
            size: 1,
            modified: at(ended),
        }));
        remote.records.push(record);
    }
    remote
}

#[test]
fn only_a_plain_chain_of_histories_needs_no_choice() {
    let check = |histories: &[_], expect: &[(Option<i64>, Option<&str>)]| {
        let catalog = catalog(histories);
        for (time, expect) in expect {
            let chosen = catalog
                .choose(time.map(at))
                .map(|all| all.iter().map(|one| &one.id[..1]).collect::<String>());
            assert_eq!(chosen.as_deref(), *expect, "at {time:?} in\n{}", catalog.list(None));
        }
    };
    let first = ('a', None, Cause::NewStore, 10, 50);
    let restored = |letter, parent, began, ended| (letter, Some(parent), Cause::Restore, began, ended);
    let chain = [first, restored('b', 'a', 60, 70), restored('c', 'a', 80, 90)];
    check(&chain, &[(None, Some("c")), (Some(5), Some("a")), (Some(20), Some("ab")), (Some(65), Some("bc"))]);
    check(&[first, ('b', Some('a'), Cause::Copy, 60, 70)], &[(None, None), (Some(20), Some("a"))]);
    let drill = restored('b', 'a', 30, 40);
    check(&[first, drill], &[(None, None), (Some(20), Some("a")), (Some(35), None), (Some(45), Some("a"))]);
    check(&[first, drill, restored('c', 'a', 60, 70)], &[(None, Some("c"))]);
    check(&[first, drill, restored('c', 'b', 60, 70)], &[(None, None)]);
    check(&[first, restored('b', 'a', 30, 900)], &[(None, None), (Some(800), None)]);
    check(
        &[first, ('b', None, Cause::NewStore, 60, 70)],
        &[(None, None), (Some(65), None), (Some(20), Some("a"))],
    );
}

#[test]
fn a_drill_is_a_copy_from_the_start_of_its_store() {
    let mut remote =
        histories(&[('a', None, Cause::NewStore, 10, 50), ('b', Some('a'), Cause::Restore, 55, 70)]);
    assert!(Catalog::new(&Local::default(), &remote).choose(None).is_some());
    let key = "bbbbbbbb/archive/s/1-1/base-1-1-45000.db".to_owned();
    remote.objects.extend(Object::parse(Entry { key, size: 1, modified: at(56) }));
    assert!(Catalog::new(&Local::default(), &remote).choose(None).is_none());
}

#[test]
fn a_copy_that_an_earlier_release_has_written_needs_a_choice() {
    let choice = |folders: &[(&str, i64, i64, i64)]| {
        let object = |&(folder, revision, began, ended): &(&str, i64, i64, i64)| {
            let key = format!("archive/{folder}/base-1-{revision}-{}.db", began * 1000);
            Object::parse(Entry { key, size: 1, modified: at(ended) })
        };
        let remote = Remote { objects: folders.iter().filter_map(object).collect(), ..Remote::default() };
        Catalog::new(&Local::default(), &remote).choose(None).map(|all| all[0].id.clone())
    };
    let (first, bumped) = (("aa/1-1", 500, 10, 50), 1_000_000_500);
    assert_eq!(choice(&[first, ("aa/2-2", 600, 20, 55)]).as_deref(), Some("unnamed-aa"));
    assert_eq!(choice(&[first, ("bb/1-2", bumped, 60, 70)]).as_deref(), Some("unnamed-bb"));
    assert_eq!(choice(&[first, ("bb/1-2", bumped, 30, 70)]), None);
    assert_eq!(choice(&[first, ("aa/1-2", 1, 60, 70)]), None, "a store that was made anew");
}

#[test]
fn a_history_that_may_be_needed_is_not_deleted_without_force() {
    let check = |began: i64, own: &str, is_checked: bool, now: i64, expect: &str| {
        let catalog =
            catalog(&[('a', None, Cause::NewStore, 10, 50), ('b', Some('a'), Cause::Restore, began, 70)]);
        let other = catalog.0.iter().find(|one| !one.id.starts_with(own)).unwrap();
        let why = objection(&catalog, other, &own.repeat(8), is_checked, at(now));
        assert!(why.as_deref().unwrap_or("none").contains(expect), "{why:?}");
    };
    check(60, "b", true, 80, "none");
    check(60, "b", false, 80, "no checked backup");
    check(30, "a", true, 80, "may still run");
    check(30, "a", true, 1 << 20, "none");
    check(30, "b", true, 1 << 20, "only backup of the original");
}
