//! Container log files: rotation, and the symlinks in `/var/log/containers` for log collectors.
//!
//! Invariants:
//! - If the runtime cannot reopen a log, the file keeps its name, so no output goes to a rotated file.
//! - A log is never truncated, because a line that is written at that moment would be lost.
//! - All rotated files but the newest are compressed; each is removed only once its compressed form is complete.

use std::{
    fs::{self, File},
    io::{self, Error, ErrorKind, Result},
    os::unix::fs::{OpenOptionsExt, symlink},
    path::{Path, PathBuf},
};

use flate2::{Compression, write::GzEncoder};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use serve::file::Durability;

use super::collapse;
use crate::{
    config::Config,
    podspec::{name, namespace, uid},
    runtime::docker,
};

/// The directory of a pod's logs.
#[must_use]
pub(crate) fn log_dir(config: &Config, pod: &Pod) -> PathBuf {
    config.logs.join(format!("{}_{}_{}", namespace(pod), name(pod), uid(pod)))
}

/// Opens a log. Only Docker's link is followed, because a pod that mounts `/var/log` could link to any file of the node.
pub(super) fn open(path: &Path) -> Result<File> {
    let log = docker::log_path(path);
    let flags = nix::libc::O_NOFOLLOW | nix::libc::O_NONBLOCK;
    File::options().read(true).custom_flags(flags).open(log.as_deref().unwrap_or(path))
}

/// Rotates a log that has reached `size`, keeping `files` files including the new one. A missing log is reopened.
/// Docker cannot reopen a log, so unless it rotates the log itself, the file stays and its lines are moved.
///
/// # Errors
/// When a file cannot be renamed, or the runtime does not reopen the log. The rename is then undone. Also when
/// the file system of a log of Docker cannot remove a file's beginning.
pub async fn rotate<E: std::fmt::Display>(
    path: &Path,
    size: u64,
    files: usize,
    reopen: impl Future<Output = std::result::Result<(), E>>,
) -> Result<()> {
    if let Some(log) = docker::log_path(path) {
        let path = path.to_owned();
        return blocking(move || rotate_for_docker(&path, &log, size, files)).await;
    }
    let reopen = async { reopen.await.map_err(|error| Error::other(error.to_string())) };
    match fs::metadata(path) {
        Ok(metadata) if metadata.len() < size => return Ok(()),
        Ok(_) => {}
        Err(error) if error.kind() == ErrorKind::NotFound => return reopen.await,
        Err(error) => return Err(error),
    }
    let rotated_path = next_rotated(path);
    fs::rename(path, &rotated_path)?;
    if let Err(error) = reopen.await {
        if !path.exists() {
            fs::rename(&rotated_path, path)?;
        }
        return Err(error);
    }
    let path = path.to_owned();
    blocking(move || prune_rotated(&path, files.saturating_sub(1))).await
}

pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(Error::other)?
}

/// Whether the container has the log option `max-size`. Docker keeps a container's options beside its log.
fn is_rotated_by_docker(log: &Path) -> bool {
    let options = fs::read(log.with_file_name("hostconfig.json")).unwrap_or_default();
    let options: serde_json::Value = serde_json::from_slice(&options).unwrap_or_default();
    options["LogConfig"]["Config"]["max-size"].is_string()
}

/// `path` is the link to Docker's `log`.
fn rotate_for_docker(path: &Path, log: &Path, size: u64, files: usize) -> Result<()> {
    if !fs::metadata(log).is_ok_and(|metadata| metadata.len() >= size) || is_rotated_by_docker(log) {
        return Ok(());
    }
    collapse::move_lines(log, &next_rotated(path))?;
    prune_rotated(path, files.saturating_sub(1))
}

fn next_rotated(path: &Path) -> PathBuf {
    with_suffix(path, &Timestamp::now().strftime(".%Y%m%d-%H%M%S").to_string())
}

fn with_suffix(path: &Path, end: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(end);
    name.into()
}

/// Keeps the newest `keep` rotated files and compresses all but the newest, which followers may still be reading.
pub(super) fn prune_rotated(path: &Path, keep: usize) -> Result<()> {
    // An interrupted compression leaves a temporary file, or the original next to its compressed form.
    let is_left = |file: &PathBuf| {
        file.extension().is_some_and(|end| end == "tmp") || with_suffix(file, ".gz").exists()
    };
    let (left, mut old): (Vec<_>, Vec<_>) = rotated(path).into_iter().partition(is_left);
    old.sort();
    let kept = old.split_off(old.len().saturating_sub(keep));
    left.iter().chain(&old).try_for_each(fs::remove_file)?;
    let earlier = kept.split_last().map_or(&[][..], |(_, earlier)| earlier);
    let mut plain = earlier.iter().filter(|file| file.extension().is_none_or(|end| end != "gz"));
    plain.try_for_each(|file| compress(file))
}

fn compress(file: &Path) -> Result<()> {
    let mut from = open(file)?;
    serve::file::replace(
        &with_suffix(file, ".gz"),
        &with_suffix(file, ".tmp"),
        0o666,
        Durability::Synced,
        |to| {
            to.set_permissions(from.metadata()?.permissions())?;
            let mut encoder = GzEncoder::new(to, Compression::default());
            io::copy(&mut from, &mut encoder)?;
            encoder.finish().map(drop)
        },
    )?;
    fs::remove_file(file)
}

fn rotated(path: &Path) -> Vec<PathBuf> {
    let (Some(directory), Some(name)) = (path.parent(), path.file_name().and_then(|name| name.to_str()))
    else {
        return Vec::new();
    };
    let prefix = format!("{name}.");
    let entries = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let is_ours = |file: &PathBuf| {
        file.file_name().and_then(|name| name.to_str()).is_some_and(|name| name.starts_with(&prefix))
    };
    entries.filter(is_ours).collect()
}

/// The symlink directory next to the pod logs, by default `/var/log/containers`.
fn links(config: &Config) -> PathBuf {
    config.logs.with_file_name("containers")
}

/// The paths of a container instance's log and of its symlink.
fn paths(config: &Config, pod: &Pod, container: &str, restarts: u32, id: &str) -> (PathBuf, PathBuf) {
    let log = log_dir(config, pod).join(container).join(format!("{restarts}.log"));
    (log, links(config).join(format!("{}_{}_{container}-{id}.log", name(pod), namespace(pod))))
}

/// Removes the log of a container instance, with its rotated files and its symlink.
pub(crate) fn remove(config: &Config, pod: &Pod, container: &str, restarts: u32, id: &str) {
    let (log, link) = paths(config, pod, container, restarts, id);
    for file in rotated(&log).into_iter().chain([log, link]) {
        let _ = fs::remove_file(file);
    }
}

/// Removes the logs of a pod of which only the UID is known.
pub(crate) async fn remove_pod(config: &Config, uid: &str) {
    let end = format!("_{uid}");
    for entry in fs::read_dir(&config.logs).into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().ends_with(&end) {
            remove_directory(entry.path()).await;
        }
    }
}

/// Removes a pod's log directory.
pub(crate) async fn remove_directory(path: PathBuf) {
    if let Ok(Err(error)) = tokio::task::spawn_blocking(move || crate::volume::remove(&path)).await {
        tracing::warn!(error = error.chain(), "cannot remove the logs of a pod");
    }
}

/// Creates the symlink to a container instance's log.
pub(crate) fn link(config: &Config, pod: &Pod, container: &str, restarts: u32, id: &str) {
    let (log, link) = paths(config, pod, container, restarts, id);
    let made = fs::create_dir_all(links(config)).and_then(|()| symlink(log, &link));
    if let Err(error) = made.or_else(|error| match error.kind() {
        ErrorKind::AlreadyExists => Ok(()),
        _ => Err(error),
    }) {
        tracing::warn!(link = %link.display(), %error, "cannot link the log");
    }
}

/// Removes dangling symlinks to pod logs.
pub(crate) fn remove_dangling_links(config: &Config) {
    for entry in fs::read_dir(links(config)).into_iter().flatten().flatten() {
        let link = entry.path();
        let ours = fs::read_link(&link).is_ok_and(|log| log.starts_with(&config.logs));
        if ours && !link.exists() {
            let _ = fs::remove_file(link);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_log_keeps_its_name_until_there_is_a_new_one() {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("0.log");
        let works = async || fs::write(&log, "new");
        let fails = async || Err("not implemented");
        fs::write(&log, "old").unwrap();
        rotate(&log, 4, 2, works()).await.unwrap();
        assert_eq!(fs::read_to_string(&log).unwrap(), "old", "it is small");
        assert!(rotate(&log, 3, 2, fails()).await.is_err());
        assert_eq!(fs::read_to_string(&log).unwrap(), "old");
        assert!(rotated(&log).is_empty());
        rotate(&log, 3, 2, works()).await.unwrap();
        assert_eq!(fs::read_to_string(&log).unwrap(), "new");
        let old = rotated(&log);
        assert_eq!((old.len(), fs::read_to_string(&old[0]).unwrap().as_str()), (1, "old"));
        fs::rename(&old[0], directory.path().join("0.log.20200101-000000")).unwrap();
        rotate(&log, 3, 2, works()).await.unwrap();
        assert_eq!(rotated(&log).len(), 1);
        fs::remove_file(&log).unwrap();
        rotate(&log, 3, 2, works()).await.unwrap();
        assert_eq!(fs::read_to_string(&log).unwrap(), "new", "a missing log is reopened");
    }

    #[tokio::test]
    async fn dockers_log_is_rotated_unless_docker_does_that() {
        let old = "old\n".repeat(9000);
        for (options, size, is_rotated) in
            [(r#"{"max-size":"10m"}"#, 3, false), ("{}", 1 << 20, false), ("{}", 3, true)]
        {
            let directory = tempfile::tempdir().unwrap();
            let (link, log) = (directory.path().join("0.log"), directory.path().join("id-json.log"));
            fs::write(&log, &old).unwrap();
            symlink(&log, &link).unwrap();
            let text = format!(r#"{{"LogConfig":{{"Type":"json-file","Config":{options}}}}}"#);
            fs::write(directory.path().join("hostconfig.json"), text).unwrap();
            rotate(&link, size, 2, async { Err("Docker cannot reopen logs") }).await.unwrap();
            let whole = rotated(&link).pop().unwrap_or_else(|| link.clone());
            assert!(fs::read_to_string(whole).unwrap() == old, "{options}");
            assert_eq!(fs::read_to_string(&link).unwrap().trim().is_empty(), is_rotated, "{options}");
        }
    }

    #[test]
    fn old_logs_are_compressed_but_for_the_newest() {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("0.log");
        let names = || {
            let files = fs::read_dir(directory.path()).unwrap().flatten();
            let mut names: Vec<_> =
                files.map(|file| file.file_name().to_string_lossy().replace("0.log.", "")).collect();
            names.sort();
            names.join(" ")
        };
        for name in ["1.gz", "2", "2.gz", "3", "3.tmp", "4", "5"] {
            fs::write(with_suffix(&log, &format!(".{name}")), name.repeat(1000)).unwrap();
        }
        prune_rotated(&log, 4).unwrap();
        assert_eq!(names(), "2.gz 3.gz 4.gz 5");
        let mut text = String::new();
        let third = File::open(with_suffix(&log, ".3.gz")).unwrap();
        io::Read::read_to_string(&mut flate2::read::GzDecoder::new(third), &mut text).unwrap();
        assert_eq!(text, "3".repeat(1000));
        prune_rotated(&log, 1).unwrap();
        assert_eq!(names(), "5");
    }

    #[derive(clap::Parser)]
    struct Command {
        #[command(flatten)]
        flags: crate::Flags,
    }

    #[test]
    fn a_link_lasts_as_long_as_its_log() {
        let directory = tempfile::tempdir().unwrap();
        let arguments = ["kubelet", "--kubeconfig=/nonexistent", "--hostname-override=n"];
        let mut config = Config::new(<Command as clap::Parser>::parse_from(arguments).flags).unwrap();
        config.logs = directory.path().join("pods");
        let pod = serde_json::json!({"metadata": {"name": "web", "namespace": "shop", "uid": "u"}});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let (logs, links) = (config.logs.join("shop_web_u/c"), directory.path().join("containers"));
        fs::create_dir_all(&logs).unwrap();
        for (restarts, id) in [(0, "a"), (1, "b"), (1, "b")] {
            fs::write(logs.join(format!("{restarts}.log")), id).unwrap();
            link(&config, &pod, "c", restarts, id);
            assert_eq!(fs::read_to_string(links.join(format!("web_shop_c-{id}.log"))).unwrap(), id);
        }
        symlink(directory.path().join("missing"), links.join("foreign.log")).unwrap();
        let swept = || {
            remove_dangling_links(&config);
            ["web_shop_c-a.log", "web_shop_c-b.log", "foreign.log"].map(|name| links.join(name).is_symlink())
        };
        assert_eq!(swept(), [true, true, true]);
        fs::remove_file(logs.join("0.log")).unwrap();
        assert_eq!(swept(), [false, true, true]);
        fs::remove_dir_all(&logs).unwrap();
        assert_eq!(swept(), [false, false, true], "another program's link stays");
    }
}
