//! When `deploy/up` cannot succeed, it says what is wrong and what to do, and changes nothing.
//!
//! The tests run in a copy of `deploy/`, so that they can compare the folder's files before and after.

use sandbox::{Sandbox, Spec, Steps};
use std::collections::BTreeSet;
use std::net::TcpListener;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The repository's `deploy/` in a folder of its own.
struct DeployCopy(tempfile::TempDir);

impl DeployCopy {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        std::fs::set_permissions(folder.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
        let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let mut copy = Command::new("cp");
        copy.args(["-r", "deploy", "Cargo.toml"]).arg(folder.path()).current_dir(repository);
        assert!(copy.status().unwrap().success());
        Self(folder)
    }

    /// `deploy/up` with these options. `before` is a wrapper command that changes the user or the environment.
    fn up(&self, before: &[&str], options: &[&str]) -> Command {
        let line = [before, &["./deploy/up"], options].concat();
        let mut command = Command::new(line[0]);
        command.args(&line[1..]).current_dir(self.0.path()).env("TRIREME_BIN", "/bin/true");
        command
    }

    fn files(&self) -> BTreeSet<PathBuf> {
        fn walk(folder: &Path, found: &mut BTreeSet<PathBuf>) {
            for entry in std::fs::read_dir(folder).unwrap().flatten() {
                found.insert(entry.path());
                if entry.file_type().unwrap().is_dir() {
                    walk(&entry.path(), found);
                }
            }
        }
        let mut found = BTreeSet::new();
        walk(self.0.path(), &mut found);
        found
    }

    /// Asserts that the command fails with `expect` as its last lines, and creates or removes no file.
    fn assert_refused(&self, mut command: Command, expect: &str) {
        let before = self.files();
        let output = command.output().unwrap();
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success(), "{command:?} succeeded");
        assert!(text.trim_end().ends_with(expect), "{command:?}: {text}");
        assert!(output.stdout.is_empty(), "{command:?} began: {}", String::from_utf8_lossy(&output.stdout));
        assert_eq!(self.files(), before, "{command:?} left something");
    }
}

#[test]
fn wrong_options() {
    let copy = DeployCopy::new();
    let check = |options: &[&str], expect: &str| copy.assert_refused(copy.up(&[], options), expect);
    check(&["--bogus"], "error: unknown option --bogus: see above");
    check(&["--masters"], "error: --masters needs a value: see above");
    check(&["--masters", "three"], "error: --masters three: give a number from 1 to 9");
    check(&["--masters=0"], "error: --masters 0: give a number from 1 to 9");
    check(&["--workers=-1"], "error: --workers -1: give a number from 0 to 99");
    check(&["--port", "99999"], "error: --port 99999: give a number from 1 to 65535");
    check(&["--port=080000"], "error: --port 080000: give a number from 1 to 65535");
    let name = "use 1 to 20 characters of a-z, 0-9 and -, a letter first";
    for wrong in ["UPPER", "../up", "", "a b", "9a"] {
        check(&["--name", wrong], &format!("error: --name {wrong}: {name}"));
    }
}

const NOBODY: [&str; 4] = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"];

#[test]
#[ignore = "needs root"]
fn without_root_or_namespaces_the_nodes_are_simulated() {
    let copy = DeployCopy::new();
    let unprivileged_root = ["setpriv", "--bounding-set=-sys_admin"];
    for (before, reason) in [
        (&NOBODY[..], "real containers need root: run this with sudo"),
        (
            &unprivileged_root,
            "real containers need namespaces, which root may not create here: in a container, use --privileged",
        ),
    ] {
        let mut command = copy.up(before, &["--masters=5", "--port=7443"]);
        let output = command.env("TRIREME_BIN", "/bin/echo").output().unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout), "dev --masters 5 --nodes 2 --port 7443\n");
        let note = format!("note: {reason}. Starting trireme dev, whose nodes are simulated\n");
        assert_eq!(String::from_utf8_lossy(&output.stderr), note);
        let expect = format!("error: these options need a sandbox: {reason}");
        copy.assert_refused(copy.up(before, &["--dual-stack"]), &expect);
    }
}

/// Fills `folder` with symlinks to all of the machine's programs except these, for use as `PATH`.
fn path_without(programs: &[&str], folder: &Path) -> String {
    for entry in ["/bin", "/sbin", "/usr/bin", "/usr/sbin"].into_iter().flat_map(std::fs::read_dir) {
        for file in entry.flatten().filter(|file| programs.iter().all(|name| file.file_name() != *name)) {
            let _ = symlink(file.path(), folder.join(file.file_name()));
        }
    }
    folder.display().to_string()
}

#[test]
#[ignore = "needs root"]
fn all_that_is_missing_is_named_at_once() {
    let copy = DeployCopy::new();
    let folder = tempfile::tempdir().unwrap();
    let absent = ["apt-get", "dpkg-query", "cargo", "g++", "kubectl", "nft"];
    let mut command = copy.up(&["/bin/bash"], &["--port=1"]);
    command.env_clear().env("PATH", path_without(&absent, folder.path())).env("HOME", "/nonexistent");
    let expect = format!(
        "error: cargo is missing: install Rust {} or newer from https://rustup.rs\n\
         error: nft is missing: install it (in Debian, the package nftables)\n\
         error: g++ is missing: install it (in Debian, the package g++)\n\
         error: kubectl is missing: install it from https://kubernetes.io/docs/tasks/tools",
        env!("CARGO_PKG_RUST_VERSION")
    );
    copy.assert_refused(command, &expect);
    let mut command = copy.up(&[], &["--port=1"]);
    command.env("TRIREME_BIN", "/nonexistent/trireme");
    let expect = "error: TRIREME_BIN=/nonexistent/trireme cannot be run: give the path of a trireme binary";
    copy.assert_refused(command, expect);
}

#[test]
#[ignore = "needs root"]
fn the_port_is_taken() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let copy = DeployCopy::new();
    let options = ["--name", "second", "--port", &port.to_string()];
    let expect = format!(
        "error: port {port} of 127.0.0.1 is taken by another program: stop it, or choose another with --port"
    );
    copy.assert_refused(copy.up(&[], &options), &expect);
}

#[test]
#[ignore = "needs root"]
fn the_disk_is_full() {
    let folder = tempfile::tempdir().unwrap();
    let mount =
        |args: &[&str]| Command::new(args[0]).args(&args[1..]).arg(folder.path()).status().unwrap().success();
    assert!(mount(&["mount", "-t", "tmpfs", "-o", "size=64m", "small"]));
    let spec = Spec::new(1, 1, 17444, "/bin/true".into());
    let made = Sandbox::create(folder.path(), "full", &spec, &Steps::quiet());
    let left = std::fs::read_dir(folder.path()).unwrap().count();
    assert!(mount(&["umount"]));
    let expect = format!(
        "only 64 MB free in {}: a cluster needs 3072 MB, or its nodes report DiskPressure",
        folder.path().display()
    );
    assert_eq!((made.err().map(|error| error.to_string()), left), (Some(expect), 0));
}
