//! Variables from a file in a volume (`fileKeyRef`), with lines of the form `NAME='value'`.
//!
//! Invariants:
//! - Only a regular file inside the volume is read, whatever symlinks lead to it.
//! - No error contains any of the file's content.

use std::{
    fs::File,
    io::{self, ErrorKind, Read},
    os::fd::AsRawFd,
    path::Path,
};

use k8s_openapi::api::core::v1::FileKeySelector;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};

/// Maximum file size in bytes, so that a container cannot exhaust the kubelet's memory.
const MAX_FILE_BYTES: u64 = 1 << 20;
const BLANKS: [char; 2] = [' ', '\t'];

/// The selected value; `None` if an optional file or key is missing. An empty value counts as missing, as upstream.
pub(crate) fn value(volume: &Path, selector: &FileKeySelector) -> Result<Option<String>, String> {
    let (key, optional) = (&selector.key, selector.optional == Some(true));
    let file = format!("file \"{}\" of volume \"{}\"", selector.path, selector.volume_name);
    let text = match read(volume, Path::new(&selector.path)) {
        Ok(text) => text,
        Err(error) if optional && error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(format!("cannot read env {file}: {error}")),
    };
    match find(&text, key).map_err(|why| format!("cannot parse env {file}: {why}"))? {
        "" if optional => Ok(None),
        "" => Err(format!("key \"{key}\" is missing or empty in env {file}")),
        // The runtime's own error could quote the value.
        value if value.contains('\0') => Err(format!("key \"{key}\" has a NUL byte in env {file}")),
        value => Ok(Some(value.to_owned())),
    }
}

fn read(volume: &Path, path: &Path) -> io::Result<String> {
    // O_PATH, because opening a FIFO would block and opening a device may act on it.
    let how = OpenHow::new()
        .flags(OFlag::O_PATH | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_MAGICLINKS);
    let found = File::from(openat2(File::open(volume)?, path, how)?);
    let metadata = found.metadata()?;
    if !metadata.is_file() || metadata.len() > MAX_FILE_BYTES {
        return Err(io::Error::other(format!("it must be a regular file of at most {MAX_FILE_BYTES} bytes")));
    }
    let mut bytes = Vec::new();
    File::open(format!("/proc/self/fd/{}", found.as_raw_fd()))?
        .take(MAX_FILE_BYTES)
        .read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).replace("\r\n", "\n"))
}

/// The first value of a key, or empty if there is none. Later lines are not checked.
fn find<'a>(text: &'a str, key: &str) -> Result<&'a str, String> {
    let mut rest = text;
    while !rest.is_empty() {
        if let Some(next) = skip_comment(rest) {
            rest = next;
            continue;
        }
        let (name, value, next) = assignment(rest.trim_start_matches(BLANKS)).map_err(|why| {
            let number = text[..text.len() - rest.len()].lines().count() + 1;
            format!("line {number}: {why}")
        })?;
        if name == key {
            return Ok(value);
        }
        rest = next;
    }
    Ok("")
}

fn split_line(text: &str) -> (&str, &str) {
    text.split_once('\n').unwrap_or((text, ""))
}

/// The text after the first line, if that is blank or a comment.
fn skip_comment(text: &str) -> Option<&str> {
    let (line, next) = split_line(text.trim_start_matches(BLANKS));
    (line.is_empty() || line.starts_with('#')).then_some(next)
}

/// Parses the assignment at the start of the text into name, value and remaining text.
fn assignment(text: &str) -> Result<(&str, &str, &str), &'static str> {
    const SYNTAX_ERROR: &str = "expected NAME='value', with single quotes";
    let (name, after) = text.split_once('=').ok_or(SYNTAX_ERROR)?;
    if name.is_empty() || name.contains('\n') || name.ends_with(BLANKS) {
        return Err(SYNTAX_ERROR);
    }
    // A blank ends the assignment, as in a shell.
    if after.starts_with(BLANKS) {
        return Ok((name, "", split_line(after).1));
    }
    let quoted = after.strip_prefix('\'').ok_or(SYNTAX_ERROR)?;
    let (value, after) = quoted.split_once('\'').ok_or("the quote is not closed")?;
    Ok((name, value, skip_comment(after).ok_or("only a comment may follow the value")?))
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::symlink};

    use super::*;

    #[test]
    fn syntax() {
        let form = Err("line 1: expected NAME='value', with single quotes");
        for (text, expect) in [
            ("A='1'", Ok("1")),
            ("# A='0'\n \n\tA='$B \\n #=ü' # why\n", Ok("$B \\n #=ü")),
            ("B='x\nA=y'\nA='1\n2'", Ok("1\n2")),
            ("A='1'\nA='2'\nbroken", Ok("1")),
            ("A= '1'", Ok("")),
            ("AB='1'\n", Ok("")),
            ("A=1", form),
            ("A=\"1\"", form),
            ("A ='1'", form),
            ("='1'", form),
            ("B\nA='1'", form),
            ("B='x\ny'\n\nA='1", Err("line 4: the quote is not closed")),
            ("A='1'2", Err("line 1: only a comment may follow the value")),
        ] {
            assert_eq!(find(text, "A"), expect.map_err(str::to_owned), "{text}");
        }
    }

    #[test]
    fn only_regular_files_inside_the_volume_are_read() {
        let directory = tempfile::tempdir().unwrap();
        let (volume, outside) = (directory.path().join("volume"), directory.path().join("outside"));
        fs::create_dir(&volume).unwrap();
        fs::write(&outside, "A='2'").unwrap();
        fs::write(volume.join("env"), "A='1'\r\nNUL='\0'\n").unwrap();
        File::create(volume.join("large")).unwrap().set_len(MAX_FILE_BYTES + 1).unwrap();
        nix::unistd::mkfifo(volume.join("fifo").as_path(), nix::sys::stat::Mode::S_IRWXU).unwrap();
        symlink("env", volume.join("inside")).unwrap();
        symlink("../outside", volume.join("relative")).unwrap();
        symlink(&outside, volume.join("absolute")).unwrap();
        for (path, key, optional, expect) in [
            ("env", "A", false, "Ok(Some(\"1\"))"),
            ("inside", "A", false, "Ok(Some(\"1\"))"),
            ("env", "B", true, "Ok(None)"),
            ("env", "B", false, "is missing or empty"),
            ("env", "NUL", true, "has a NUL byte"),
            ("missing", "A", true, "Ok(None)"),
            ("missing", "A", false, "cannot read"),
            ("relative", "A", false, "cannot read"),
            ("absolute", "A", false, "cannot read"),
            ("../outside", "A", false, "cannot read"),
            ("fifo", "A", true, "must be a regular file"),
            ("large", "A", true, "at most 1048576 bytes"),
        ] {
            let selector = FileKeySelector {
                key: key.into(),
                optional: Some(optional),
                path: path.into(),
                volume_name: "v".into(),
            };
            let got = format!("{:?}", value(&volume, &selector));
            assert!(got.contains(expect), "{path} {key}: {got}");
        }
    }

    #[test]
    fn fuzz_env_files() {
        support::fuzz::text(["# A='0'\n \nB='x\nA=y'\n\tA='hunter2' # why\n", "B= '1'\nA=hunter2"], |text| {
            match find(text, "A") {
                Ok(value) => assert!(value.is_empty() || text.contains(&format!("A='{value}'"))),
                Err(why) => assert!(why.starts_with("line ") && !why.contains("hunter2"), "{why}"),
            }
        });
    }
}
