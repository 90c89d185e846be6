//! A model of masters and copies of their cluster that share a bucket for months. They differ in their settings and
//! clocks, fail, and leave. All decisions are the product's own; the model only performs them and checks that:
//!
//! - rounds without new data reach a fixed point, at which they change nothing;
//! - no cluster overwrites or deletes what another has uploaded, and no copy is chosen for a restore;
//! - the backups and moments that a master has promised stay restorable, and nothing else stays for ever.

mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    time::Duration,
};

use host_config::{backup::Policy, time::before};
use jiff::{SignedDuration, Timestamp};
use raft::backup::history::Files;

use super::{
    age::Cipher,
    catalog::Catalog,
    download::files_needed,
    folder::{Entry, backup_key, backups},
    history::{REVISION_BUMP, Reader, Reading, Seen},
    local::{Checked, Claimant, Local, Record},
    plan::Plan,
    remote::{Object, Remote, record_key},
    retention::Owner,
};

const STEP: Duration = Duration::from_secs(12 * 3600);
const STEPS: i64 = 130;
/// The step at which the masters begin to record histories.
const UPGRADE: i64 = 6;
/// The step at which the masters' disks are copied.
const SNAPSHOT: i64 = 40;

type Planner = fn(&Local, &Remote, &Owner, &Cipher) -> Plan;
type Verdict = Result<(), String>;

#[derive(Clone)]
struct Master {
    claimant: Claimant,
    reader: Reader,
    policy: Policy,
    cipher: Cipher,
    skew: SignedDuration,
    local: Local,
    /// The last step that its archive has, and the first step at which it runs again.
    archived: i64,
    back: i64,
    has_left: bool,
    /// The history and the step of its last upload, and what it has promised.
    uploaded: Option<(String, i64)>,
    moments: BTreeSet<i64>,
    backups: Vec<Entry>,
}

#[derive(Clone)]
struct Cluster {
    store: Reading,
    masters: Vec<Master>,
    is_off: bool,
}

struct World {
    planner: Planner,
    random: u64,
    step: i64,
    /// The original comes first.
    clusters: Vec<Cluster>,
    bucket: Remote,
    bucket_back: i64,
    /// The cluster that has uploaded each object.
    uploaders: BTreeMap<String, usize>,
}

fn time(step: i64) -> Timestamp {
    Timestamp::from_second(1_800_000_000 + step * 12 * 3600).unwrap()
}

/// Whether a member's folder has a base before a step, and all entries from there. A step has one log entry.
fn reaches(objects: &[&Object], step: i64) -> bool {
    let files = files_needed(objects, Some(time(step)));
    let base = files.values().find_map(|objects| objects[0].file.base()).filter(|base| base.index <= step);
    let last = |name: &&str| name.rsplit_once("/log-")?.1.split_once('-')?.1.parse::<i64>().ok();
    base.is_some_and(|base| base.index == step || files.keys().filter_map(last).any(|last| last >= step))
}

impl Master {
    fn now(&self, step: i64) -> Timestamp {
        time(step) + self.skew
    }

    /// Does what the store does to its archive in a step.
    fn archive(&mut self, step: i64) {
        let (folder, modified) = (self.claimant.archive.clone().unwrap(), self.now(step));
        let mut names = vec![format!("log-{:020}.part", step + 1)];
        names.extend((self.archived >= 0).then(|| format!("log-{:020}-{step:020}", self.archived + 1)));
        let base = format!("base-{step:020}-{step:020}-{:015}.db", time(step).as_millisecond());
        names.extend((self.archived < 0 || step % 3 == 0).then_some(base));
        let files = &mut self.local.files;
        files.retain(|file| !(file.key.starts_with(&folder) && file.key.ends_with(".part")));
        files.extend(names.iter().map(|name| Entry {
            key: format!("{folder}/{name}"),
            size: 300_000,
            modified,
        }));
        let own = Files::new(
            files.iter().filter(|file| file.key.starts_with(&folder)).map(|file| PathBuf::from(&file.key)),
        );
        let outdated = own.outdated(before(modified, self.policy.archive.unwrap()));
        files.retain(|file| !outdated.iter().any(|path| path.as_os_str() == file.key.as_str()));
        self.archived = step;
    }

    /// Makes a backup if one is due.
    fn back_up(&mut self, step: i64, history: Option<&str>) {
        let (now, host) = (self.now(step), &self.claimant.host);
        let made = backups(&self.local.files).into_iter().filter(|backup| backup.host == host);
        let mut own =
            made.filter(|backup| self.local.labels.get(&backup.entry.key).map(String::as_str) == history);
        if own.any(|backup| {
            backup.created_at <= now && backup.created_at > before(now, self.policy.interval.unwrap())
        }) {
            return;
        }
        let mut keys = (0..).map(|seconds| backup_key(before(now, Duration::from_secs(seconds)), host));
        let key = keys.find(|key| self.local.files.iter().all(|file| file.key != *key)).unwrap();
        self.local.labels.extend(history.map(|id| (key.clone(), id.to_owned())));
        self.local.files.push(Entry { key, size: 1000, modified: now });
    }

    fn objects<'a>(&self, bucket: &'a Remote, history: &str) -> Vec<&'a Object> {
        let is_own = |object: &&Object| {
            object.is_in(history) && object.file.member() == self.claimant.archive.as_deref()
        };
        bucket.objects.iter().filter(is_own).collect()
    }
}

impl World {
    fn new(seed: u64, planner: Planner) -> Self {
        let (bucket, uploaders) = Default::default();
        let mut world =
            Self { planner, random: seed, step: 0, clusters: Vec::new(), bucket, bucket_back: 0, uploaders };
        let masters = ["m1", "m2", "m3"].map(|host| world.master(host, "aa")).to_vec();
        let store = Reading { store: "aa".into(), ..Reading::default() };
        world.clusters.push(Cluster { store, masters, is_off: false });
        world
    }

    fn below(&mut self, limit: u32) -> u32 {
        self.random =
            self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) as u32 % limit
    }

    fn id(&mut self) -> String {
        format!("{:08x}", self.below(u32::MAX))
    }

    fn master(&mut self, host: &str, store: &str) -> Master {
        let (member, instance, machine) = (self.id(), self.id(), self.id());
        let (interval, archive) = (Some(STEP * (1 + self.below(3))), Some(STEP * (1 + self.below(6))));
        let policy =
            Policy { interval, archive, keep: 1 + self.below(4) as usize, disk_percent: 10, pause: STEP };
        let (archive, born) = (Some(format!("archive/{store}/{member}-{instance}")), time(self.step - 1));
        Master {
            reader: Reader { member: member.clone(), machine: [("mac".to_owned(), machine)].into() },
            claimant: Claimant { host: host.into(), address: String::new(), member, born, archive },
            policy,
            cipher: Cipher::default(),
            skew: SignedDuration::from_secs(i64::from(self.below(1200)) - 600),
            local: Local::default(),
            archived: -1,
            back: 0,
            has_left: false,
            uploaded: None,
            moments: BTreeSet::new(),
            backups: Vec::new(),
        }
    }

    fn settle(&mut self, cluster: usize, master: &Master, seen: Option<&Seen>, renews: bool) -> String {
        let (id, token) = (self.id(), self.id());
        let store = &mut self.clusters[cluster].store;
        let mut ledger = store.settle(&master.reader, seen, &id, master.now(self.step));
        if let Some(seen) = seen.filter(|_| renews) {
            ledger = ledger.renew(&master.reader.member, seen, &token);
        }
        if store.needs(&ledger) {
            store.revision += 1;
            (store.written, store.ledger) = (store.revision, Some(ledger.clone()));
        }
        ledger.history.id
    }

    /// Runs a round as `round.rs` does. Returns the number of requests that have changed the bucket.
    fn round(&mut self, cluster: usize, master: &mut Master, may_fail: bool) -> Result<usize, String> {
        let (step, has_bucket, member) =
            (self.step, self.bucket_back <= self.step, master.reader.member.clone());
        let mut id = self.settle(cluster, master, None, false);
        if has_bucket {
            let seen = self.bucket.seen(&id, &member);
            id = self.settle(cluster, master, Some(&seen), false);
        }
        master.back_up(step, Some(&id));
        let Cluster { store, masters, .. } = &self.clusters[cluster];
        let present = masters.iter().filter(|one| !one.has_left);
        let members = present.map(|one| (one.reader.member.clone(), one.claimant.host.clone())).collect();
        let record =
            master.local.claim(&store.ledger.as_ref().unwrap().history, &master.claimant, &master.policy);
        let mut owner = Owner { record, policy: master.policy, members, now: master.now(step) };
        let newest = owner.backups(&master.local.files_of(&id))[0].entry.key.clone();
        if owner.record.checked.as_ref().is_none_or(|checked| checked.key != newest) {
            owner.record.checked = Some(Checked { key: newest, at: owner.now, has_archive: true });
        }
        master.local.update(&mut owner.record, owner.now);
        let expired = owner.expired_locally(&master.local, u64::MAX);
        master.local.files.retain(|file| !expired.contains(&file.key));
        if !has_bucket {
            return Ok(0);
        }
        self.bucket.now = Some(time(step));
        let plan = (self.planner)(&master.local, &self.bucket, &owner, &master.cipher);
        plan.expired.iter().try_for_each(|key| self.change(cluster, key, None))?;
        if plan.has_record {
            let seen = self.bucket.seen(&id, &member);
            self.settle(cluster, master, Some(&seen), true);
            if may_fail && self.below(8) == 0 {
                return Ok(1);
            }
            self.change(cluster, &record_key(&owner.record), Some(1))?;
            let token = self.clusters[cluster].store.ledger.as_ref().unwrap().token(&member);
            self.bucket.records.push(Record { token, ..owner.record.clone() });
        }
        for (piece, key) in &plan.uploads {
            self.change(cluster, key, Some(master.cipher.stored_size(piece.size)))?;
        }
        plan.superseded.iter().try_for_each(|key| self.change(cluster, key, None))?;
        self.promise(master, &owner)?;
        Ok(plan.expired.len() + usize::from(plan.has_record) + plan.uploads.len() + plan.superseded.len())
    }

    /// Stores an object of a size, or deletes it.
    fn change(&mut self, cluster: usize, key: &str, size: Option<u64>) -> Verdict {
        if *self.uploaders.entry(key.into()).or_insert(cluster) != cluster {
            return Err(format!("cluster {cluster} changes another cluster's {key}"));
        }
        self.bucket.objects.retain(|object| object.key != key);
        self.bucket.records.retain(|record| record_key(record) != key);
        let modified = time(self.step);
        self.bucket
            .objects
            .extend(size.map(|size| Object::parse(Entry { key: key.into(), size, modified }).unwrap()));
        Ok(())
    }

    /// Notes what a master promises after an upload: the present moment, and the backups that it has itself.
    fn promise(&self, master: &mut Master, owner: &Owner) -> Verdict {
        let id = &owner.record.history.id;
        if master.uploaded.replace((id.clone(), self.step)).is_some_and(|(earlier, _)| earlier != *id) {
            master.moments.clear();
        }
        master.moments.insert(self.step);
        let held = self.bucket.objects.iter().filter(|object| object.history.is_none() || object.is_in(id));
        let held: Vec<Entry> = held.map(|object| object.file.clone()).collect();
        let (held, files) = (owner.backups(&held), master.local.files_of(id));
        let own = owner.backups(&files);
        if held.len() < own.len() || held.iter().all(|backup| backup.entry.key != own[0].entry.key) {
            return Err(format!("{} has not uploaded its backups", master.claimant.host));
        }
        let is_own = |entry: &Entry| own.iter().any(|backup| backup.entry.key == entry.key);
        master.backups = held.iter().map(|backup| backup.entry.clone()).filter(is_own).collect();
        Ok(())
    }

    /// Lets every running master archive a step, and then run rounds until none changes the bucket.
    fn rounds(&mut self, may_fail: bool) -> Verdict {
        // The first pass may fail, the second uploads, and the third expires what that has replaced.
        for pass in 0..4 {
            let mut changes = 0;
            for cluster in 0..self.clusters.len() {
                for index in 0..self.clusters[cluster].masters.len() {
                    let mut master = self.clusters[cluster].masters[index].clone();
                    if self.clusters[cluster].is_off || master.has_left || master.back > self.step {
                        continue;
                    }
                    if pass == 0 {
                        master.archive(self.step);
                    }
                    changes += self.round(cluster, &mut master, may_fail && pass == 0)?;
                    self.clusters[cluster].masters[index] = master;
                }
            }
            if changes == 0 {
                return Ok(());
            }
        }
        Err("the rounds reach no fixed point".into())
    }

    fn check_promises(&self) -> Verdict {
        for (cluster, master) in
            self.clusters.iter().flat_map(|one| one.masters.iter().map(move |master| (one, master)))
        {
            let Some((id, last)) = &master.uploaded else { continue };
            // The promises of a cluster that is switched off never end.
            let now = time(if cluster.is_off && !master.has_left { *last } else { self.step });
            let (objects, policy) = (master.objects(&self.bucket, id), master.policy);
            let mut moments =
                master.moments.iter().filter(|step| time(**step) >= before(now, policy.archive.unwrap()));
            if let Some(step) = moments.find(|step| !reaches(&objects, **step)) {
                return Err(format!("the moment {step} of {} is lost", master.claimant.host));
            }
            let since = before(now, policy.interval.unwrap() * policy.keep as u32);
            let mut promised =
                master.backups.iter().filter(|backup| !master.has_left || backup.modified >= since);
            if let Some(backup) =
                promised.find(|backup| self.bucket.objects.iter().all(|object| object.file.key != backup.key))
            {
                return Err(format!("the backup {} is lost", backup.key));
            }
        }
        Ok(())
    }

    /// A restore without `--history` takes the original, or nothing. It needs no choice while there is no copy.
    fn check_choice(&self) -> Verdict {
        let catalog = Catalog::new(&Local::default(), &self.bucket);
        let original = &self.clusters[0].store.ledger.as_ref().unwrap().history.id;
        let has_copy = self.uploaders.values().any(|cluster| *cluster > 0);
        for moment in [None, Some(time(self.step - i64::from(self.random as u8 % 8)))] {
            match catalog.choose(moment) {
                Some(chosen) if chosen.iter().all(|stored| stored.id == *original) => {}
                None if has_copy => {}
                chosen => {
                    return Err(format!(
                        "{moment:?} chooses {:?} of\n{}",
                        chosen.map(|all| all.len()),
                        catalog.list(None)
                    ));
                }
            }
        }
        Ok(())
    }

    /// Runs the time without histories, in which the bucket also gets the files of a host that has left.
    fn begin(&mut self) -> Verdict {
        let mut masters = self.clusters[0].masters.clone();
        masters.push(self.master("gone", "aa"));
        self.step = UPGRADE - 1;
        for master in &mut masters {
            for step in 0..UPGRADE {
                master.archive(step);
                master.back_up(step, None);
            }
            let mut whole = master.local.files.iter().filter(|file| !file.key.ends_with(".part"));
            whole.try_for_each(|file| self.change(0, &file.key, Some(file.size)))?;
        }
        masters.pop();
        self.clusters[0].masters = masters;
        Ok(())
    }

    /// Outages, clocks that jump by a year, and new settings.
    fn disturb(&mut self) {
        let (event, cluster) = (self.below(24), self.below(self.clusters.len() as u32) as usize);
        let (index, length) =
            (self.below(self.clusters[cluster].masters.len() as u32) as usize, self.below(12));
        let (master, end) = (&mut self.clusters[cluster].masters[index], self.step + 1 + i64::from(length));
        // All masters of the original run when they are copied, and at the end.
        let end = end.min(if self.step < SNAPSHOT { SNAPSHOT } else { STEPS - 20 });
        let year = SignedDuration::from_hours(365 * 24);
        match event {
            0 | 1 => master.back = end,
            2 => self.bucket_back = end,
            3 if self.step > UPGRADE + 1 => master.skew = if length % 2 == 0 { year } else { -year },
            4 => master.cipher = Cipher::named(&length.to_string()),
            5 if !master.has_left => master.policy.keep = 1 + length as usize % 4,
            6..12 if master.skew.abs() == year => master.skew = SignedDuration::ZERO,
            _ => {}
        }
    }

    /// Starts a copy of the cluster as it was in `snapshot`.
    fn copy(&mut self, snapshot: &Cluster, kind: i64) {
        let mut copy = snapshot.clone();
        copy.masters.truncate(1);
        let (store, fresh) = (&mut copy.store, self.master("m1", if kind == 0 { "bb" } else { "aa" }));
        let master = &mut copy.masters[0];
        (master.uploaded, master.skew) = (None, fresh.skew);
        match kind {
            // A restore drill, on a host of the same name.
            0 => {
                (*master, store.store, store.revision) = (fresh, "bb".into(), store.revision + REVISION_BUMP)
            }
            // A copy of the disk on another machine.
            1 => master.reader.machine = fresh.reader.machine,
            // A store that was made anew, on a host that has the real backups.
            2 => {
                master.claimant.archive = Some(format!("archive/aa/{}-anew", master.reader.member));
                (master.claimant.born, master.archived, store.ledger) = (fresh.claimant.born, -1, None);
            }
            // A copy that nothing on the machine tells from the original.
            _ => {}
        }
        self.clusters.push(copy);
    }

    fn run(mut self, has_copies: bool) -> Result<Self, String> {
        self.begin()?;
        let mut snapshot = None;
        for step in UPGRADE..STEPS {
            self.step = step;
            let is_quiet = step == UPGRADE || (SNAPSHOT..SNAPSHOT + 3).contains(&step) || step >= STEPS - 20;
            match (step - SNAPSHOT, &snapshot) {
                (0, _) => snapshot = Some(self.clusters[0].clone()),
                (since @ (2 | 12 | 22 | 32), Some(snapshot)) if has_copies => {
                    self.copy(snapshot, (3 + since / 10) % 4)
                }
                (5, _) => {
                    let joined = self.master("m4", "aa");
                    self.clusters[0].masters[2].has_left = true;
                    self.clusters[0].masters.push(joined);
                }
                (50 | 70, _) if has_copies => self.clusters[0].is_off ^= true,
                _ if is_quiet => {
                    let masters = self.clusters.iter_mut().flat_map(|cluster| &mut cluster.masters);
                    masters
                        .filter(|one| one.skew.abs().as_hours() > 1)
                        .for_each(|one| one.skew = SignedDuration::ZERO);
                }
                _ => self.disturb(),
            }
            let checked = self.rounds(!is_quiet).and_then(|()| self.check_promises());
            let checked = checked.and_then(|()| if step % 4 == 0 { self.check_choice() } else { Ok(()) });
            checked.map_err(|why| format!("step {step}: {why}"))?;
        }
        Ok(self)
    }
}
