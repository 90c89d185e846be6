//! The state of this master's backups, for `trireme doctor`. It reads only local files.

use std::time::Duration;

use host_base::printable;
use host_config::{
    backup::Policy,
    setup::Setup,
    time::{age, before},
};
use jiff::Timestamp;
use machine::sources;

use super::{
    attempts::{Attempts, Failure, Other},
    folder::{Entry, Folder, backups, newest_first},
    local::{Local, Record},
    shared,
};

/// How much later than planned a backup or the archive may be.
const GRACE_PERIOD: Duration = Duration::from_secs(300);
const RETRY: &str = "fix the cause; the master retries automatically, and trireme backup retries immediately";
const ARCHIVE_REMEDY: &str = "check the free space and journalctl -u trireme; after a change of the backup options, run trireme config apply";

const SHORTENED_REMEDY: &str = "raise backup.max-disk-percent, put backup.dir on a larger disk, or lower backup.archive-retention; \
                                then run trireme config apply";
const UNREADABLE_REMEDY: &str = "fix the cause, and delete nothing. The master reads and replaces them every hour, and trireme backup does so now";
const PLAIN_REMEDY: &str = "delete other histories with trireme backup --delete-history ID. For the present one, upgrade all masters, \
                            and run trireme backup on each";

/// A problem's description, start time and remedy.
type Problem = (String, Option<Timestamp>, &'static str);

/// The state of a master's backups.
#[derive(Debug, Default)]
pub struct Health {
    /// The summary lines, which are printed even if there are no problems.
    pub summary: String,
    pub problems: Vec<Problem>,
    /// The time of the last backup that was loaded as a test.
    pub verified: Option<Timestamp>,
    /// Whether the bucket has all that a new machine needs to get the cluster's objects back.
    pub is_in_bucket: bool,
}

/// The facts about the present history.
struct State<'a> {
    /// This master's backups, and the archive.
    files: Vec<Entry>,
    record: Option<&'a Record>,
    attempts: Attempts,
    policy: Policy,
    has_bucket: bool,
    /// The size to which the store limits its archive.
    archive_limit: u64,
    now: Timestamp,
}

/// Examines the backups of this master.
pub fn inspect(setup: &Setup) -> Health {
    let (options, host) = (sources::current_options().backup, &setup.host.name);
    let found = Folder::of(options.dir(), &setup.host.paths.pki());
    let (local, folder) = match found.and_then(|folder| Ok((Local::read(&folder)?, folder))) {
        Ok(found) => found,
        Err(error) => {
            let problem = (error.with_cause(), None, "check backup.dir in /etc/trireme/config.yaml");
            return Health { problems: vec![problem], ..Health::default() };
        }
    };
    let attempts = Attempts::read(&folder);
    let is_own = |record: &&Record| {
        record.host == *host && attempts.history.as_ref().is_none_or(|id| *id == record.history.id)
    };
    let record = local.records.iter().filter(is_own).max_by_key(|record| record.updated);
    let history = attempts.history.as_ref().or(record.map(|record| &record.history.id));
    let mut files = history.map_or_else(|| local.files.clone(), |id| local.files_of(id));
    files.retain(|file| file.backup().is_none_or(|backup| backup.host == *host));
    let policy = options.policy(&setup.cluster.settings);
    let has_bucket = options.bucket().is_some();
    let archive_limit = folder.disk().half_share(policy.disk_percent);
    let state = State { files, record, attempts, policy, has_bucket, archive_limit, now: Timestamp::now() };
    let mut summary = format!("Backups in {}: {}.\n{}", folder.path.display(), state.facts(), state.notes());
    let overridden = shared::overridden();
    if !overridden.is_empty() {
        summary += &format!(
            "The cluster's bucket is {}, and has other values than this master for: {}.\n",
            printable(options.bucket().unwrap_or("none")),
            overridden.join(", ")
        );
    }
    let mut problems = state.problems();
    if let Some(why) = shared::problem().map(|error| error.with_cause()) {
        problems.retain(|(what, ..)| !what.ends_with(&why));
        problems.push((why, None, "then run trireme backup"));
    }
    let is_in_bucket = has_bucket && policy.interval.is_some() && state.attempts.uploaded.is_some();
    Health { summary, problems, verified: state.verified(), is_in_bucket }
}

impl State<'_> {
    fn newest(&self) -> Option<Timestamp> {
        newest_first(&self.files, self.now).first().map(|backup| backup.created_at)
    }

    fn verified(&self) -> Option<Timestamp> {
        let key = &self.record?.checked.as_ref()?.key;
        Some(self.files.iter().find(|file| file.key == *key)?.backup()?.created_at)
    }

    /// The files of the archive folder that the store writes.
    fn archive(&self) -> impl Iterator<Item = &Entry> {
        let folder = self.policy.archive.and(self.record).and_then(|record| record.archive.as_deref());
        self.files.iter().filter(move |file| folder.is_some() && file.member() == folder)
    }

    /// The earliest time that the archive has.
    fn reach(&self) -> Option<Timestamp> {
        self.archive().filter_map(Entry::base).map(|base| base.time).min()
    }

    /// The problem of an archive whose size limit has cut it to less than half of its retention.
    fn shortened(&self) -> Option<Problem> {
        let retention = self.policy.archive?;
        let reach = self.reach().filter(|time| *time > before(self.now, retention / 2))?;
        // A master's archive begins before its first backup.
        let is_cut = backups(&self.files).first()?.created_at < reach;
        let is_large = self.archive().map(|file| file.size).sum::<u64>() > self.archive_limit / 4;
        let what = format!(
            "the archive reaches back {} instead of {}, because it may take only {} MB",
            age(reach, self.now),
            age(before(self.now, retention), self.now),
            self.archive_limit >> 20
        );
        (is_cut && is_large).then_some((what, None, SHORTENED_REMEDY))
    }

    fn facts(&self) -> String {
        let age = |time| age(time, self.now);
        let mut facts = vec![
            self.newest()
                .map_or("there is none yet".into(), |time| format!("the newest is {} old", age(time))),
        ];
        let checked = self.record.and_then(|record| record.checked.as_ref());
        facts.extend(match checked.filter(|checked| self.files.iter().any(|file| file.key == checked.key)) {
            Some(checked) => Some(format!("a restore was last known to be possible {} ago", age(checked.at))),
            None => self.newest().map(|_| "none is checked yet".into()),
        });
        facts.extend(self.reach().map(|time| format!("trireme undo reaches back {}", age(time))));
        if self.policy.interval.is_none() {
            facts.push(
                "none are scheduled (backup.interval in /etc/trireme/config.yaml turns them on)".into(),
            );
        } else if let Some(time) = self.attempts.uploaded.filter(|_| self.has_bucket) {
            facts.push(format!("the bucket was brought up to date {} ago", age(time)));
        }
        facts.join(", ")
    }

    /// Lines about the space that the retention does not free.
    fn notes(&self) -> String {
        let Attempts { others, declined, .. } = &self.attempts;
        let describe = |other: &Other| {
            format!(
                "{} ({} MB, written {} ago)",
                other.id,
                other.bytes.div_ceil(1 << 20),
                age(other.ended, self.now)
            )
        };
        let mut notes = String::new();
        if !others.is_empty() {
            notes += &format!(
                "Other histories of this cluster do not expire: {}. See trireme backup --list, and delete one that you \
                 will not restore with trireme backup --delete-history ID.\n",
                Vec::from_iter(others.iter().map(describe)).join(", ")
            );
        }
        if !declined.objects.is_empty() {
            notes += &format!(
                "The bucket keeps {} objects that were to be deleted or replaced, as it does if they are locked. Each is \
                 tried again daily. The last answer: {}.\n",
                declined.objects.len(),
                declined.why
            );
        }
        notes
    }

    fn problems(&self) -> Vec<Problem> {
        let (Some(interval), attempts) = (self.policy.interval, &self.attempts) else { return Vec::new() };
        let is_late = |time: &Timestamp, period: Duration| {
            *time < before(self.now, period.saturating_add(GRACE_PERIOD))
        };
        let failing =
            |what: &str, failure: &Failure| (format!("{what}{}", failure.why), Some(failure.since), RETRY);
        // A short outage of the store is reported as such, and needs no second entry.
        let stalled = attempts.store.as_ref().filter(|failure| is_late(&failure.since, Duration::ZERO));
        let overdue = self.newest().filter(|time| is_late(time, interval));
        let backups =
            stalled.or(attempts.backup.as_ref()).map(|failure| failing("scheduled backups fail: ", failure));
        let backups = backups.or(overdue.map(|time| {
            ("a backup is overdue".to_owned(), Some(time), "see journalctl -u trireme, or run trireme backup")
        }));
        // On a new master, the archive's first base snapshot is written before the first backup.
        let archived = self
            .files
            .iter()
            .filter(|file| file.member().is_some() && file.size > 0)
            .map(|file| file.modified)
            .max();
        let is_silent = self.policy.archive.is_some()
            && archived.or(self.newest()).is_some_and(|time| is_late(&time, Duration::ZERO));
        let archive =
            is_silent.then(|| ("the store does not write its archive".to_owned(), archived, ARCHIVE_REMEDY));
        let check =
            attempts.check.as_ref().map(|failure| (failure.why.clone(), Some(failure.since), ARCHIVE_REMEDY));
        let upload = attempts.upload.as_ref().filter(|_| self.has_bucket);
        let upload = upload.map(|failure| failing("uploads to the bucket fail: ", failure));
        let stale = attempts.uploaded.filter(|time| self.has_bucket && is_late(time, self.policy.pause));
        let stale = stale.filter(|_| backups.is_none()).map(|time| {
            (
                "the bucket is out of date".to_owned(),
                Some(time),
                "a large upload may be under way: see journalctl -u trireme",
            )
        });
        let unreadable = attempts.audit.faults().next().filter(|_| self.has_bucket).map(|why| {
            let count = attempts.audit.faults().count();
            (
                format!("a restore from the bucket would lack {count} of this master's objects: {why}"),
                None,
                UNREADABLE_REMEDY,
            )
        });
        let plain = (!attempts.plain.is_empty()).then(|| {
            let histories = Vec::from_iter(attempts.plain.iter().cloned()).join(", ");
            (format!("the bucket has unencrypted backups, which hold the cluster's keys, of the histories {histories}"), None, PLAIN_REMEDY)
        });
        [backups, archive, self.shortened(), check, upload.or(stale), unreadable, plain]
            .into_iter()
            .flatten()
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::{folder::backup_key, local::Checked},
        *,
    };

    #[test]
    fn health_reports_the_backup_age_and_failures() {
        let at = |minute: i64| Timestamp::from_second(minute * 60).unwrap();
        let hour = Some(Duration::from_secs(3600));
        let policy =
            Policy { interval: hour, keep: 2, archive: hour, disk_percent: 10, pause: Duration::ZERO };
        let checked = Checked { key: backup_key(at(170), "m1"), at: at(171), has_archive: true };
        let record = Record { checked: Some(checked), ..Record::default() };
        let check = |created_at: i64, archived: i64, attempts: Attempts, policy: Policy, expect: &str| {
            let files =
                [(backup_key(at(created_at), "m1"), created_at), ("archive/c/m/log-1.part".into(), archived)];
            let files = files.map(|(key, minute)| Entry { key, size: 1, modified: at(minute) }).to_vec();
            let state = State {
                files,
                record: Some(&record),
                attempts,
                policy,
                has_bucket: true,
                archive_limit: 9,
                now: at(200),
            };
            let problems: String = state.problems().iter().map(|(what, ..)| format!("; {what}")).collect();
            let said = state.facts() + &state.notes() + &problems;
            assert!(said.ends_with(expect), "{said}");
        };
        let (fine, failure) =
            (Attempts::default, |minute| Some(Failure { since: at(minute), why: "no space".into() }));
        check(
            170,
            200,
            fine(),
            policy,
            "the newest is 30 min old, a restore was last known to be possible 29 min ago",
        );
        check(20, 200, fine(), policy, "3 h old, none is checked yet; a backup is overdue");
        check(
            20,
            200,
            Attempts { backup: failure(1), ..fine() },
            policy,
            "yet; scheduled backups fail: no space",
        );
        check(170, 200, Attempts { store: failure(199), ..fine() }, policy, "29 min ago");
        check(
            170,
            200,
            Attempts { store: failure(1), ..fine() },
            policy,
            "ago; scheduled backups fail: no space",
        );
        check(180, 200, Attempts { check: failure(199), ..fine() }, policy, "none is checked yet; no space");
        check(170, 190, fine(), policy, "ago; the store does not write its archive");
        let gone = Attempts { upload: failure(1), uploaded: Some(at(190)), ..fine() };
        check(170, 200, gone, policy, "up to date 10 min ago; uploads to the bucket fail: no space");
        check(
            170,
            200,
            Attempts { uploaded: Some(at(190)), ..fine() },
            policy,
            "ago; the bucket is out of date",
        );
        let others = vec![Other { id: "5c1e09ab".into(), bytes: 9, ended: at(0) }];
        check(170, 200, Attempts { others, ..fine() }, policy, "trireme backup --delete-history ID.\n");
        check(
            170,
            200,
            Attempts { plain: ["5c1e09ab".into()].into(), ..fine() },
            policy,
            "keys, of the histories 5c1e09ab",
        );
        check(20, 20, fine(), Policy { interval: None, archive: None, ..policy }, "turns them on)");
    }

    #[test]
    fn an_archive_that_its_size_limit_has_cut_is_reported() {
        let at = |hour: i64| Timestamp::from_second(hour * 3600).unwrap();
        let days = Some(Duration::from_secs(48 * 3600));
        let policy =
            Policy { interval: days, keep: 2, archive: days, disk_percent: 10, pause: Duration::ZERO };
        let record = Record { archive: Some("archive/c/m".into()), ..Record::default() };
        let check = |first_backup: i64, base: i64, megabytes: u64| {
            let keys = [
                backup_key(at(first_backup), "m1"),
                format!("archive/c/m/base-1-1-{}.db", at(base).as_millisecond()),
            ];
            let files = keys.map(|key| Entry { key, size: megabytes << 20, modified: at(100) }).to_vec();
            let attempts = Attempts::default();
            let state = State {
                files,
                record: Some(&record),
                attempts,
                policy,
                has_bucket: false,
                archive_limit: 100 << 20,
                now: at(100),
            };
            assert!(state.facts().contains("trireme undo reaches back"));
            state.shortened().map(|(what, ..)| what)
        };
        assert_eq!(
            check(60, 97, 70).unwrap(),
            "the archive reaches back 3 h instead of 2 days, because it may take only 100 MB"
        );
        assert_eq!([check(60, 70, 70), check(98, 97, 70), check(60, 97, 9)], [None, None, None]);
    }
}
