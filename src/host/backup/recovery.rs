//! The source of a restore: a backup file, or a point in time in the archive on this host or in the bucket. Either is
//! loaded once before it is returned.
//!
//! A point-in-time restore takes the CAs, endpoint and settings from the newest backup, because the other
//! hosts currently use those.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use host_base::{Error, Result, os::files::create_private};
use host_config::{options::Options, time::before};
use jiff::Timestamp;
use machine::records::previous_cluster;
use raft::backup::{
    BackupError,
    history::{self, Moment},
};
use volume_model::backups::Lineage;

use super::{
    age::{self, Identities},
    attempts::Attempts,
    bucket::Bucket,
    catalog::{Catalog, Stored, UNNAMED},
    check,
    download::{self, Scratch},
    encryption,
    file::{self, Contents, PkiFiles},
    folder::{self, Entry, Folder, backups, by_member, newest_first},
    history::Ledger,
    local::Local,
    member,
    remote::{Object, Remote},
};
use crate::archive;

/// How much later than its last change an archive may have been written.
const WRITE_LAG: Duration = Duration::from_secs(5);
/// The space that decrypting, unpacking and loading take, as a multiple of the data.
const LOAD_FACTOR: u64 = 3;

/// A saved cluster that is verified and available locally.
pub struct Recovery {
    pub contents: Contents,
    pub authorities: PkiFiles,
    /// The time of the saved state.
    pub time: Timestamp,
    /// The latest time that the source knows of: that of its newest backup, or of the saved state.
    pub latest: Timestamp,
    /// The arguments of `trireme store` that create a data directory from the saved state.
    pub tool: Vec<String>,
    /// The saved state's place in the archive; `None` for a backup file.
    moment: Option<Moment>,
    /// Holds the unpacked and downloaded files.
    scratch: Scratch,
}

/// A point in time to restore.
pub(super) struct Wanted<'a> {
    /// `None` means the latest.
    pub(super) time: Option<Timestamp>,
    pub(super) cluster: Option<&'a str>,
    pub(super) history: Option<&'a str>,
    pub(super) identities: Identities,
}

/// The files of one cluster on this host and in the bucket.
struct Copies<'a> {
    wanted: &'a Wanted<'a>,
    folder: Folder,
    bucket: Option<Bucket>,
    catalog: Catalog,
    scratch: &'a Scratch,
}

/// One member's archive folder, on this host or in the bucket.
struct Source<'a> {
    key: &'a str,
    is_local: bool,
    files: Vec<Object>,
}

impl Recovery {
    /// Loads a backup from a file, or from `s3://BUCKET/KEY`.
    pub(super) fn from_file(
        file: &Path,
        cluster: Option<&str>,
        identities: &Identities,
        options: &Options,
        scratch: Scratch,
    ) -> Result<Self> {
        let [store, plain] = ["store.db", "backup.tar"].map(|name| scratch.path().join(name));
        let name = file.display().to_string();
        let downloaded;
        let mut path = file;
        if let Some((bucket, key)) = name.strip_prefix("s3://").and_then(|rest| rest.split_once('/')) {
            let bucket = Bucket::open(bucket, options)?;
            downloaded = scratch.download(&bucket, &bucket.entry(key)?)?;
            path = &downloaded;
        }
        let size = fs::metadata(path).map_err(Error::file("read", path))?.len();
        check::require_space(&store, size.saturating_mul(LOAD_FACTOR))?;
        if age::is_encrypted(path) {
            let named = cluster.or_else(|| name.rsplit('/').find(|part| folder::is_id(part)));
            let identities = match named.map(str::to_owned).or_else(own_cluster_id) {
                Some(id) => identities.in_cluster(&id, scratch.path())?,
                None => identities.clone(),
            };
            identities.decrypt(&name, path, &mut create_private(&plain)?)?;
            path = &plain;
        }
        // The operator knows the backup by its own name.
        let named = |error: Error, copy: &Path| match error {
            Error::Refused(text) => Error::Refused(text.replace(&copy.display().to_string(), &name)),
            error => error,
        };
        let (contents, authorities) = file::unpack(path, Some(&store)).map_err(|error| named(error, path))?;
        check::snapshot(&store, scratch.path()).map_err(|fault| named(fault.into(), &store))?;
        scratch.forget_downloads()?;
        let tool = vec!["snapshot".into(), "restore".into(), store.display().to_string()];
        let time = contents.created_at;
        Ok(Self { time, latest: time, contents, authorities, tool, moment: None, scratch })
    }

    /// Loads a point in time from a cluster's archive. Without an answer from the bucket, only a time that this host's
    /// archive has can be restored.
    pub(super) fn from_archive(wanted: &Wanted<'_>, options: &Options, scratch: Scratch) -> Result<Self> {
        let (dir, root) = (options.backup.dir(), Bucket::from_options(options));
        let id = match wanted.cluster.map(str::to_owned).or_else(own_cluster_id) {
            Some(id) => id,
            None => only_cluster(dir, Bucket::from_options(options)?.as_ref())?,
        };
        let survey =
            |root: Bucket| Remote::read(&root.folder(&id), None).map(|remote| (root.folder(&id), remote));
        let ((bucket, remote), unreachable) = match root.and_then(|root| root.map(survey).transpose()) {
            Ok(found) => (found.unzip(), None),
            Err(error) if wanted.time.is_none() => {
                let why = error.with_cause();
                return Err(Error::Refused(format!(
                    "{why}. Without the bucket, give --to-time a time that this host has"
                )));
            }
            Err(error) => ((None, None), Some(error.with_cause())),
        };
        let folder = Folder::new(dir, &id);
        let remote = remote.unwrap_or_default();
        let identities = if remote.objects.iter().any(|object| !object.suffix.is_empty()) {
            wanted.identities.in_cluster(&id, scratch.path())?
        } else {
            wanted.identities.clone()
        };
        let wanted = &Wanted { identities, ..*wanted };
        let catalog = Catalog::new(&Local::read(&folder)?, &remote);
        let copies = Copies { wanted, folder, bucket, catalog, scratch: &scratch };
        let (stored, moment) = copies.find().map_err(|error| match &unreachable {
            Some(why) => Error::Refused(format!("{}\nThe bucket may have more: {why}", error.with_cause())),
            None => error,
        })?;
        let (contents, authorities) = copies.keys(stored, moment.time)?;
        // `contents` may be of an older backup, if this host's clock is behind.
        let all = copies.backups_of(&[]);
        let latest = backups(&all).iter().map(|backup| backup.created_at).fold(moment.time, Ord::max);
        scratch.forget_downloads()?;
        let (archive, to) =
            (format!("--archive={}", moment.folder.display()), format!("--to-time={}", moment.time));
        let tool = ["restore".into(), archive].into_iter().chain(wanted.time.map(|_| to)).collect();
        Ok(Self { contents, authorities, time: moment.time, latest, tool, moment: Some(moment), scratch })
    }

    /// A private directory.
    pub fn scratch(&self) -> &Path {
        self.scratch.path()
    }

    /// The saved keys with one of these prefixes, with their values, and the lineage of the saved state.
    pub fn read(&self, prefixes: &[&str]) -> Result<(archive::Stored, Lineage)> {
        let scratch = self.scratch();
        let wanted = |key: &str| prefixes.iter().any(|prefix| key.starts_with(prefix)) || key == member::KEY;
        let keys = match &self.moment {
            Some(moment) => moment.keys(scratch),
            None => history::Keys::of_snapshot(&scratch.join("store.db"), scratch),
        };
        let found = keys.and_then(|keys| keys.values(wanted).collect::<std::result::Result<Vec<_>, _>>());
        let mut found = found.map_err(Error::api("read the saved store"))?;
        let ledger = found.extract_if(.., |(key, _)| *key == member::KEY).next();
        let ledger = ledger.and_then(|(_, value)| serde_json::from_slice::<Ledger>(&value).ok());
        Ok((found, ledger.map(|ledger| ledger.lineage()).unwrap_or_default()))
    }
}

/// The cluster that this host is a master of, or was before its reset.
fn own_cluster_id() -> Option<String> {
    previous_cluster::present_or_former().map(|identity| folder::id(identity.trim()))
}

fn only_cluster(dir: &Path, bucket: Option<&Bucket>) -> Result<String> {
    let local = fs::read_dir(dir).into_iter().flatten().flatten();
    let local = local.map(|entry| entry.file_name().to_string_lossy().into_owned());
    let (remote, _) = bucket.map(Bucket::list).transpose()?.unwrap_or_default();
    let remote = remote.iter().filter_map(|object| Some(object.key.split_once('/')?.0.to_owned()));
    let mut ids: BTreeSet<String> = local.chain(remote).filter(|name| folder::is_id(name)).collect();
    let paths = describe_locations(dir, bucket);
    if ids.len() > 1 {
        let ids = Vec::from_iter(ids).join(", ");
        return Err(Error::Refused(format!(
            "there are backups of several clusters in {paths}: choose one of {ids} with --cluster"
        )));
    }
    ids.pop_first().ok_or_else(|| no_backups_error(&paths))
}

fn describe_locations(dir: &Path, bucket: Option<&Bucket>) -> String {
    format!(
        "{}{}",
        dir.display(),
        bucket.map(|bucket| format!(" and {}", bucket.url(""))).unwrap_or_default()
    )
}

fn no_backups_error(paths: &str) -> Error {
    Error::Refused(format!(
        "there is no backup in {paths}: mount its disk, or give the location with --backup-dir or --backup-s3-bucket, and \
         the cluster with --cluster; or restore a file written by trireme backup"
    ))
}

fn warn(text: &str) {
    let _ = host_base::print(&format!("warning: {text}\n"));
}

/// The archive folders of a history that may have `time`: those on this host first.
fn sources(stored: &Stored, time: Option<Timestamp>) -> Vec<Source<'_>> {
    let (continued, until) = &stored.continued;
    let continued = if time.is_some_and(|time| time <= *until) { continued.as_slice() } else { &[] };
    let local = by_member(&stored.local).into_iter().chain(by_member(continued)).map(|(key, files)| Source {
        key,
        is_local: true,
        files: files.into_iter().cloned().filter_map(Object::parse).collect(),
    });
    let mut folders: BTreeMap<_, Vec<Object>> = BTreeMap::new();
    for (key, object) in stored.remote.iter().filter_map(|object| Some((object.file.member()?, object))) {
        folders.entry((object.history.is_none(), key)).or_default().push(object.clone());
    }
    local.chain(folders.into_iter().map(|((_, key), files)| Source { key, is_local: false, files })).collect()
}

impl Source<'_> {
    /// The time of the last write.
    fn written(&self) -> Timestamp {
        self.files.iter().map(|object| object.file.modified).max().unwrap_or_default()
    }
}

/// The error for an archive that ends before other data do.
fn earlier_end_error(why: &str, end: &Moment) -> Error {
    Error::Refused(format!(
        "{why}. Nothing was changed. The archive can be replayed only up to {0}, and --to-time {0} restores that",
        end.time
    ))
}

impl Copies<'_> {
    /// Chooses the history, and finds the moment in it.
    fn find(&self) -> Result<(&Stored, Moment)> {
        if self.catalog.0.is_empty() {
            return Err(self.no_backups_error());
        }
        let list = || self.catalog.list(Attempts::read(&self.folder).history.as_deref());
        let candidates = match self.wanted.history {
            Some(id) => vec![self.catalog.get(id).ok_or_else(|| {
                Error::Refused(format!("the cluster has no history {id:?}, and nothing was changed. It has:\n{}", list()))
            })?],
            None => self.catalog.choose(self.wanted.time).ok_or_else(|| {
                Error::Refused(format!(
                    "the cluster has several histories, because a copy of it has run or its store was made anew. Nothing \
                     was changed: choose one with --history ID\n{}",
                    list()
                ))
            })?,
        };
        let mut first_error = None;
        for stored in candidates {
            match self.moment(stored) {
                Ok(moment) => return Ok((stored, moment)),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        Err(first_error.unwrap_or_else(|| self.no_backups_error()))
    }

    /// Finds a member's folder that can be replayed to the wanted time. A folder that fails is passed over only if
    /// another one has the same changes.
    fn moment(&self, stored: &Stored) -> Result<Moment> {
        let time = self.wanted.time;
        let (mut views, mut ends, mut failures) = (Vec::new(), Vec::new(), Vec::new());
        for (number, source) in sources(stored, time).iter().enumerate() {
            let place = self.scratch.path().join(format!("{}-{number}", stored.id));
            let fetched =
                self.fetch(source, &place).and_then(|folder| Ok((check::view(&folder, &place)?, folder)));
            let (view, folder) = match fetched {
                Ok(fetched) => fetched,
                Err(error) => {
                    failures.push((source.written(), error));
                    continue;
                }
            };
            let located = history::locate(&[&view], time).map(|moment| Moment { folder, ..moment });
            views.push(view);
            if time.is_none() && download::has_gap(&Vec::from_iter(&source.files)) {
                let why = format!("a file is missing in {}, before its last ones", source.key);
                failures.push((source.written(), Error::Refused(why)));
            }
            match located {
                Ok(moment) if time.is_none() => ends.push(moment),
                Ok(moment) => match check::replay(&moment.folder, time, self.scratch.path()) {
                    Ok(()) => return Ok(moment),
                    Err(fault) => failures.push((moment.time, fault.into())),
                },
                Err(BackupError::Unreachable { .. }) => {}
                Err(error) => failures.push((source.written(), Error::api("read the archive")(error))),
            }
        }
        if let Some(moment) = self.latest(ends, &mut failures)? {
            return self.check_no_later_backup(stored, &moment).map(|()| moment);
        }
        let why = match (
            failures.into_iter().next(),
            history::locate(&Vec::from_iter(views.iter().map(PathBuf::as_path)), time),
        ) {
            (Some((_, error)), _) => return Err(error),
            (None, located) => located.err().map(|error| error.to_string()).unwrap_or_default(),
        };
        Err(self.out_of_range_error(stored, &why))
    }

    /// The latest of the folders' ends that can be replayed. Fails if a folder that has failed may have later changes.
    fn latest(
        &self,
        mut ends: Vec<Moment>,
        failures: &mut Vec<(Timestamp, Error)>,
    ) -> Result<Option<Moment>> {
        ends.sort_by_key(|moment| std::cmp::Reverse(moment.time));
        for moment in ends {
            if let Err(fault) = check::replay(&moment.folder, None, self.scratch.path()) {
                failures.push((moment.time, fault.into()));
                continue;
            }
            let Some((_, error)) =
                failures.iter().find(|(written, _)| before(*written, WRITE_LAG) > moment.time)
            else {
                return Ok(Some(moment));
            };
            return Err(earlier_end_error(&error.with_cause(), &moment));
        }
        Ok(None)
    }

    /// Fails if backups went on after the archive had stopped.
    fn check_no_later_backup(&self, stored: &Stored, end: &Moment) -> Result<()> {
        let unnamed = self.catalog.get(UNNAMED).filter(|_| stored.is_unnamed());
        let files: Vec<Entry> =
            stored.files().chain(unnamed.into_iter().flat_map(Stored::files)).cloned().collect();
        let now = Timestamp::now();
        match newest_first(&files, now).first() {
            Some(backup) if backup.created_at <= now && before(backup.created_at, WRITE_LAG) > end.time => {
                let file = self.address(backup.entry);
                let why = format!(
                    "the backup of {:.0} is newer than the archive: use trireme restore {file}",
                    backup.created_at
                );
                Err(earlier_end_error(&why, end))
            }
            _ => Ok(()),
        }
    }

    /// The path or the URL of a backup.
    fn address(&self, backup: &Entry) -> String {
        let local = || self.folder.path.join(&backup.key).display().to_string();
        self.object_of(backup).map_or_else(local, |(bucket, object)| bucket.url(&object.key))
    }

    /// Returns the path of a member's folder, after downloading what is needed of it into `place`.
    fn fetch(&self, source: &Source<'_>, place: &Path) -> Result<PathBuf> {
        let needed = download::files_needed(&Vec::from_iter(&source.files), self.wanted.time);
        let size: u64 = needed.values().flatten().map(|object| object.file.size).sum();
        check::require_space(place, size.saturating_mul(LOAD_FACTOR))?;
        let Some(bucket) = self.bucket.as_ref().filter(|_| !source.is_local) else {
            return Ok(self.folder.path.join(source.key));
        };
        for (key, objects) in needed {
            self.scratch.fetch(bucket, &self.wanted.identities, &objects, &place.join(key))?;
        }
        Ok(place.join(source.key))
    }

    /// The bucket and the object of a backup that this host lacks.
    fn object_of(&self, backup: &Entry) -> Option<(&Bucket, &Object)> {
        let is_here = self.catalog.0.iter().any(|stored| stored.local.contains(backup));
        let object =
            self.catalog.0.iter().flat_map(|stored| &stored.remote).find(|object| object.file == *backup);
        self.bucket.as_ref().zip(object).filter(|_| !is_here)
    }

    fn open(&self, backup: &Entry) -> Result<(Contents, PkiFiles)> {
        let Some((bucket, object)) = self.object_of(backup) else {
            return file::unpack(&self.folder.path.join(&backup.key), None);
        };
        let copy = self.scratch.path().join("backup.tar");
        self.scratch.fetch(bucket, &self.wanted.identities, &[object], &copy)?;
        file::unpack(&copy, None)
    }

    /// The backups of some histories or, if they have none, of all. Of two copies, this host's is taken.
    fn backups_of(&self, histories: &[&Stored]) -> Vec<Entry> {
        let of = |histories: &[&Stored]| -> Vec<Entry> {
            let files =
                histories.iter().flat_map(|stored| stored.files()).filter(|file| file.backup().is_some());
            let mut seen = BTreeSet::new();
            files.filter(|file| seen.insert(file.key.clone())).cloned().collect()
        };
        Some(of(histories))
            .filter(|found| !found.is_empty())
            .unwrap_or_else(|| of(&Vec::from_iter(&self.catalog.0)))
    }

    /// The contents and CAs of the newest backup that opens.
    fn newest(&self, stored: &Stored) -> Result<(String, Contents, PkiFiles)> {
        let (pool, mut first_error) = (self.backups_of(&self.catalog.successors(stored)), None::<Error>);
        for backup in newest_first(&pool, Timestamp::now()) {
            match self.open(backup.entry) {
                Ok((contents, authorities)) => {
                    if let Some(error) = first_error {
                        warn(&format!(
                            "{}. The CAs and settings are those of {:.0}",
                            error.with_cause(),
                            backup.created_at
                        ));
                    }
                    return Ok((backup.entry.key.clone(), contents, authorities));
                }
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        Err(first_error.unwrap_or_else(|| self.no_backups_error()))
    }

    /// The newest backup's contents and CAs, plus the encryption keys that were in use at `time`.
    fn keys(&self, stored: &Stored, time: Timestamp) -> Result<(Contents, PkiFiles)> {
        let (newest, contents, mut authorities) = self.newest(stored)?;
        // Before a history's first backup, the keys are in those of its ancestors.
        let own = self.backups_of(&[stored]);
        let has_earlier = backups(&own).first().is_some_and(|backup| backup.created_at <= time);
        let pool = if has_earlier { own } else { self.backups_of(&[]) };
        for backup in
            encryption::backups_around(&backups(&pool), time).iter().filter(|one| one.entry.key != newest)
        {
            let opened = self.open(backup.entry).inspect_err(|error| {
                warn(&format!(
                    "{}. Secrets under a key that only this backup has stay unreadable",
                    error.with_cause()
                ));
            });
            let Some(older) = opened.ok().and_then(|(_, files)| file::encryption(&files).map(str::to_owned))
            else {
                continue;
            };
            match authorities.iter_mut().find(|(name, _)| name == pki::ENCRYPTION_CONFIG_FILE) {
                Some((_, text)) => *text = encryption::merge_configs(text, &older),
                None => authorities.push((pki::ENCRYPTION_CONFIG_FILE.into(), older)),
            }
        }
        Ok((contents, authorities))
    }

    fn no_backups_error(&self) -> Error {
        no_backups_error(&describe_locations(&self.folder.path, self.bucket.as_ref()))
    }

    /// Builds the error for a time that a history's archive lacks. It suggests the closest backup.
    fn out_of_range_error(&self, stored: &Stored, why: &str) -> Error {
        let pool = self.backups_of(&[stored]);
        let backups = backups(&pool);
        let earlier =
            backups.iter().rfind(|backup| self.wanted.time.is_none_or(|time| backup.created_at <= time));
        let Some(backup) = earlier.or(backups.first()) else { return self.no_backups_error() };
        let file = self.address(backup.entry);
        let other_time =
            if self.wanted.time.is_some() { "choose another time or --to-time latest, or " } else { "" };
        Error::Refused(format!(
            "{why}. Nothing was changed: {other_time}restore the backup of {:.0} with trireme restore {file}",
            backup.created_at
        ))
    }
}
