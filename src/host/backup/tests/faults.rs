//! Tests of uploads and restores with a bucket that fails, and that loses, changes and freezes objects.

use mock_bucket::{BRIEF, Mishap};
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};

use super::*;
use crate::download::{self, DOWNLOADS_DIR, Scratch};

const A_DAY_LATER: Duration = Duration::from_secs(86_401);

impl Site {
    /// The key of an object whose name has `part`.
    fn object(&self, part: &str) -> String {
        self.mock.service.lock().objects.keys().find(|key| key.contains(part)).cloned().unwrap()
    }
}

#[test]
#[ignore = "needs age"]
fn after_any_damage_the_next_days_round_makes_the_bucket_whole() {
    let mut site = Site::new();
    let (identity, recipient) = site.key("identity");
    site.upload(&[]);
    let end = site.restore("--to-time latest").unwrap().time;
    for seed in 0..6 {
        let mut random = StdRng::seed_from_u64(seed);
        let recipients = &recipient[..usize::from(seed >= 3)];
        site.upload(recipients);
        for part in [".tar", "/base-", "/log-", "/masters/"] {
            let key = site.object(part);
            let objects = &mut site.mock.service.lock().objects;
            let held = objects.get_mut(&key).unwrap();
            match *["lost", "corrupt", "frozen"].choose(&mut random).unwrap() {
                "lost" => drop(objects.remove(&key)),
                "corrupt" => *held.bytes.last_mut().unwrap() ^= random.random_range(1..=255),
                _ => held.is_frozen = true,
            }
        }
        site.owner.now += A_DAY_LATER;
        site.mock.fail(seed, &BRIEF);
        site.upload(recipients);
        assert_eq!(site.audit.faults().next(), None, "seed {seed}");
        assert_eq!(
            site.restore(&format!("--to-time latest --identity {identity}")).unwrap().time,
            end,
            "seed {seed}"
        );
        site.mock.service.lock().mishaps.clear();
    }
}

#[test]
#[ignore = "needs age"]
fn objects_are_read_once_a_day_and_a_failed_repair_is_named() {
    let mut site = Site::new();
    let (_, recipient) = site.key("identity");
    let round = |site: &mut Site, recipients: &[String], hours: u32| {
        site.owner.now += Duration::from_secs(3601) * hours;
        site.upload(recipients);
        let downloaded = std::mem::take(&mut site.mock.service.lock().downloaded);
        downloaded.into_iter().filter(|(key, _)| key.contains(".tar")).map(|(_, bytes)| bytes).sum::<usize>()
    };
    let size = fs::read(site.folder.path.join(&site.backup)).unwrap().len();
    assert_eq!([0, 0, 23, 1].map(|hours| round(&mut site, &[], hours)), [size, 0, 0, size]);

    // The listing and the record arrive, and the backup does not.
    let pages = site.mock.service.lock().objects.len() / 3 + 1;
    site.mock.service.lock().mishaps = vec![None; pages + 1].into();
    site.mock.service.lock().mishaps.push_back(Some(Mishap::Refused(403, "AccessDenied")));
    site.owner.now += A_DAY_LATER;
    assert_eq!(site.upload(&[]), [""; 0], "only an unusable object is replaced");
    assert!(site.audit.faults().eq([site.audit.faults().find(|why| why.contains(".tar")).unwrap()]));

    site.mock.service.lock().freezes = true;
    round(&mut site, &recipient, 0);
    let fault = site.audit.faults().next().unwrap().to_owned();
    assert!(fault.contains("cold storage"), "{fault}");
    assert!(site.has_plain_secret(), "the plain objects stay until the encrypted ones were read");
    let is_plain_log = |key: &String| key.contains("/log-") && !key.ends_with(".age");
    for (key, object) in &mut site.mock.service.lock().objects {
        object.is_frozen &= key.contains(".tar");
    }
    round(&mut site, &recipient, 1);
    assert!(
        !site.mock.service.lock().objects.keys().any(is_plain_log),
        "each waits only for its own successor"
    );
    assert!(site.object(".tar").ends_with(".tar"));
    site.mock.service.lock().freezes = false;
    assert!(site.upload(&recipient).iter().all(|request| request.contains("/masters/")));
    round(&mut site, &recipient, 1);
    assert!(site.audit.faults().next().is_none() && !site.has_plain_secret());
}

#[test]
fn a_record_that_cannot_be_read_stops_only_its_own_master() {
    let mut site = Site::new();
    site.upload(&[]);
    let left = format!("{CLUSTER}/5c1e09ab/{}", backup_key(at(1), "m2"));
    let record = format!("{CLUSTER}/5c1e09ab/masters/2.json");
    {
        let mut service = site.mock.service.lock();
        [&left, &record].into_iter().for_each(|key| service.insert(key, vec![1]));
        service.objects.get_mut(&left).unwrap().modified = at(1);
        service.objects.get_mut(&record).unwrap().is_frozen = true;
    }
    assert_eq!(site.upload(&[]), [""; 0], "the record may promise a longer retention");
    site.mock.service.lock().objects.remove(&record);
    assert_eq!(site.upload(&[]), [format!("DELETE {left}")]);

    let bucket = Bucket::from_options(&site.mock.options).unwrap().unwrap().folder(CLUSTER);
    let pages = site.mock.service.lock().objects.len() / 3 + 1;
    site.mock.service.lock().mishaps = vec![None; pages].into();
    site.mock.service.lock().mishaps.push_back(Some(Mishap::Refused(403, "AccessDenied")));
    let remote = Remote::read(&bucket, None).unwrap();
    assert!(remote.require_record("5c1e09ab", "2").is_ok());
    assert!(remote.require_record("5c1e09ab", "1").unwrap_err().to_string().contains("delete it"));
}

#[test]
fn a_restore_goes_on_with_the_downloads_of_an_interrupted_one() {
    let mock = Mock::start();
    let bucket = Bucket::from_options(&mock.options).unwrap().unwrap();
    let bytes = Vec::from_iter(0..=250).repeat(400);
    ["first", "second"].iter().for_each(|key| drop(bucket.put(key, &bytes).unwrap()));
    let entries = bucket.list().unwrap().0;
    let store = mock.dir.path().join("store");
    let scratch = Scratch::beside(&store).unwrap();
    scratch.download(&bucket, &entries[0]).unwrap();
    mock.service.lock().mishaps = [Some(Mishap::Cut), Some(Mishap::Refused(400, "ExpiredToken"))].into();
    let error = scratch.download(&bucket, &entries[1]).unwrap_err().to_string();
    assert!(error.contains("have expired") && error.contains("goes on from here"), "{error}");
    drop(scratch);
    let downloads = mock.dir.path().join(DOWNLOADS_DIR);
    assert!(download::is_interrupted(&downloads));

    let scratch = Scratch::beside(&store).unwrap();
    assert!(
        entries.iter().all(|entry| fs::read(scratch.download(&bucket, entry).unwrap()).unwrap() == bytes)
    );
    assert!(mock.service.lock().downloaded.values().all(|count| *count == bytes.len()));
    assert!(!download::is_interrupted(&downloads));
}
