//! containerd, through its command-line tools.

use std::{ffi::OsStr, path::Path};

use host_base::{Error, Result, os::exec};
use process::{Limit, Program};
use toml_edit::DocumentMut;

use super::{
    cni_plugins,
    containerd_config::{self as config, FILE as CONFIG},
    findings::{Findings, Preparation, SYSTEM_BUS},
};
use crate::images;

/// The option with which ctr gives up on a process that cannot be killed, so that a reset ends.
const TIME_LIMIT: &str = "--timeout=30s";

/// What the preflight checks read from the machine.
#[derive(Clone, Debug, Default)]
struct Installation {
    /// Missing programs; their packages have the same names.
    missing: Vec<&'static str>,
    /// The output of `containerd config dump`.
    dump: String,
    /// Why an installed containerd has printed no dump.
    dump_error: Option<String>,
    /// The configuration file, unless it is unreadable.
    file: Option<String>,
    has_cni: bool,
    /// Plugins that containerd does not find, and that can be linked from the distribution's directory.
    unlinked_plugins: Vec<&'static str>,
    /// That directory.
    packaged_plugins: Option<&'static str>,
    has_bus: bool,
    has_pods: bool,
}

impl Installation {
    fn read(socket: &Path) -> Self {
        let dump = config::dump();
        let dump_error =
            dump.as_ref().err().filter(|_| exec::is_installed("containerd")).map(Error::to_string);
        let dump = dump.unwrap_or_default();
        let searched = cni_directories(&dump);
        let has_cni = searched.iter().any(|folder| Path::new(folder).join("bridge").exists());
        let searches_default =
            searched.iter().any(|folder| Path::new(folder) == Path::new(cni_plugins::DEFAULT));
        let packaged_plugins = cni_plugins::packaged();
        let can_link = searches_default && packaged_plugins.is_some();
        Self {
            missing: ["containerd", "runc"].into_iter().filter(|name| !exec::is_installed(name)).collect(),
            dump,
            dump_error,
            file: config::read().ok(),
            has_cni,
            unlinked_plugins: if can_link { cni_plugins::missing(&searched) } else { Vec::new() },
            packaged_plugins,
            has_bus: Path::new(SYSTEM_BUS).exists(),
            has_pods: has_pods(socket),
        }
    }

    /// Whether the systemd cgroup driver should be set, and safely can be.
    fn changes_driver(&self) -> bool {
        let is_safe = self.has_bus && !self.has_pods && !has_systemd_driver(&self.dump);
        is_safe && self.file.as_deref().and_then(with_systemd_driver).is_some()
    }

    fn findings(&self) -> Findings {
        let mut found = Findings { packages: self.missing.clone(), ..Findings::default() };
        if let Some(error) = &self.dump_error {
            found.problems.push(format!("containerd's configuration cannot be read: {error}"));
            return found;
        }
        let config = format!("{CONFIG}, then: systemctl restart containerd");
        if setting(&self.dump, &["disabled_plugins"]).any(|name| name.split('.').any(|part| part == "cri")) {
            found.problems.push(format!(
                "containerd's CRI plugin is disabled: remove it from disabled_plugins in {config}"
            ));
        }
        match self.packaged_plugins {
            Some(packaged) if !self.unlinked_plugins.is_empty() => {
                found.changes.push(cni_plugins::change(&self.unlinked_plugins, packaged));
            }
            _ if self.has_cni => {}
            None => found.packages.push(cni_plugins::PACKAGE),
            // Without containerd, its settings are unknown.
            Some(_) if self.dump.is_empty() => {}
            Some(packaged) => found.problems.push(format!(
                "containerd finds no CNI plugins: set bin_dir, or bin_dirs if it has that, to {packaged} in {config}"
            )),
        }
        if has_systemd_driver(&self.dump) {
            found.packages.extend((!self.has_bus).then_some("dbus"));
        } else if self.changes_driver() {
            found.changes.push(format!(
                "SystemdCgroup = true will be added to {CONFIG} and containerd restarted; its containers keep running"
            ));
        } else {
            found.warnings.push(cgroupfs_warning());
        }
        found
    }
}

pub(crate) fn cgroupfs_warning() -> String {
    format!(
        "containerd uses the cgroupfs driver, but the systemd driver is recommended on hosts with systemd: while no pods \
         run, install dbus and set SystemdCgroup = true in {CONFIG}"
    )
}

pub(super) fn check(socket: &Path) -> Findings {
    Installation::read(socket).findings()
}

pub(crate) fn cni_directories(dump: &str) -> Vec<String> {
    setting(dump, &["bin_dir", "bin_dirs"]).map(str::to_owned).collect()
}

pub(super) fn preparation(socket: &Path) -> Preparation {
    let found = Installation::read(socket);
    Preparation {
        units: vec!["containerd.service"],
        plugins: cni_plugins::links(&found.unlinked_plugins),
        changes_driver: found.changes_driver(),
    }
}

pub(crate) fn has_pods(socket: &Path) -> bool {
    socket.exists() && !list(socket, "containers").is_empty()
}

pub(crate) fn has_systemd_driver(dump: &str) -> bool {
    setting(dump, &["SystemdCgroup"]).any(|value| value == "true")
}

/// A configuration file with the systemd driver appended; `None` if it configures runtimes or has an unknown format.
pub(crate) fn with_systemd_driver(file: &str) -> Option<String> {
    let lines = || file.lines().map(str::trim).filter(|line| !line.starts_with('#'));
    if lines().any(|line| line.contains("runtimes") || line.to_lowercase().contains("systemd")) {
        return None;
    }
    let (head, plugin) = match file.parse::<DocumentMut>().ok()?.get("version") {
        Some(version) => ("", config::runtime_plugin(version)?),
        // A file without a version is version 1, whose sections have other names.
        None if lines().any(|line| line.starts_with('[')) => return None,
        None => ("version = 2\n", config::RUNTIME_PLUGINS[0]),
    };
    let runc = format!("plugins.\"{plugin}\".containerd.runtimes.runc");
    Some(format!(
        "{head}{file}\n# Added by Trireme.\n[{runc}]\n  runtime_type = \"io.containerd.runc.v2\"\n[{runc}.options]\n  \
         SystemdCgroup = true\n"
    ))
}

/// Imports an archive into the namespace of Kubernetes, without syncing its files.
pub fn import(socket: &Path, archive: &Path) -> Result<()> {
    let import = || {
        ctr_within(Limit::BULK, socket)
            .args(["images", "import", "--all-platforms"])
            .args([archive])
            .run()
            .map(drop)
    };
    match import() {
        // containerd keeps the partial file of a killed import, and continues it with the next file of the same name and
        // size, even from another archive. The result has another digest, but the second import starts afresh.
        // Aborting partial files beforehand would break an import that is still running.
        Err(process::Error::Failed { message, .. }) if message.contains("content digest") => Ok(import()?),
        result => Ok(result?),
    }
}

/// The name under which containerd expects the pause image, unless that is its own: `reported` if given, otherwise the
/// name in containerd's configuration.
pub(super) fn pause_name(reported: Option<String>) -> Option<String> {
    let configured = || {
        let dump = config::dump().ok()?;
        setting(&dump, &["sandbox_image", "sandbox"]).next().map(str::to_owned)
    };
    reported.or_else(configured).filter(|name| name != images::PAUSE)
}

pub(super) fn tag_pause(socket: &Path, name: &str) -> Result<()> {
    ctr(socket, &["images", "tag", "--force", images::PAUSE, name]).map(drop)
}

pub(super) fn has_image(socket: &Path, name: &str) -> Result<bool> {
    Ok(ctr(socket, &["images", "list", "--quiet"])?.lines().any(|line| line == name))
}

/// Kills and deletes the containers of pods, bypassing the CRI.
pub(super) fn remove_containers(socket: &Path) -> Result<()> {
    for task in list(socket, "tasks") {
        // `delete --force` signals the processes in the container's devices cgroup (cgroup v1). systemd may have moved them
        // out, and ctr would wait for ever. Both commands fail for a task that has exited.
        let _ = ctr(socket, &[TIME_LIMIT, "tasks", "kill", "--signal", "SIGKILL", &task]);
        let _ = ctr(socket, &[TIME_LIMIT, "tasks", "delete", "--force", &task]);
    }
    list(socket, "containers")
        .iter()
        .try_for_each(|id| ctr(socket, &[TIME_LIMIT, "containers", "delete", id]).map(drop))
}

/// Lists the IDs of the pods' tasks or containers; `kind` is `tasks` or `containers`. Empty if containerd
/// does not answer.
fn list(socket: &Path, kind: &str) -> Vec<String> {
    ctr(socket, &[TIME_LIMIT, kind, "list", "--quiet"])
        .unwrap_or_default()
        .lines()
        .map(str::to_owned)
        .collect()
}

/// Runs ctr in the namespace of Kubernetes. Docker's containers and images are in another one.
pub(super) fn ctr<S: AsRef<OsStr>>(socket: &Path, words: &[S]) -> Result<String> {
    Ok(ctr_within(Limit::BRIEF, socket).args(words).run()?)
}

fn ctr_within(limit: Limit, socket: &Path) -> Program {
    Program::new("ctr", limit).args(ctr_options(socket))
}

pub(super) fn ctr_options(socket: &Path) -> [&OsStr; 4] {
    ["--address".as_ref(), socket.as_os_str(), "--namespace".as_ref(), "k8s.io".as_ref()]
}

/// The values of these keys in `containerd config dump`. containerd 1 prints double quotes, containerd 2 single ones.
fn setting<'a>(dump: &'a str, keys: &[&str]) -> impl Iterator<Item = &'a str> {
    let pairs = dump.lines().filter_map(|line| line.split_once('='));
    let values = pairs.filter(|(key, _)| keys.contains(&key.trim())).flat_map(|(_, value)| value.split(','));
    values.map(|value| value.trim_matches([' ', '"', '\'', '[', ']'])).filter(|value| !value.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEBIAN: &str = "version = 2\n\n[plugins]\n  [plugins.\"io.containerd.grpc.v1.cri\".cni]\n    bin_dir = \"/usr/lib/cni\"\n";

    #[test]
    fn settings_are_read_from_both_major_versions() {
        let check = |dump: &str, expect: &[&str]| {
            assert_eq!(setting(dump, &["sandbox_image", "sandbox", "bin_dirs"]).collect::<Vec<_>>(), expect);
        };
        check("[plugins]\n    max_conf = 1\n    sandbox_image = \"pause:3.6\"\n", &["pause:3.6"]);
        check("    sandbox_image = \"\"\n", &[]);
        check("  sandboxer = 'podsandbox'\n  sandbox = 'pause:3.10'\n", &["pause:3.10"]);
        check("bin_dir = ''\nbin_dirs = ['/a', '/b']", &["/a", "/b"]);
    }

    #[test]
    fn findings() {
        let dump = |line: &str| format!("{line}\n    SystemdCgroup = true\n");
        let good = Installation { dump: dump(""), has_cni: true, has_bus: true, ..Installation::default() };
        good.findings().expect(&[]);
        for list in ["[\"io.containerd.grpc.v1.cri\"]", "['cri']", "['zfs', 'io.containerd.cri.v1.runtime']"]
        {
            let disabled = Installation { dump: dump(&format!("disabled_plugins = {list}")), ..good.clone() };
            disabled.findings().expect(&["problem: containerd's CRI plugin is disabled"]);
        }
        Installation { dump: dump("disabled_plugins = ['scrip']"), ..good.clone() }.findings().expect(&[]);
        Installation { has_bus: false, ..good.clone() }.findings().expect(&["package: dbus"]);
        let bare = Installation { has_cni: false, ..good.clone() };
        bare.findings().expect(&["package: containernetworking-plugins"]);
        let fedora = Installation { packaged_plugins: Some("/usr/libexec/cni"), ..bare.clone() };
        fedora.findings().expect(&["to /usr/libexec/cni in /etc/containerd/config.toml"]);
        let unlinked = Installation { unlinked_plugins: vec!["bridge"], ..fedora };
        unlinked.findings().expect(&["change: /opt/cni/bin will get links to bridge in /usr/libexec/cni"]);
        let newer_file = Installation { dump: String::new(), dump_error: Some("got `4`".into()), ..bare };
        newer_file.findings().expect(&["problem: containerd's configuration cannot be read: got `4`"]);

        let fresh = Installation { dump: "SystemdCgroup = false".into(), file: Some(DEBIAN.into()), ..good };
        fresh.findings().expect(&["change: SystemdCgroup = true"]);
        for kept in [
            Installation { has_pods: true, ..fresh.clone() },
            Installation { has_bus: false, ..fresh.clone() },
            Installation { file: Some(format!("{DEBIAN}SystemdCgroup = false\n")), ..fresh },
        ] {
            kept.findings().expect(&["warning: containerd uses the cgroupfs driver"]);
        }
    }

    #[test]
    fn the_systemd_driver_is_appended_to_files_without_runtimes() {
        let (second, third) = ("io.containerd.grpc.v1.cri", "io.containerd.cri.v1.runtime");
        for (file, expect) in [
            (DEBIAN, Some(("", second))),
            ("version = 3", Some(("", third))),
            ("", Some(("version = 2\n", second))),
            ("# [plugins.runtimes]\ndisabled_plugins = []\n", Some(("version = 2\n", second))),
            ("[plugins.cri]\n", None),
            (
                "version = 4 # Since containerd 2.3.\n[plugins.'io.containerd.server.v1.grpc']\nuid = 0\n",
                Some(("", third)),
            ),
            ("version = 1\n", None),
            ("version = 2\n[plugins.x.containerd.runtimes.crun]\n", None),
        ] {
            let found = with_systemd_driver(file);
            assert_eq!(found.is_some(), expect.is_some(), "{file}");
            if let Some((found, (head, plugin))) = found.zip(expect) {
                assert!(found.starts_with(&format!("{head}{file}\n")), "{found}");
                let end = format!("\"{plugin}\".containerd.runtimes.runc.options]\n  SystemdCgroup = true\n");
                assert!(found.ends_with(&end), "{found}");
            }
        }
    }
}
