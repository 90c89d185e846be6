//! One round of a master's backup work: find the history, back up, check, expire, upload.
//!
//! Invariants: without a quorum nothing is written or deleted, because the master may have been removed or replaced.
//! A round can be killed at any point; the next one continues.

use std::{fs, path::PathBuf, thread, time::Duration};

use host_base::{Error, Result, Steps, os::disks};
use host_config::{backup::Policy, options::Options, setup::Setup, time::before};
use jiff::Timestamp;
use machine::{records::setup, sources};
use pki::Mode;
use tokio::runtime::Handle;

use super::{
    age::Cipher,
    attempts::{self, Attempts, Other, note},
    audit::Audit,
    bucket::Bucket,
    catalog::Catalog,
    check::{self, Fault},
    file::{self, Contents},
    folder::{Entry, Folder, backup_key, newest_first},
    history::Ledger,
    lineage,
    local::{Checked, Local, Record},
    member::{Member, changed_error},
    mirror::{Declined, Mirror},
    plan,
    remote::Remote,
    retention::Owner,
    shared,
};

/// The pause before a damaged archive is replayed again.
const DAMAGE_RETRY: Duration = Duration::from_secs(3600);

/// A master's backup configuration.
pub struct Round {
    pub(super) setup: Setup,
    options: Options,
    policy: Policy,
    pub(super) folder: Folder,
}

/// The cluster's folder in the bucket and its objects; `None` if no bucket is configured.
pub(super) type Survey = Option<(Bucket, Remote)>;

/// The work of a round in a known history.
struct Work<'a> {
    round: &'a Round,
    member: &'a Member<'a>,
    steps: &'a Steps,
    attempts: &'a mut Attempts,
    local: Local,
    record: Record,
}

impl Round {
    /// Loads this master's configuration.
    pub fn read() -> Result<Self> {
        let setup = setup::read()?;
        let options = sources::current_options();
        let folder = Folder::of(options.backup.dir(), &setup.host.paths.pki())?;
        Ok(Self { policy: options.backup.policy(&setup.cluster.settings), setup, options, folder })
    }

    /// The round's line in a dry run.
    pub fn describe(&self) -> String {
        let upload =
            self.options.backup.bucket().map(|name| format!(" upload it and the local volumes to {name},"));
        let upload = upload.unwrap_or_default();
        format!("save a backup in {},{upload} and delete those that have expired", self.folder.path.display())
    }

    /// Whether the agent must run a round now.
    pub(super) fn has_work(&self, is_first: bool) -> bool {
        let attempts = Attempts::read(&self.folder);
        let is_due = || {
            Local::read(&self.folder)
                .ok()
                .is_none_or(|local| self.is_due(&local, attempts.history.as_deref()))
        };
        self.policy.interval.is_some()
            && (is_first || attempts.store.is_some() || self.pause().is_some() || is_due())
    }

    /// The time until the next round, if rounds repeat: for uploads, or after a failure other than the store's.
    pub(super) fn pause(&self) -> Option<Duration> {
        let Attempts { store, backup, check, .. } = Attempts::read(&self.folder);
        let repeats = self.options.backup.bucket().is_some() || backup.is_some() || check.is_some();
        if repeats && store.is_none() { Some(self.policy.pause) } else { None }
    }

    /// Whether this master's newest backup is too old, or lacks the current history, keys, masters or settings.
    fn is_due(&self, local: &Local, history: Option<&str>) -> bool {
        let is_current = || {
            let files = match history {
                Some(id) => local.files_of(id),
                None => local.files.clone(),
            };
            let now = Timestamp::now();
            let newest =
                newest_first(&files, now).into_iter().find(|backup| backup.host == self.setup.host.name)?;
            let (saved, _) = file::unpack(&self.folder.path.join(&newest.entry.key), None).ok()?;
            let (present, _) = Contents::of(&self.setup).ok()?;
            let history = history.map(str::to_owned).or(saved.history.clone());
            let is_young = newest.created_at > before(now, self.policy.interval?) && newest.created_at <= now;
            Some(is_young && saved == Contents { created_at: saved.created_at, history, ..present })
        };
        is_current() != Some(true)
    }

    /// Takes the lock that serializes this host's rounds. Fails if the backups' disk is not mounted.
    pub(super) fn lock(&self) -> Result<fs::File> {
        disks::check(self.options.backup.dir())?;
        self.folder.lock(&self.setup.host.name)
    }

    /// Lists the bucket, with the records of one history or of all.
    pub(super) fn survey(&self, history: Option<&str>) -> Result<Survey> {
        let bucket = Bucket::from_options(&self.options)?.map(|root| root.folder(&self.folder.id));
        bucket.map(|bucket| Remote::read(&bucket, history).map(|remote| (bucket, remote))).transpose()
    }

    /// Finds the history. The bucket is consulted first, because it may show that this master is a copy.
    pub(super) fn identify(&self, member: &Member<'_>) -> Result<(Ledger, Result<Survey>)> {
        let ledger = member.settle(None)?;
        let survey = self.survey(Some(&ledger.history.id)).and_then(|survey| {
            survey
                .iter()
                .try_for_each(|(_, remote)| remote.require_record(&ledger.history.id, member.id()))?;
            Ok(survey)
        });
        let Ok(Some((_, remote))) = &survey else { return Ok((ledger, survey)) };
        Ok((member.settle(Some(&remote.seen(&ledger.history.id, member.id())))?, survey))
    }

    /// Writes a new master's first record, before its first round. The archive of a master that leaves without one would look
    /// like a rival history.
    pub fn claim_archive(&self, handle: &Handle) -> Result<()> {
        if self.policy.interval.is_none() {
            return Ok(());
        }
        disks::check(self.options.backup.dir())?;
        let member = Member::connect(&self.setup.host, handle)?;
        let history = member.settle(None)?.history;
        let claimant = member.claimant(&self.folder, &history.store);
        let record =
            Record { updated: Timestamp::now(), ..Local::default().claim(&history, &claimant, &self.policy) };
        let file = self.folder.path.join(record.key());
        if record.archive.is_some() && !file.exists() {
            pki::write(&file, &record.text(), Mode::Secret)?;
        }
        Ok(())
    }

    /// Makes a backup (with `if_due`, only if one is due), checks it, applies the retention, and uploads. Returns the
    /// text to print.
    pub fn run(&self, if_due: bool, steps: &Steps, handle: &Handle) -> Result<String> {
        let lock = self.lock();
        let mut attempts = Attempts::read(&self.folder);
        if lock.is_err() {
            note(&mut attempts.backup, &lock);
            return attempts.write(&self.folder).and(lock.map(|_| String::new()));
        }
        if !if_due {
            attempts.declined = Declined::default();
            attempts.audit.make_faults_due();
            attempts.damaged = None;
        }
        let done = self.run_locked(if_due, &mut attempts, steps, handle);
        let written = attempts.write(&self.folder);
        done.and_then(|text| written.map(|()| text))
    }

    fn run_locked(
        &self,
        if_due: bool,
        attempts: &mut Attempts,
        steps: &Steps,
        handle: &Handle,
    ) -> Result<String> {
        let member = Member::connect(&self.setup.host, handle);
        if member.is_err() {
            note(&mut attempts.store, &member);
        }
        let member = member?;
        let identified = self.identify(&member);
        note(&mut attempts.store, &identified);
        let local = Local::read(&self.folder);
        if local.is_err() {
            note(&mut attempts.backup, &local);
        }
        let local = local?;
        let known = identified.as_ref().ok().map(|(ledger, _)| ledger.history.id.as_str());
        let is_due = !if_due || self.is_due(&local, known);
        let (ledger, survey) = match identified {
            Ok(identified) => identified,
            // A store that refuses writes needs a backup all the more. A later round claims it.
            Err(error) if is_due => {
                let saved = self.folder.path.join(steps.step("save", |_| self.save("", handle))?);
                let why = error.with_cause();
                return Err(Error::Refused(format!(
                    "{} is saved, but not checked or uploaded: {why}",
                    saved.display()
                )));
            }
            Err(error) => return Err(error),
        };
        lineage::remember(&self.folder, &self.setup.host.name, &ledger.lineage());
        let history = ledger.history;
        attempts.history = Some(history.id.clone());
        let record = local.claim(&history, &member.claimant(&self.folder, &history.store), &self.policy);
        Work { round: self, member: &member, steps, attempts, local, record }.run(is_due, survey, handle)
    }

    /// Returns the new backup's key.
    fn save(&self, history: &str, handle: &Handle) -> Result<String> {
        let has_space = || {
            let disk = self.folder.disk();
            if disk.can_spare(0) {
                return Ok(());
            }
            Err(Error::Refused(format!(
                "the file system of {} has less than {} MB free, the minimum for backups: free space there \
                 (trireme backup --list shows what earlier histories take), or choose another backup.dir",
                self.folder.path.display(),
                disk.reserve() >> 20
            )))
        };
        loop {
            let key = backup_key(Timestamp::now(), &self.setup.host.name);
            let path = self.folder.path.join(&key);
            if !path.exists() {
                let saved = file::save_in_history(
                    &self.setup,
                    Some(history),
                    &self.own_file("part"),
                    &path,
                    has_space,
                    handle,
                );
                return saved.map(|_| key);
            }
            // Names have whole seconds.
            thread::sleep(Duration::from_millis(200));
        }
    }

    fn own_file(&self, ending: &str) -> PathBuf {
        self.folder.path.join(format!("{}.{ending}", self.setup.host.name))
    }

    /// The form of the uploads. Without a password there is none.
    fn cipher(&self) -> Result<Cipher> {
        Cipher::new(&[self.options.backup.recipients(), &[shared::recipient(&self.setup.host)?]].concat())
    }
}

impl Work<'_> {
    fn run(mut self, is_due: bool, survey: Result<Survey>, handle: &Handle) -> Result<String> {
        let folder = &self.round.folder;
        // Expired files may occupy the space that the backup needs.
        let saved = self.expire().and_then(|()| if is_due { self.save(handle).map(Some) } else { Ok(None) });
        let checked = self.check();
        let has_worked = is_due || !matches!(checked, Ok(false));
        let expired = checked.and_then(|_| self.expire());
        let saved = saved.and_then(|key| expired.map(|()| key));
        note(&mut self.attempts.backup, &saved);
        self.attempts.write(folder)?;
        // The bucket and the ledger may have changed in the meantime.
        let survey = if has_worked && matches!(survey, Ok(Some(_))) { self.survey_again() } else { survey };
        let uploaded = survey.and_then(|survey| self.upload(survey));
        note(&mut self.attempts.upload, &uploaded);
        let key = saved?;
        let bucket = uploaded?;
        let local = key.iter().map(|key| folder.path.join(key).display().to_string());
        let remote =
            key.iter().zip(&bucket).map(|(key, (bucket, suffix))| bucket.url(&format!("{key}{suffix}")));
        let warning = self.attempts.check.iter().map(|failure| format!("warning: {}\n", failure.why));
        Ok(local.chain(remote).map(|place| format!("saved   {place}\n")).chain(warning).collect())
    }

    fn owner(&self) -> Owner {
        let record = self.record.clone();
        let members = self.member.members.clone();
        Owner { record, members, policy: self.round.policy, now: Timestamp::now() }
    }

    fn save(&mut self, handle: &Handle) -> Result<String> {
        let key = self.steps.step("save", |_| self.round.save(&self.record.history.id, handle))?;
        self.attempts.damaged = None;
        self.refresh().map(|()| key)
    }

    /// Reads the folder again, and keeps this master's record as it is in memory.
    fn refresh(&mut self) -> Result<()> {
        let records = std::mem::take(&mut self.local.records);
        self.local = Local { records, ..Local::read(&self.round.folder)? };
        Ok(())
    }

    /// Applies the retention on this host, and writes the record if it has changed.
    fn expire(&mut self) -> Result<()> {
        let folder = &self.round.folder;
        let is_changed = self.local.update(&mut self.record, Timestamp::now());
        let bytes = folder.disk().half_share(self.round.policy.disk_percent);
        let expired = self.owner().expired_locally(&self.local, bytes);
        folder.remove(&expired)?;
        self.local.files.retain(|file| !expired.contains(&file.key));
        self.local.records.retain(|record| !expired.contains(&record.key()));
        if is_changed {
            pki::write(&folder.path.join(self.record.key()), &self.record.text(), Mode::Secret)?;
        }
        Ok(())
    }

    /// Checks the newest backup and the archive, unless they have passed. Returns whether it did. Fails if the backup
    /// is damaged; other faults are only noted, because the backup may still be good.
    fn check(&mut self) -> Result<bool> {
        let files = self.local.files_of(&self.record.history.id);
        let Some(newest) = self.owner().backups(&files).first().map(|backup| backup.entry.clone()) else {
            return Ok(false);
        };
        let checked = self.record.checked.as_ref().filter(|checked| checked.key == newest.key);
        let is_loaded = checked.is_some();
        let now = Timestamp::now();
        if checked.is_some_and(|checked| checked.has_archive || self.round.policy.archive.is_none()) {
            self.attempts.check = None;
            return Ok(false);
        }
        if self.attempts.damaged.is_some_and(|time| (before(now, DAMAGE_RETRY)..=now).contains(&time)) {
            return Ok(false);
        }
        let loaded = if is_loaded { Ok(()) } else { self.check_backup(&newest) };
        let outcome = match loaded {
            Ok(()) => self.check_archive(&newest, now),
            Err(Fault::Damaged(error)) => return self.set_aside(&newest, &error),
            Err(Fault::Hindered(error)) => Err(Error::Refused(format!(
                "the newest backup cannot be checked, so none expires: {}",
                error.with_cause()
            ))),
        };
        note(&mut self.attempts.check, &outcome);
        Ok(true)
    }

    fn scratch(&self, backup: &Entry) -> check::Outcome<tempfile::TempDir> {
        let places = [self.round.own_file("check"), self.round.setup.host.paths.store.clone()];
        check::scratch(&[&places[0], &places[1]], backup.size).map_err(Fault::Hindered)
    }

    fn check_backup(&mut self, backup: &Entry) -> check::Outcome {
        let path = self.round.folder.path.join(&backup.key);
        self.steps.step("load the backup", |_| check::backup(&path, self.scratch(backup)?.path()))?;
        self.record.checked =
            Some(Checked { key: backup.key.clone(), at: Timestamp::now(), has_archive: false });
        Ok(())
    }

    /// Replays the archive to a moment after `time`.
    fn check_archive(&mut self, backup: &Entry, time: Timestamp) -> Result<()> {
        if self.round.policy.archive.is_none() {
            return Ok(());
        }
        let replayed = self.steps.step("replay the archive", |_| match &self.record.archive {
            Some(key) => {
                check::archive(&self.round.folder.path.join(key), time, self.scratch(backup)?.path())
            }
            None => Err(Fault::Hindered(Error::Refused("the store writes none".into()))),
        });
        self.attempts.damaged = if matches!(replayed, Err(Fault::Damaged(_))) { Some(time) } else { None };
        replayed.map_err(|fault| {
            Error::Refused(format!(
                "the archive does not continue from the newest backup: {}",
                Error::from(fault).with_cause()
            ))
        })?;
        self.record.checked =
            Some(Checked { key: backup.key.clone(), at: Timestamp::now(), has_archive: true });
        Ok(())
    }

    /// Renames a damaged backup, so that it is neither uploaded nor counted, and fails.
    fn set_aside(&mut self, backup: &Entry, error: &Error) -> Result<bool> {
        let path = self.round.folder.path.join(&backup.key);
        let aside = self.round.own_file("damaged");
        self.local.files.retain(|file| file.key != backup.key);
        fs::rename(&path, &aside).map_err(Error::file("rename the damaged backup", path))?;
        Err(Error::Refused(format!(
            "the newest backup cannot be restored, and is now {}: {error}",
            aside.display()
        )))
    }

    fn survey_again(&self) -> Result<Survey> {
        let (ledger, survey) = self.round.identify(self.member)?;
        if ledger.history.id == self.record.history.id { survey } else { Err(changed_error()) }
    }

    /// Returns the history's folder in the bucket and the ending of the objects' keys, if there is a bucket.
    fn upload(&mut self, survey: Survey) -> Result<Option<(Bucket, String)>> {
        let Some((bucket, remote)) = survey else {
            self.attempts.declined = Declined::default();
            self.attempts.audit = Audit::default();
            self.attempts.plain.clear();
            self.note_others(&Remote::default());
            return Ok(None);
        };
        self.local.update(&mut self.record, Timestamp::now());
        self.refresh()?;
        self.note_others(&remote);
        let round = self.round;
        let member = self.member;
        let owner = self.owner();
        let cipher = round.cipher()?;
        let id = &owner.record.history.id;
        let journal = attempts::journal(&round.folder);
        let mirror = Mirror { folder: &round.folder, bucket: &bucket, cipher: &cipher, journal: &journal };
        let plan = plan::plan(&self.local, &remote, &owner, &cipher);
        let record = || {
            Ok(Record { token: member.next_token(&remote.seen(id, member.id()))?, ..owner.record.clone() })
        };
        let Attempts { declined, audit, .. } = &mut *self.attempts;
        self.steps.step("upload", |_| mirror.perform(&plan, record, declined, audit, owner.now))?;
        self.attempts.plain = plan.left_plain(&remote, &self.attempts.declined);
        self.attempts.uploaded = Some(Timestamp::now());
        Ok(Some((bucket.folder(id), cipher.suffix)))
    }

    fn note_others(&mut self, remote: &Remote) {
        let others = Catalog::new(&self.local, remote)
            .0
            .into_iter()
            .filter(|stored| stored.id != self.record.history.id);
        self.attempts.others =
            others.map(|one| Other { bytes: one.bytes(), ended: one.ended, id: one.id }).collect();
    }
}
