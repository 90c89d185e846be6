//! The directory of static pod manifests, and the pods that it describes.
//!
//! Invariants:
//! - A pod's UID is a hash of its node, its file and the text in which the pod first appeared there. A running pod may also
//!   have the hash of the present text, so neither an upgrade nor a change of form restarts a pod.
//! - A change counts once two scans have seen it, and an invalid manifest leaves its last valid version in force.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, Read},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use k8s_openapi::api::core::v1::Pod;
use platform::files::FileWatch;
use sha2::{Digest, Sha256};

use super::manifest::{self, Manifest};
use crate::{
    config::POD_DIRECTORIES,
    manager::Manager,
    os::atomic_file,
    podspec::{name, namespace, uid},
};

/// The interval at which a folder without manifests is read without an event.
const RESYNC_INTERVAL: Duration = Duration::from_secs(20);
/// The interval while there are static pods, which may wait for a mirror pod, for admission or for a predecessor.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Delay of the scan that confirms a change.
const SETTLE_INTERVAL: Duration = Duration::from_millis(200);
/// Delay before the pod of an empty manifest stops. A program may truncate a file long before it writes.
const EMPTY_TIMEOUT: Duration = Duration::from_secs(15);
const MAX_MANIFEST_BYTES: u64 = 10 << 20;
/// The file in the root directory with the text of each pod's UID, by manifest.
const RECORD_FILE: &str = "static-pods.json";

/// The text of each file, or why it cannot be read.
type Scan = BTreeMap<String, Result<String, String>>;

/// The version of a manifest that is in force.
struct Version {
    text: String,
    manifest: Manifest,
    pod: Arc<Pod>,
}

#[derive(Default)]
struct File {
    /// The content that was examined last.
    content: Option<Result<String, String>>,
    version: Option<Version>,
    empty_since: Option<Instant>,
    /// Whether its pod is the one that runs, among the files that have a pod of this name.
    is_chosen: bool,
}

/// The manifests in a directory, or a single manifest.
pub(crate) struct Manifests {
    path: Option<PathBuf>,
    node: String,
    /// The kubelet's root directory.
    root: PathBuf,
    files: BTreeMap<String, File>,
    last_scan: Option<Scan>,
    /// Whether the last scan differed from the one before.
    is_settling: bool,
}

impl Manifests {
    /// Without a path there are no static pods.
    pub(crate) fn new(path: Option<PathBuf>, node: String, root: PathBuf) -> Self {
        let record = fs::read(root.join(RECORD_FILE)).unwrap_or_default();
        let record: BTreeMap<String, String> = serde_json::from_slice(&record).unwrap_or_default();
        let restore = |(file, text): (String, String)| {
            let version = Some(Version::new(&node, &file, &text, Manifest::parse(&text, &node).ok()??));
            Some((file, File { version, ..File::default() }))
        };
        let files = record.into_iter().filter_map(restore).collect();
        Self { path, node, root, files, last_scan: None, is_settling: false }
    }

    /// The pods that the manifests describe now.
    pub(crate) fn pods(&mut self, now: Instant) -> Vec<Arc<Pod>> {
        match self.path.as_deref().map_or(Ok(Scan::new()), scan) {
            Ok(scan) => self.apply(scan, now),
            Err(error) => {
                tracing::warn!(path = ?self.path, %error, "cannot read static pods, keeping the current ones")
            }
        }
        let chosen = self.files.values().filter(|file| file.is_chosen);
        chosen.filter_map(|file| Some(file.version.as_ref()?.pod.clone())).collect()
    }

    fn apply(&mut self, scan: Scan, now: Instant) {
        let (last, before) = (self.last_scan.take(), self.uids());
        let is_settled = |path: &String| last.as_ref().is_none_or(|last| last.get(path) == scan.get(path));
        self.files.retain(|path, _| scan.contains_key(path) || !is_settled(path));
        for (path, content) in scan.iter().filter(|(path, _)| is_settled(path)) {
            let mut file = self.files.remove(path).unwrap_or_default();
            if file.content.as_ref() != Some(content) {
                file.content = Some(content.clone());
                if let Err(why) = self.examine(path, content, &mut file, now) {
                    tracing::error!(path, why, "invalid static pod manifest");
                }
            }
            if file.empty_since.is_some_and(|since| now >= since + EMPTY_TIMEOUT) {
                (file.version, file.is_chosen) = (None, false);
            }
            self.files.insert(path.clone(), file);
        }
        self.is_settling = last.as_ref().is_some_and(|last| *last != scan);
        self.last_scan = Some(scan);
        if last.is_none() || self.uids() != before {
            self.choose();
            self.record();
        }
    }

    fn uids(&self) -> Vec<String> {
        self.files.values().filter_map(|file| Some(uid(&file.version.as_ref()?.pod).to_owned())).collect()
    }

    /// Puts the new content of a file in force, if it is another pod.
    fn examine(
        &self,
        path: &str,
        content: &Result<String, String>,
        file: &mut File,
        now: Instant,
    ) -> Result<(), String> {
        file.empty_since = None;
        let text = content.as_ref().map_err(Clone::clone)?;
        let Some(manifest) = Manifest::parse(text, &self.node)? else {
            file.empty_since = Some(now);
            return Ok(());
        };
        if !manifest.unknown_fields.is_empty() {
            tracing::warn!(path, fields = ?manifest.unknown_fields, "ignoring unknown fields of a static pod");
        }
        let new = Version::new(&self.node, path, text, manifest);
        let is_kept = |old: &Version| {
            old.manifest.is_same_pod(&new.manifest)
                && (has_run(&self.root, &old.pod) || !has_run(&self.root, &new.pod))
        };
        if file.version.as_ref().is_some_and(is_kept) {
            return Ok(());
        }
        match &new.manifest.violation {
            // The pod runs already.
            Some(why) if has_run(&self.root, &new.pod) => {
                tracing::warn!(path, why, "correct this static pod with its next change")
            }
            Some(why) => return Err(why.clone()),
            None => {}
        }
        file.version = Some(new);
        Ok(())
    }

    /// Chooses one file for each name: not a backup such as `a.yaml.bak`, then the one in use, then the first.
    fn choose(&mut self) {
        let mut best: BTreeMap<(&str, &str), (_, &String)> = BTreeMap::new();
        for (path, file) in &self.files {
            let Some(version) = &file.version else { continue };
            let is_backup = ![".yaml", ".yml", ".json"].iter().any(|end| path.ends_with(end));
            let own = ((is_backup, !file.is_chosen, !has_run(&self.root, &version.pod)), path);
            let known = best.entry((namespace(&version.pod), name(&version.pod))).or_insert(own);
            if *known != own {
                let (used, ignored) = (own.min(*known).1, own.max(*known).1);
                tracing::warn!(used, ignored, "two manifests have a static pod of the same name");
                *known = own.min(*known);
            }
        }
        let chosen: Vec<String> = best.into_values().map(|(_, path)| path.clone()).collect();
        self.files.iter_mut().for_each(|(path, file)| file.is_chosen = chosen.contains(path));
    }

    fn record(&self) {
        let texts = self.files.iter().filter_map(|(path, file)| Some((path, &file.version.as_ref()?.text)));
        let bytes = serde_json::json!(texts.collect::<BTreeMap<_, _>>()).to_string().into_bytes();
        let path = self.root.join(RECORD_FILE);
        if fs::read(&path).unwrap_or(b"{}".into()) != bytes
            && let Err(error) =
                fs::create_dir_all(&self.root).and_then(|()| atomic_file::write_private(&path, &bytes))
        {
            tracing::warn!(path = %path.display(), %error, "cannot record the static pods: a restart may restart them");
        }
    }
}

impl Version {
    fn new(node: &str, path: &str, text: &str, manifest: Manifest) -> Self {
        let uid = hex::encode(&Sha256::digest([node, path, text].join("\0"))[..16]);
        Self { text: text.to_owned(), pod: Arc::new(manifest.pod(&uid)), manifest }
    }
}

/// Whether a kubelet with this root directory has admitted the pod, possibly before its restart.
pub(super) fn has_run(root: &Path, pod: &Pod) -> bool {
    root.join(POD_DIRECTORIES).join(uid(pod)).exists()
}

/// Reads all manifests. Hidden files are skipped, because editors use them for temporary copies.
fn scan(path: &Path) -> io::Result<Scan> {
    let files = match fs::read_dir(path) {
        Ok(entries) => {
            entries.map(|entry| entry.map(|entry| entry.path())).collect::<io::Result<Vec<_>>>()?
        }
        Err(error) if error.kind() == io::ErrorKind::NotADirectory => vec![path.to_owned()],
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        Err(error) => return Err(error),
    };
    let is_hidden =
        |path: &PathBuf| path.file_name().is_none_or(|name| name.to_string_lossy().starts_with('.'));
    let files = files.into_iter().filter(|path| !is_hidden(path) && path.is_file());
    Ok(files
        .map(|path| (path.to_string_lossy().into_owned(), read(&path).map_err(|error| error.to_string())))
        .collect())
}

fn read(path: &Path) -> io::Result<String> {
    let (mut file, mut bytes) = (fs::File::open(path)?, Vec::new());
    if file.metadata()?.len() > MAX_MANIFEST_BYTES {
        return Err(io::Error::other("the file is larger than 10 MiB"));
    }
    file.read_to_end(&mut bytes)?;
    Ok(manifest::decode(&bytes))
}

/// Passes the current manifests to the manager until dropped.
pub(crate) async fn run(mut manifests: Manifests, manager: Arc<Manager>) {
    let mut watch = FileWatch::default();
    let mut pause = SETTLE_INTERVAL;
    loop {
        tokio::select! {
            () = watch.changed(pause) => {}
            () = manager.mirror_changed.notified(), if pause == RESYNC_INTERVAL => {}
        }
        manifests.path.iter().for_each(|path| watch.add(path));
        sync(&mut manifests, &manager).await;
        pause = if manifests.is_settling {
            SETTLE_INTERVAL
        } else if manifests.files.is_empty() && !manager.has_static_pods() {
            RESYNC_INTERVAL
        } else {
            POLL_INTERVAL
        };
    }
}

/// Reads the manifests once. After a panic, the static pods stay as they are.
pub(crate) async fn sync(manifests: &mut Manifests, manager: &Arc<Manager>) {
    platform::tasks::contained(async { manager.sync_static_pods(&manifests.pods(Instant::now())).await })
        .await;
}

#[cfg(test)]
mod tests;
