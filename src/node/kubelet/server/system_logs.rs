//! `/logs/`: the files of `/var/log`, and queries for the journal.
//!
//! Pods may be able to write to `/var/log`, so nothing outside it is served, and everything is sent as plain text.

use std::{
    fs, io,
    os::fd::AsRawFd,
    path::{Path, PathBuf},
    time::Duration,
};

use axum::{
    body::Body,
    extract::{Path as Wildcard, Query, State},
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use futures::{StreamExt, stream};
use jiff::Timestamp;
use process::{Limit, Program};
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2};
use tokio_util::io::ReaderStream;

use super::app::{Pairs, Shared, text, value};

const FOLDER: &str = "/var/log";
/// The longest time for a query of the journal.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_SERVICES: usize = 4;

pub(super) async fn serve(
    State(app): Shared,
    path: Option<Wildcard<String>>,
    Query(pairs): Pairs,
) -> Response {
    let path = path.map(|Wildcard(path)| path).unwrap_or_default();
    match value(&pairs, "query") {
        None => file(path).await,
        Some(_) if !app.context.config.server.system_log_query => text(
            StatusCode::FORBIDDEN,
            "Log queries are disabled: set enableSystemLogQuery in the kubelet's configuration.\n",
        ),
        Some(query) if query.contains('/') && pairs.len() == 1 => file(query.into()).await,
        Some(_) => match journal_arguments(&pairs) {
            Ok(arguments) => journal(&arguments).unwrap_or_else(|error| {
                text(StatusCode::INTERNAL_SERVER_ERROR, serve::error::chain(&error) + "\n")
            }),
            Err(why) => text(StatusCode::BAD_REQUEST, why + "\n"),
        },
    }
}

fn plain(body: Body) -> Response {
    ([(header::CONTENT_TYPE, "text/plain; charset=utf-8"), (header::X_CONTENT_TYPE_OPTIONS, "nosniff")], body)
        .into_response()
}

async fn file(path: String) -> Response {
    let own = path.clone();
    let opened = tokio::task::spawn_blocking(move || open(Path::new(FOLDER), &own)).await;
    match opened.map_err(io::Error::other).flatten() {
        Ok(Entry::File(file)) => plain(Body::from_stream(ReaderStream::new(tokio::fs::File::from_std(file)))),
        Ok(Entry::Folder(names)) => plain(names.into()),
        Err(error) => text(StatusCode::NOT_FOUND, format!("cannot read {path:?} in {FOLDER}: {error}\n")),
    }
}

enum Entry {
    File(fs::File),
    /// The names in a folder, one on each line.
    Folder(String),
}

/// Opens a regular file or lists a folder. Links are followed while they stay in `root`.
fn open(root: &Path, path: &str) -> io::Result<Entry> {
    // The error is always the same, because it must not tell which paths exist elsewhere.
    let (root, real) = (root.canonicalize()?, root.join(path.trim_start_matches('/')).canonicalize().ok());
    let real = real.filter(|real| real.starts_with(root)).ok_or(io::ErrorKind::NotFound)?;
    // The path may have been replaced by a link since. It is opened for reading only once its type is known.
    let found = fs::File::from(openat2(
        CWD,
        &real,
        OFlags::PATH | OFlags::CLOEXEC,
        Mode::empty(),
        ResolveFlags::NO_SYMLINKS,
    )?);
    let same = PathBuf::from(format!("/proc/self/fd/{}", found.as_raw_fd()));
    if found.metadata()?.is_file() {
        return fs::File::open(same).map(Entry::File);
    }
    let line = |entry: fs::DirEntry| {
        let mark = if entry.file_type().is_ok_and(|kind| kind.is_dir()) { "/" } else { "" };
        format!("{}{mark}\n", entry.file_name().to_string_lossy().escape_debug())
    };
    let mut lines: Vec<String> = fs::read_dir(same)?.flatten().map(line).collect();
    lines.sort();
    Ok(Entry::Folder(lines.concat()))
}

/// The arguments of `journalctl` for the parameters of a query.
fn journal_arguments(pairs: &[(String, String)]) -> Result<Vec<String>, String> {
    if pairs.iter().filter(|(name, _)| name == "query").count() > MAX_SERVICES {
        return Err(format!("a query can name at most {MAX_SERVICES} services"));
    }
    let argument = |(name, text): &(String, String)| {
        let is_unit = (1..=256).contains(&text.len())
            && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:@".contains(c));
        let second = || text.parse::<Timestamp>().ok().map(|time| format!("@{}", time.as_second()));
        let (option, value, form) = match name.as_str() {
            "query" => (
                "unit",
                is_unit.then(|| text.clone()),
                "the name of a service, or one file without other parameters",
            ),
            "pattern" => ("grep", Some(text.clone()), ""),
            "sinceTime" => ("since", second(), "a time in RFC 3339"),
            "untilTime" => ("until", second(), "a time in RFC 3339"),
            "tailLines" => ("lines", text.parse::<u32>().ok().map(|lines| lines.to_string()), "a number"),
            "boot" => (
                "boot",
                text.parse::<i32>().ok().filter(|boot| *boot <= 0).map(|boot| boot.to_string()),
                "0 or negative",
            ),
            _ => return None,
        };
        Some(value.map(|value| format!("--{option}={value}")).ok_or_else(|| format!("{name} must be {form}")))
    };
    pairs.iter().filter_map(argument).collect()
}

/// Streams the output of `journalctl`, and then its errors.
fn journal(arguments: &[String]) -> process::Result<Response> {
    let query = Program::new("journalctl", Limit::Total(QUERY_TIMEOUT)).named("journalctl");
    let query = query.args(["--utc", "--no-pager", "--quiet", "--output=short-precise"]).args(arguments);
    let (output, running) = query.start_piped_async()?;
    let errors = async {
        Ok(running.ended().await.map_or_else(|error| format!("{error}\n"), |done| done.errors).into())
    };
    Ok(plain(Body::from_stream(ReaderStream::new(output).chain(stream::once(errors)))))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn only_files_inside_the_folder_are_served() {
        let outer = tempfile::tempdir().unwrap();
        let root = outer.path().join("log");
        fs::create_dir_all(root.join("pods")).unwrap();
        fs::write(root.join("pods/a.log"), "line")
            .and_then(|()| fs::write(outer.path().join("key"), "secret"))
            .unwrap();
        symlink(root.join("pods/a.log"), root.join("near"))
            .and_then(|()| symlink("..", root.join("far")))
            .unwrap();
        nix::unistd::mkfifo(&root.join("pipe"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        let read = |path: &str| match open(&root, path).ok()? {
            Entry::File(file) => io::read_to_string(file).ok(),
            Entry::Folder(names) => Some(names),
        };
        assert_eq!(read("").unwrap(), "far\nnear\npipe\npods/\n");
        assert_eq!(["/pods/a.log", "near"].map(|path| read(path).unwrap()), ["line"; 2]);
        assert_eq!(["../key", "far/key", "far", "pipe", "none"].map(read), [const { None }; 5]);
    }

    #[test]
    fn parameters_become_checked_options() {
        let check = |query: &str| {
            let pairs: Vec<_> = query
                .split('&')
                .filter_map(|pair| pair.split_once('='))
                .map(|(a, b)| (a.into(), b.into()))
                .collect();
            journal_arguments(&pairs).map_or_else(|why| why, |all| all.join(" "))
        };
        let all = "query=kubelet&pattern=--file=x&sinceTime=1970-01-01T01:01:00+01:00&tailLines=5&boot=-1&timeout=1s";
        assert_eq!(check(all), "--unit=kubelet --grep=--file=x --since=@60 --lines=5 --boot=-1");
        assert!(
            check("query=*").starts_with("query must be")
                && check("query=/a.log&tailLines=1").starts_with("query must be")
        );
        assert_eq!(check("query=a&untilTime=today"), "untilTime must be a time in RFC 3339");
        assert_eq!(check(&"query=a&".repeat(5)), "a query can name at most 4 services");
    }
}
