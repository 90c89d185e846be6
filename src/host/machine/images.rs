//! The built-in images, generated without a registry or container tool: the pause container and cluster DNS
//! for every cluster, and two versions of the demo's web server for the sandbox. The formats are OCI image
//! layout and image configuration 1.0, and POSIX ustar.
//!
//! Invariants:
//! - The same inputs produce the same bytes.
//! - An archive under its final name is complete.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use host_base::{
    Error, Result,
    os::{exec, packages},
};
use process::Limit;

mod archive;
mod tar;

use archive::Image;
use tar::Tar;

/// The image of every pod's sandbox.
pub const PAUSE: &str = "trireme.local/pause:1";
/// The demo's first version.
pub const WEB_1: &str = "demo.local/web:1";
/// The demo's second version.
pub const WEB_2: &str = "demo.local/web:2";
/// Cluster DNS.
pub const DNS: &str = "trireme.local/dns:1";

/// Exits immediately on SIGTERM or SIGINT, and reaps the pod's orphaned processes.
const PAUSE_SCRIPT: &str = "trap 'exit 0' TERM INT; sleep 2147483647 & wait";

/// Serves the version and hostname. Exits immediately on SIGTERM, dropping requests in flight.
const WEB_SCRIPT: &str = "mkdir -p /www && echo \"web:$VERSION $(hostname)\" > /www/index.html
httpd -f -p 8080 -h /www & trap 'kill $!; exit 0' TERM INT; wait";

/// Generates missing or outdated archives, and passes each to `done` as soon as it exists. `pause` comes
/// first, because no pod starts without it; the DNS image, which takes longest, comes last.
///
/// # Errors
/// If an archive cannot be generated, or `done` fails.
pub fn ensure<E: From<Error>>(
    folder: &Path,
    binary: &Path,
    demo: bool,
    mut done: impl FnMut(&Path) -> std::result::Result<(), E>,
) -> std::result::Result<(), E> {
    fs::create_dir_all(folder).map_err(Error::file("create", folder))?;
    let busybox = &exec::find("busybox").ok_or_else(|| {
        Error::Refused(format!("the pause image needs BusyBox: {}", packages::install(&["busybox-static"])))
    })?;
    done(&cached_archive(&folder.join("pause.tar"), busybox, || shell(busybox, PAUSE, PAUSE_SCRIPT, &[]))?)?;
    if demo {
        done(&cached_archive(&folder.join("web-1.tar"), busybox, || {
            shell(busybox, WEB_1, WEB_SCRIPT, &["VERSION=1"])
        })?)?;
        done(&cached_archive(&folder.join("web-2.tar"), busybox, || {
            shell(busybox, WEB_2, WEB_SCRIPT, &["VERSION=2"])
        })?)?;
    }
    done(&cached_archive(&folder.join("dns.tar"), binary, || dns(folder, binary))?)
}

/// The archive at `path`, regenerated if `input` or this program is newer.
fn cached_archive(path: &Path, input: &Path, make: impl FnOnce() -> Result<Image>) -> Result<PathBuf> {
    let changed = |p: &Path| fs::metadata(p).and_then(|m| m.modified());
    let input = changed(input).map_err(Error::file("read", input))?;
    let program = std::env::current_exe().and_then(|p| changed(&p)).unwrap_or(SystemTime::UNIX_EPOCH);
    // A power cut may have left the archive empty.
    let is_whole = fs::metadata(path).is_ok_and(|found| found.len() > 0);
    if is_whole && changed(path).is_ok_and(|made| made > input && made > program) {
        return Ok(path.to_path_buf());
    }
    let temporary = path.with_extension(format!("tmp{}", std::process::id()));
    let archive = make()?.archive();
    let fill = |file: &mut fs::File| std::io::Write::write_all(file, &archive);
    serve::file::replace(path, &temporary, 0o666, serve::file::Durability::Synced, fill)
        .map_err(Error::file("write", path))?;
    Ok(path.to_path_buf())
}

/// A BusyBox image that runs `script`.
fn shell(busybox: &Path, name: &str, script: &str, environment: &[&str]) -> Result<Image> {
    let program = fs::read(busybox).map_err(Error::file("read", busybox))?;
    let mut tar = base();
    tar.file("bin/busybox", 0o755, &program);
    add_libraries(&mut tar, busybox)?;
    let list = process::run(busybox, &["--list"], Limit::BRIEF)?;
    for applet in list.lines().filter(|a| *a != "busybox") {
        tar.link(&format!("bin/{applet}"), "busybox");
    }
    Ok(Image::new(name, tar, &["/bin/sh", "-c", script], environment))
}

/// The DNS image: the `trireme` binary with its shared libraries.
fn dns(folder: &Path, binary: &Path) -> Result<Image> {
    let mut tar = base();
    let stripped = folder.join(format!("dns.{}", std::process::id()));
    let words = [Path::new("-o"), &stripped, binary];
    let program = match process::run("strip", &words, Limit::BRIEF) {
        Ok(_) => fs::read(&stripped).map_err(Error::file("read", &stripped)),
        Err(_) => fs::read(binary).map_err(Error::file("read", binary)),
    };
    let _ = fs::remove_file(&stripped);
    tar.file("usr/bin/trireme", 0o755, &program?);
    add_libraries(&mut tar, binary)?;
    Ok(Image::new(DNS, tar, &["/usr/bin/trireme", "dns"], &[]))
}

fn add_libraries(tar: &mut Tar, program: &Path) -> Result<()> {
    for (library, place) in places(&process::output("ldd", &[program], Limit::BRIEF)?.text()) {
        let bytes = fs::read(library).map_err(Error::file("read", library))?;
        tar.file(place.trim_start_matches('/'), 0o755, &bytes);
    }
    Ok(())
}

/// The folders and files that all images share.
fn base() -> Tar {
    let mut tar = Tar::default();
    for (folder, mode) in [("bin", 0o755), ("etc", 0o755), ("tmp", 0o1777), ("www", 0o755)] {
        tar.folder(folder, mode);
    }
    tar.file("etc/passwd", 0o644, b"root:x:0:0:root:/:/bin/sh\nnobody:x:65534:65534:nobody:/:/bin/false\n");
    tar.file("etc/group", 0o644, b"root:x:0:\nnogroup:x:65534:\n");
    tar
}

/// The libraries and the loader that `ldd` has listed, each with its path in an image. That has no `ld.so.cache`, so the
/// libraries go where the C library is.
fn places(listed: &str) -> Vec<(&str, String)> {
    let path = |word: &&str| word.starts_with('/');
    let folder = listed.split_whitespace().filter(path).find_map(|word| word.strip_suffix("/libc.so.6"));
    let lines = listed.lines().map(|line| Vec::from_iter(line.split_whitespace()));
    let places = lines.filter_map(|words| match (&words[..], folder) {
        ([name, "=>", file, ..], Some(folder)) if path(file) && !path(name) => {
            Some((*file, format!("{folder}/{name}")))
        }
        _ => words.iter().copied().find(path).map(|file| (file, file.to_owned())),
    });
    places.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_library_of_another_compiler_goes_where_the_loader_looks() {
        let listed = "vdso.so.1 (0x1)\n a.so => /opt/a.so (0x2)\n libc.so.6 => /lib/x/libc.so.6 (0x3)\n /lib64/ld.so (0x4)\n";
        let expect = [
            ("/opt/a.so", "/lib/x/a.so"),
            ("/lib/x/libc.so.6", "/lib/x/libc.so.6"),
            ("/lib64/ld.so", "/lib64/ld.so"),
        ];
        assert_eq!(places(listed), expect.map(|(file, place)| (file, place.to_owned())));
    }

    /// Debian's default BusyBox is linked dynamically, as `echo` is.
    #[test]
    fn a_dynamic_busybox_gets_its_libraries() {
        let archive = shell(Path::new("/bin/echo"), PAUSE, PAUSE_SCRIPT, &[]).unwrap().archive();
        let library = b"/libc.so.6\0";
        assert!(archive.windows(library.len()).any(|name| name == library));
    }
}
