//! The folder of image archives on a node. Each archive is imported when the agent starts and when the file changes,
//! and the kubelet does not garbage collect its images while the file is there.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    path::Path,
};

use host_base::{
    Error, Result,
    os::{files, locks},
};
use host_config::{
    components::Host,
    paths::{IMAGE_FOLDER, IMAGE_LOCK_FILE, IMAGE_STATE_FILE, IMAGE_TEMP_FILE},
};
use jiff::{SignedDuration, Timestamp};
use pki::Mode;
use serde::{Deserialize, Serialize};

use crate::{
    image_archive,
    records::Record,
    runtime::NodeRuntime,
    watched_dir::{self, FileVersion},
};

const EXTENSIONS: [&str; 8] = [".tar", ".tar.gz", ".tgz", ".tar.zst", ".tzst", ".tar.xz", ".txz", ".tar.bz2"];
/// The file in the kubelet's root directory that names images which it must keep.
const PINNED_IMAGES_FILE: &str = "pinned-images";
/// The shortest and longest delay before a failed import is retried. Between these bounds, the delay equals
/// the time for which the import has been failing.
const RETRY_BACKOFF: (SignedDuration, SignedDuration) =
    (SignedDuration::from_secs(5), SignedDuration::from_mins(30));

/// The last import of an archive.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
struct Import {
    stamp: FileVersion,
    /// The images of the last import that succeeded.
    images: Vec<String>,
    failure: Option<Failure>,
}

/// Why an archive is not imported.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Failure {
    pub message: String,
    pub since: Timestamp,
    tried: Timestamp,
}

impl Import {
    fn is_due(&self, stamp: FileVersion, now: Timestamp) -> bool {
        let has_waited = |failure: &Failure| {
            let pause = failure.tried.duration_since(failure.since).clamp(RETRY_BACKOFF.0, RETRY_BACKOFF.1);
            now.duration_since(failure.tried).abs() >= pause
        };
        stamp != self.stamp || self.failure.as_ref().is_some_and(has_waited)
    }

    fn note(&mut self, stamp: FileVersion, done: &Result<Vec<String>>, now: Timestamp) {
        let since = self.failure.take().filter(|_| stamp == self.stamp).map_or(now, |failure| failure.since);
        self.stamp = stamp;
        match done {
            Ok(images) => self.images.clone_from(images),
            Err(error) => self.failure = Some(Failure { message: error.with_cause(), since, tried: now }),
        }
    }
}

/// The last import of each archive, keyed by the archive's path in the folder.
type Imports = BTreeMap<String, Import>;

fn read() -> Imports {
    Record::public(IMAGE_STATE_FILE).find().unwrap_or_default()
}

/// Changes the state under the lock, and pins the images of all archives.
fn change<T>(host: &Host, change: impl FnOnce(&mut Imports) -> Result<T>) -> Result<T> {
    let folder = Path::new(IMAGE_LOCK_FILE).with_file_name("");
    fs::create_dir_all(&folder).map_err(Error::file("create", folder))?;
    let _lock = locks::take(Path::new(IMAGE_LOCK_FILE))?;
    let mut imports = read();
    let done = change(&mut imports)?;
    let names: BTreeSet<_> = imports.values().flat_map(|import| &import.images).collect();
    let pinned: String = names.into_iter().map(|name| format!("{name}\n")).collect();
    files::update(&host.paths.kubelet.join(PINNED_IMAGES_FILE), &pinned, Mode::Public)?;
    files::update(Path::new(IMAGE_STATE_FILE), &serde_json::json!(imports).to_string(), Mode::Public)?;
    Ok(done)
}

fn import(host: &Host, archive: &Path) -> Result<Vec<String>> {
    image_archive::open(archive, Path::new(IMAGE_TEMP_FILE), |tar| NodeRuntime::of(host).import(tar))
}

/// Marks every archive for import, because the runtime may have lost its images.
pub fn start(host: &Host) -> Result<()> {
    change(host, |imports| {
        imports.values_mut().for_each(|import| import.stamp = FileVersion::default());
        Ok(())
    })
}

/// Forgets removed archives and imports at most one. Returns whether an import was attempted, in which case
/// more may be due.
pub fn step(host: &Host) -> Result<bool> {
    if !Path::new(IMAGE_FOLDER).exists() && read().is_empty() {
        return Ok(false);
    }
    change(host, |imports| {
        let (files, now) = (watched_dir::list(Path::new(IMAGE_FOLDER), &EXTENSIONS)?, Timestamp::now());
        imports.retain(|name, _| files.contains_key(name));
        let due = files.into_iter().find(|(name, stamp)| {
            stamp.is_stable(now) && imports.get(name).is_none_or(|import| import.is_due(*stamp, now))
        });
        let Some((archive, stamp)) = due else { return Ok(false) };
        // An outage of the runtime is not the archive's failure, and must not count towards its backoff.
        let is_away = || !NodeRuntime::of(host).answers();
        if is_away() {
            return Ok(false);
        }
        let done = import(host, &Path::new(IMAGE_FOLDER).join(&archive));
        if done.is_err() && is_away() {
            return Ok(false);
        }
        match &done {
            Ok(images) => tracing::info!(archive, images = images.join(" "), "imported an image archive"),
            Err(error) => {
                tracing::warn!(archive, error = error.with_cause(), "cannot import an image archive")
            }
        }
        imports.entry(archive).or_default().note(stamp, &done, Timestamp::now());
        Ok(true)
    })
}

/// Whether every archive has been imported, so that only a change of the folder brings new work.
pub fn is_imported() -> Result<bool> {
    let imports = read();
    let files = watched_dir::list(Path::new(IMAGE_FOLDER), &EXTENSIONS)?;
    Ok(files.iter().all(|(name, stamp)| {
        imports.get(name).is_some_and(|import| import.stamp == *stamp && import.failure.is_none())
    }))
}

/// Imports an archive now and copies it into the folder. Returns the names of its images.
pub fn add(host: &Host, archive: &Path) -> Result<Vec<String>> {
    change(host, |imports| {
        let images = import(host, archive)?;
        NodeRuntime::of(host).repair_files(&images)?;
        let name = name_in_folder(archive);
        let target = Path::new(IMAGE_FOLDER).join(&name);
        let kept = keep(archive, &target).map_err(Error::file("keep a copy of the archive as", target))?;
        imports.insert(name, Import { stamp: FileVersion::of(&kept), images: images.clone(), failure: None });
        Ok(images)
    })
}

fn name_in_folder(archive: &Path) -> String {
    let name = archive.file_name().unwrap_or_default().to_string_lossy();
    let name = name.trim_start_matches('.');
    if watched_dir::is_wanted(name, &EXTENSIONS) { name.into() } else { format!("{name}.tar") }
}

fn keep(archive: &Path, target: &Path) -> std::io::Result<fs::Metadata> {
    fs::create_dir_all(IMAGE_FOLDER)?;
    let partial = Path::new(IMAGE_FOLDER).join(".partial");
    serve::file::replace(target, &partial, 0o600, serve::file::Durability::Synced, |to| {
        let mut from = File::open(archive)?;
        to.set_permissions(from.metadata()?.permissions())?;
        std::io::copy(&mut from, to).map(drop)
    })?;
    fs::metadata(target)
}

/// The archives of this host that could not be imported.
pub fn failures() -> Vec<Failure> {
    read().into_values().filter_map(|import| import.failure).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_import_is_retried_ever_more_rarely_and_keeps_its_images_pinned() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let (old, new) = (FileVersion::default(), FileVersion::of(&fs::metadata("/").unwrap()));
        let mut import = Import::default();
        import.note(old, &Ok(vec!["r.io/a:1".into()]), at(0));
        assert!(!import.is_due(old, at(9999)));
        let mut tries = Vec::new();
        for second in 0..100 {
            if import.is_due(new, at(second)) {
                import.note(new, &Err(Error::Refused("damaged".into())), at(second));
                tries.push(second);
            }
        }
        assert_eq!(tries, [0, 5, 10, 20, 40, 80]);
        assert_eq!(import.images, ["r.io/a:1"]);
        assert!(import.is_due(old, at(81)), "a replaced file does not wait");
    }

    #[test]
    fn a_copy_gets_a_name_that_the_agent_reads() {
        for (given, kept) in
            [("/a/web.tar.gz", "web.tar.gz"), ("web.img", "web.img.tar"), (".a.tar", "a.tar")]
        {
            assert_eq!(name_in_folder(Path::new(given)), kept);
        }
    }
}
