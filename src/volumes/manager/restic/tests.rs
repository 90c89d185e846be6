//! Tests of the real restic on a mock bucket that loses, changes and freezes objects.

use std::{collections::BTreeMap, fs, os::unix::fs::PermissionsExt};

use backup::folder::Entry;
use bytes::Bytes;
use futures::TryStreamExt;
use mock_bucket::{Mock, Service};
use rand::{Rng, SeedableRng, rngs::StdRng};
use serde_json::{Value, from_value, json};

use super::{
    series::{Progress, Repositories},
    *,
};

const CLAIM: &str = "shop/db";

/// A bucket with two backups, and the progress of their checks.
struct Site {
    mock: Mock,
    /// The ID and the content of each backup.
    saved: Vec<(String, Bytes)>,
    progress: Progress,
    now: Timestamp,
}

impl Site {
    fn new() -> Self {
        let mut mock = Mock::start();
        let password = mock.dir.path().join("password");
        fs::write(&password, "correct horse").unwrap();
        fs::set_permissions(&password, fs::Permissions::from_mode(0o600)).unwrap();
        mock.options.backup.password_file = Some(password);
        let mut site = Self { mock, saved: Vec::new(), progress: Progress::default(), now: Timestamp::now() };
        site.mock.runtime.block_on(site.open("master").unwrap().newest().prepare()).unwrap();
        [1, 2].into_iter().for_each(|seed| site.save(seed));
        site
    }

    /// The repository as a host has it.
    fn open(&self, host: &str) -> Result<Repositories> {
        let folder = self.mock.dir.path().join(host);
        let paths = Paths { cache: folder.join("cache"), damaged: folder.join("damaged") };
        Ok(Repositories::of_cluster("c", &self.mock.options)?.with_paths(&paths))
    }

    fn save(&mut self, seed: u64) {
        let mut data = vec![0; 200_000];
        StdRng::seed_from_u64(seed).fill_bytes(&mut data);
        let data = Bytes::from(data);
        let backup = Backup { claim: CLAIM.into(), history: "h".into(), time: self.now, ..Backup::default() };
        self.now += Duration::from_secs(1);
        let archive = stream::iter([Ok(data.clone())]).boxed();
        let id =
            self.mock.runtime.block_on(self.open("master").unwrap().newest().save(&backup, archive)).unwrap();
        self.saved.push((id, data));
    }

    /// The number of damaged backups, or the error.
    fn check(&mut self) -> std::result::Result<usize, String> {
        let repository = self.open("master").map_err(|error| error.to_string())?;
        let findings = self.mock.runtime.block_on(repository.check(&mut self.progress, self.now));
        self.progress = from_value(json!(self.progress)).unwrap();
        let Findings { backups, unexplained } = findings.map_err(|error| error.to_string())?;
        unexplained.map_or(Ok(backups.iter().filter(|backup| backup.health == Health::Damaged).count()), Err)
    }

    /// Whether a new machine gets a backup's content.
    fn restores(&self, (id, data): &(String, Bytes)) -> bool {
        let load =
            async { self.open("new").unwrap().load(id, CLAIM).await.unwrap().try_collect::<Vec<_>>().await };
        self.mock.runtime.block_on(load).is_ok_and(|chunks| chunks.concat() == *data)
    }

    /// Changes the largest object of a folder, and returns its key.
    fn change(&self, folder: &str, change: impl FnOnce(&mut Service, &str)) -> String {
        let mut service = self.mock.service.lock();
        let objects =
            service.objects.iter().filter(|(key, _)| key.starts_with(&format!("volumes/c/{folder}")));
        let key = objects.max_by_key(|(_, held)| held.bytes.len()).unwrap().0.clone();
        change(&mut service, &key);
        key
    }

    /// The bytes of volumes' data that were downloaded since the last call.
    fn downloaded(&self) -> BTreeMap<String, usize> {
        let mut service = self.mock.service.lock();
        let mut all = std::mem::take(&mut service.downloaded);
        all.retain(|_, bytes| *bytes > 100_000);
        all
    }
}

fn lose(service: &mut Service, key: &str) {
    service.objects.remove(key);
}

/// Changes a bit, and not the object's time.
fn rot(service: &mut Service, key: &str) {
    service.objects.get_mut(key).unwrap().bytes[20] ^= 1;
}

#[test]
#[ignore = "needs restic"]
fn a_lost_or_corrupt_index_costs_no_backup() {
    let mut site = Site::new();
    assert_eq!(site.check(), Ok(0));
    for damage in [lose, rot] {
        site.change("index/", damage);
        assert_eq!(site.check(), Ok(0));
    }
    site.change("snapshots/", rot);
    site.mock.service.lock().insert(&format!("volumes/c/snapshots/{}", "a".repeat(64)), vec![7; 300]);
    assert_eq!(site.check(), Ok(0));
    assert!(site.saved.iter().all(|saved| site.restores(saved)));
    assert_eq!(fs::read_dir(site.mock.dir.path().join("master/damaged")).unwrap().count(), 3);
    assert_eq!(
        Vec::from_iter(site.downloaded().values().map(|bytes| bytes / 200_000)),
        [2, 2],
        "a check and a restore"
    );
}

#[test]
#[ignore = "needs restic"]
fn a_backup_without_its_data_is_named_and_the_next_one_mends_it() {
    let mut site = Site::new();
    site.change("data/", rot);
    assert_eq!(site.check(), Ok(1));
    site.mock.changes();
    site.downloaded();
    assert_eq!(site.check(), Ok(1));
    assert!(
        site.mock.changes().iter().all(|request| request.starts_with("HEAD")),
        "the same repair is not repeated"
    );
    assert_eq!(site.downloaded(), BTreeMap::new());
    [1, 2].into_iter().for_each(|seed| site.save(seed));
    assert_eq!(site.check(), Ok(0));
    assert!(site.saved[..2].iter().all(|saved| site.restores(saved)));
}

#[test]
#[ignore = "needs restic"]
fn a_check_that_keeps_failing_downloads_nothing_twice_and_deletes_nothing() {
    let mut site = Site::new();
    let frozen = site.change("data/", |service, key| service.objects.get_mut(key).unwrap().is_frozen = true);
    let corrupt = format!("volumes/c/data/bb/{}", "b".repeat(64));
    site.mock.service.lock().insert(&corrupt, vec![7; 150_000]);
    site.mock.service.lock().is_locked = true;
    assert!(site.check().unwrap_err().starts_with("2 of their objects cannot be used"));
    assert_eq!(site.downloaded().len(), 2);
    assert!(site.check().unwrap_err().starts_with("2 of their objects cannot be used"));
    site.mock.service.lock().is_locked = false;
    assert!(site.check().unwrap_err().contains("cold storage"));
    assert_eq!(site.downloaded(), BTreeMap::new());
    site.mock.service.lock().objects.get_mut(&frozen).unwrap().is_frozen = false;
    assert_eq!(site.check(), Ok(0));
    assert_eq!(Vec::from_iter(site.downloaded().into_keys()), [frozen]);

    let key = site.change("keys/", |service, key| service.objects.get_mut(key).unwrap().bytes.truncate(9));
    assert!(site.check().unwrap_err().contains("the repository's key"));
    assert!(site.mock.service.lock().objects.contains_key(&key));
    site.change("config", lose);
    assert!(site.check().unwrap_err().contains("config is missing"));
}

#[test]
fn an_object_that_does_not_arrive_as_listed_is_neither_verified_nor_deleted() {
    let mock = Mock::start();
    let bucket = Bucket::from_options(&mock.options).unwrap().unwrap();
    let paths = Paths { cache: mock.dir.path().join("cache"), damaged: mock.dir.path().join("damaged") };
    let now = Timestamp::now();
    let listed = Entry { key: format!("data/aa/{}", "a".repeat(64)), size: 9000, modified: now };
    let mend = |known, now| object::mend(&bucket, &paths, &listed, known, now).unwrap();
    let missing = mend(object::Fault::default(), now);
    assert!(missing.why.contains("NoSuchKey"), "{missing:?}");
    mock.service.lock().insert(&listed.key, b"<html>Down for maintenance".to_vec());
    let wrong = mend(missing, now);
    assert!(wrong.why.contains("does not arrive as it is listed"), "{wrong:?}");
    assert_eq!(mock.changes(), [""; 0]);
    let requests = |seconds| {
        mend(wrong.clone(), now + Duration::from_secs(seconds));
        std::mem::take(&mut mock.service.lock().requests).len()
    };
    assert_eq!([600, 3601].map(requests), [0, 2]);
}

#[test]
fn an_old_restic_is_refused() {
    let check = |version| check_version(&format!("restic {version} compiled with go1.19.8 on linux/amd64"));
    assert!(check("0.12.1").unwrap_err().to_string().contains("install 0.14"));
    assert!(["0.14.0", "0.18.1-dev", "1.0.0", "unknown"].into_iter().all(|version| check(version).is_ok()));
}

#[test]
fn tags_have_the_identity_and_may_be_missing() {
    let read = |entry: &Value| from_value::<Listed>(entry.clone()).unwrap().backup();
    let mut entry = json!({"id": "1", "tree": "2", "time": "1970-01-01T00:00:00Z", "hostname": "h", "paths": ["/shop_db.a.tar"]});
    let former =
        Backup { id: "1".into(), history: "h".into(), claim: "shop/db.a".into(), ..Backup::default() };
    assert_eq!(read(&entry).unwrap(), former);
    let current = Backup {
        volume: Some("v".into()),
        generation: 7,
        bytes: Some(9),
        is_live: true,
        is_partial: true,
        ..former
    };
    assert_eq!(tags(&current), ["volume=v", "generation=7", "bytes=9", "live=true", "partial=true"]);
    entry["tags"] = json!(tags(&current));
    assert_eq!(read(&entry), Some(current));
    entry["paths"] = json!(["/etc"]);
    assert_eq!(read(&entry), None);
}

#[test]
#[ignore = "needs restic"]
fn a_change_of_the_password_keeps_the_backups_and_gives_later_ones_another_key() {
    let mut site = Site::new();
    let file = site.mock.options.backup.password_file().to_owned();
    let [former, new] = [password::read(&file).unwrap(), "another one".into()];
    let runtime = site.mock.runtime.handle().clone();
    let keys = |site: &Site| -> Vec<(String, Vec<u8>)> {
        let service = site.mock.service.lock();
        let keys = service.objects.iter().filter_map(|(key, held)| Some((key.split_once("/keys/")?.1, held)));
        keys.map(|(name, held)| (name.to_owned(), held.bytes.clone())).collect()
    };
    let stolen = keys(&site).remove(0);
    for _ in 0..2 {
        runtime.block_on(site.open("master").unwrap().add_password(&new)).unwrap();
        assert_eq!(keys(&site).len(), 2);
    }
    fs::write(&file, &new).unwrap();
    for _ in 0..2 {
        runtime
            .block_on(site.open("master").unwrap().remove_passwords(std::slice::from_ref(&former)))
            .unwrap();
        assert!(keys(&site).len() == 2 && !keys(&site).contains(&stolen), "one for each of two repositories");
    }
    site.save(3);
    assert_eq!(site.check(), Ok(0));
    assert!(site.saved.iter().all(|saved| site.restores(saved)));
    let all = site.open("master").unwrap();
    runtime.block_on(all.delete(&[&runtime.block_on(all.list()).unwrap()[0].id])).unwrap();
    assert_eq!(runtime.block_on(all.list()).unwrap().len(), 2);

    fs::write(&file, &former).unwrap();
    let error = runtime.block_on(all.list()).unwrap_err().with_cause();
    assert!(error.contains("is not that of the volumes"), "{error}");
    for folder in ["c", "c.2"] {
        site.mock.service.lock().insert(&format!("volumes/{folder}/keys/{}", stolen.0), stolen.1.clone());
    }
    assert_eq!([0, 1].map(|index| site.restores(&site.saved[index + 1])), [true, false]);

    fs::write(&file, &new).unwrap();
    site.mock
        .service
        .lock()
        .objects
        .retain(|key, _| key.starts_with("volumes/c.2/") && !key.ends_with(&stolen.0));
    assert_eq!(
        runtime.block_on(site.open("new").unwrap().list()).unwrap().len(),
        1,
        "it needs no other object"
    );
    assert!(site.restores(&site.saved[2]));
}
