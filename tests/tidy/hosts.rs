//! Checks two boundaries in the hosts' crates: one module spells the paths of a host, and the crate of settings does no
//! I/O.

use crate::{assert_none, code_files, read, root};

const PATHS_MODULE: &str = "src/host/config/paths.rs";
/// The other files that may spell a path: the format of backups, which have a folder `pki/` too, and two modules of tests.
const EXCEPTIONS: [&str; 3] =
    ["src/host/backup/file.rs", "src/host/config/formats.rs", "src/host/machine/converge/model.rs"];
const FOLDERS: [&str; 4] = ["/etc/kubernetes", "/etc/trireme", "/var/lib/trireme", "pki/"];
const NAMES: [&str; 7] = [
    "pki",
    "admin.conf",
    "bootstrap-kubelet.conf",
    "controller-manager.conf",
    "kubelet.conf",
    "proxy.conf",
    "scheduler.conf",
];

/// The ways to files, programs, sockets, the environment and the clock.
const IO: [&str; 17] = [
    "fs::",
    "File::",
    "os::",
    "process::",
    "env::",
    "pki::write",
    "TcpStream",
    "UdpSocket",
    "ToSocketAddrs",
    "::now()",
    "::system()",
    "exists()",
    ".is_dir()",
    ".is_file()",
    ".is_symlink()",
    ".metadata()",
    ".canonicalize()",
];

#[test]
fn one_module_spells_the_paths_of_a_host() {
    let found =
        ["src/host/", "src/volumes/manager/"].into_iter().flat_map(|folder| search(folder, spells_path));
    let elsewhere = found.filter(|place| {
        !place.starts_with(PATHS_MODULE) && !EXCEPTIONS.iter().any(|file| place.starts_with(file))
    });
    assert_none(elsewhere, &format!("take the path from {PATHS_MODULE}"));
}

#[test]
fn the_crate_of_settings_does_no_io() {
    let found = search("src/host/config/", |line| IO.iter().any(|word| line.contains(word)));
    assert_none(found, "do this in src/host/machine, and pass the result in");
}

#[test]
fn paths_are_told_from_messages() {
    for line in
        [r#"a.join("pki")"#, r#"a.join("pki/ca.crt")"#, r#"f("a", "admin.conf")"#, r#""/etc/trireme/{a}""#]
    {
        assert!(spells_path(line), "{line}");
    }
    for line in [r#""/etc/trireme/config.yaml sets a""#, r#""delete admin.conf""#, r#"f("a", pki)"#] {
        assert!(!spells_path(line), "{line}");
    }
}

/// Whether the line has a string that is a path. A string with a space is a message.
fn spells_path(line: &str) -> bool {
    let mut strings = line.split('"').skip(1).filter(|text| !text.contains(' '));
    strings.any(|text| NAMES.contains(&text) || FOLDERS.iter().any(|folder| text.starts_with(folder)))
}

/// The matching lines of the product's code below a folder. Tests and comments do not count.
fn search(folder: &str, matches: impl Fn(&str) -> bool) -> Vec<String> {
    let is_product =
        |path: &String| path.starts_with(folder) && path.ends_with(".rs") && !path.contains("/tests");
    let files: Vec<String> = code_files().into_iter().filter(is_product).collect();
    assert!(!files.is_empty(), "{folder} has code");
    let mut found = Vec::new();
    for path in files {
        let text = read(&root().join(&path));
        for (line, number) in text.lines().take_while(|line| !line.ends_with("mod tests {")).zip(1..) {
            if !line.trim_start().starts_with("//") && matches(line) {
                found.push(format!("{path}:{number}: {}", line.trim()));
            }
        }
    }
    found
}
