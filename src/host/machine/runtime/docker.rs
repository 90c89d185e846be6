//! Docker Engine with cri-dockerd. Docker may also run containers that are not those of pods.

use std::path::Path;

use host_base::{
    Result,
    os::{exec, packages},
};
use process::{Limit, Program};

use super::{
    cni_plugins::{self, DEFAULT as CNI_DEFAULT},
    findings::{Findings, Preparation, SYSTEM_BUS},
};
use crate::images;

/// cri-dockerd's systemd unit.
const UNIT: &str = "cri-docker.service";

/// What the preflight checks read from the machine.
#[derive(Clone, Debug, Default)]
struct Installation {
    has_engine: bool,
    has_client: bool,
    has_adapter: bool,
    has_socat: bool,
    has_bus: bool,
    /// cri-dockerd's command line.
    command: String,
    /// Docker's default log driver and its cgroup driver; empty while Docker is not running.
    drivers: (String, String),
    /// Plugins that cri-dockerd does not find.
    missing_plugins: Vec<&'static str>,
    /// The directory of the distribution's plugins.
    packaged_plugins: Option<&'static str>,
}

impl Installation {
    fn read(socket: &Path) -> Self {
        let command = command_line();
        let drivers =
            docker(&["info", "--format", "{{.LoggingDriver}} {{.CgroupDriver}}"]).unwrap_or_default();
        let (log, cgroup) = drivers.trim().split_once(' ').unwrap_or_default();
        Self {
            has_engine: exec::is_installed("dockerd"),
            has_client: exec::is_installed("docker"),
            has_adapter: !command.is_empty() || socket.exists(),
            has_socat: exec::is_installed("socat"),
            has_bus: Path::new(SYSTEM_BUS).exists(),
            drivers: (log.to_owned(), cgroup.to_owned()),
            missing_plugins: missing_plugins(&command),
            packaged_plugins: cni_plugins::packaged(),
            command,
        }
    }

    fn findings(&self) -> Findings {
        let (log, cgroup) = &self.drivers;
        let needs = [
            (!self.has_engine, "docker.io"),
            (self.has_engine && !self.has_client, "docker-cli"),
            (!self.has_bus && cgroup != "cgroupfs", "dbus"),
            (!self.missing_plugins.is_empty() && self.packaged_plugins.is_none(), cni_plugins::PACKAGE),
        ];
        let mut found = Findings::default();
        found.packages.extend(needs.into_iter().filter_map(|(missing, name)| missing.then_some(name)));
        if !self.has_adapter {
            found.problems.push(format!(
                "cri-dockerd, which connects the kubelet to Docker, is not installed: install its package, with the unit \
                 {UNIT}, from https://github.com/Mirantis/cri-dockerd/releases (version 0.3 for Docker before 23)"
            ));
        }
        let edit = format!("systemctl edit --full {UNIT}");
        if flag(&self.command, "--network-plugin").is_some_and(|plugin| plugin != "cni") {
            found
                .problems
                .push(format!("cri-dockerd does not use CNI: set --network-plugin=cni with {edit}"));
        }
        if let Some(packaged) = self.packaged_plugins
            && !self.missing_plugins.is_empty()
        {
            let names = self.missing_plugins.join(", ");
            match flag(&self.command, "--cni-bin-dir") {
                None => found.changes.push(cni_plugins::change(&self.missing_plugins, packaged)),
                Some(folders) => found.problems.push(format!(
                    "cri-dockerd does not find the CNI plugins {names}: set --cni-bin-dir={folders},{packaged} with {edit}"
                )),
            }
        }
        if !self.has_socat {
            let remedy = packages::install(&["socat"]);
            found.warnings.push(format!("kubectl port-forward will fail with cri-dockerd: {remedy}"));
        }
        if !log.is_empty() && log != "json-file" {
            found.warnings.push(format!(
                "kubectl logs will fail with Docker's log driver {log}: set \"log-driver\" to \"json-file\" in \
                 /etc/docker/daemon.json, then: systemctl restart docker"
            ));
        }
        found
    }
}

/// The command line of cri-dockerd's unit; empty if there is no such unit.
fn command_line() -> String {
    let shown = exec::systemctl(&["show", "--property=ExecStart", "--value", UNIT]);
    shown.unwrap_or_default().trim().to_owned()
}

/// The value of a flag, given as `--name=value` or `--name value`. The last one counts.
fn flag<'a>(command: &'a str, name: &str) -> Option<&'a str> {
    let words: Vec<&str> = command.split_whitespace().collect();
    words.iter().enumerate().rev().find_map(|(at, word)| match word.strip_prefix(name)? {
        "" => words.get(at + 1).copied(),
        rest => rest.strip_prefix('='),
    })
}

fn missing_plugins(command: &str) -> Vec<&'static str> {
    cni_plugins::missing(
        &flag(command, "--cni-bin-dir").unwrap_or(CNI_DEFAULT).split(',').collect::<Vec<_>>(),
    )
}

pub(super) fn check(socket: &Path) -> Findings {
    Installation::read(socket).findings()
}

pub(super) fn preparation() -> Preparation {
    let command = command_line();
    // Without the unit, the operator starts cri-dockerd in another way.
    let units = ["docker.service"].into_iter().chain((!command.is_empty()).then_some(UNIT)).collect();
    Preparation { units, plugins: cni_plugins::links(&missing_plugins(&command)), changes_driver: false }
}

pub(super) fn import(archive: &Path) -> Result<()> {
    Ok(docker_within(Limit::BULK).args(["load", "--quiet", "--input"]).args([archive]).run().map(drop)?)
}

pub(super) fn has_image(name: &str) -> bool {
    docker(&["image", "inspect", "--", name]).is_ok()
}

/// Tags the pause image with the name that cri-dockerd has `reported`, unless Docker has an image of that name.
pub(super) fn tag_pause(reported: Option<String>) -> Result<()> {
    let Some(name) = reported.filter(|name| !has_image(name)) else {
        return Ok(());
    };
    docker(&["tag", "--", images::PAUSE, &name]).map(drop)
}

/// Kills and deletes the containers that cri-dockerd has created, bypassing the CRI.
pub(super) fn remove_containers() -> Result<()> {
    let ids = docker(&["ps", "--all", "--quiet", "--filter", "label=io.kubernetes.docker.type"]);
    let remove = |id| docker_within(Limit::BULK).args(["rm", "--force", "--volumes", id]).run().map(drop);
    Ok(ids.unwrap_or_default().lines().try_for_each(remove)?)
}

pub(super) fn docker(words: &[&str]) -> Result<String> {
    Ok(docker_within(Limit::BRIEF).args(words).run()?)
}

/// The client of this host's Docker, whatever context or `DOCKER_HOST` the user has.
fn docker_within(limit: Limit) -> Program {
    Program::new("docker", limit).args(["--host=unix:///var/run/docker.sock"])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What `systemctl show` prints for cri-dockerd's own unit, with more flags.
    fn command(flags: &str) -> String {
        format!(
            "{{ path=/usr/bin/cri-dockerd ; argv[]=/usr/bin/cri-dockerd --container-runtime-endpoint fd:// {flags} ; \
             ignore_errors=no ; pid=0 }}"
        )
    }

    #[test]
    fn flags_are_read_from_the_unit() {
        for (flags, expect) in [
            ("", None),
            ("--cni-bin-dir=/a,/b", Some("/a,/b")),
            ("--cni-bin-dir=/a --cni-bin-dir /b", Some("/b")),
            ("--cni-bin-dirs=/a", None),
        ] {
            assert_eq!(flag(&command(flags), "--cni-bin-dir"), expect, "{flags}");
        }
    }

    #[test]
    fn findings() {
        let drivers = |log: &str, cgroup: &str| (log.to_owned(), cgroup.to_owned());
        let good = Installation {
            has_engine: true,
            has_client: true,
            has_adapter: true,
            has_socat: true,
            has_bus: true,
            command: command(""),
            drivers: drivers("json-file", "systemd"),
            missing_plugins: Vec::new(),
            packaged_plugins: Some("/usr/libexec/cni"),
        };
        let unlinked = Installation { missing_plugins: vec!["bridge"], ..good.clone() };
        for (installation, expect) in [
            (good.clone(), &[][..]),
            (
                Installation { has_engine: false, has_client: false, has_adapter: false, ..good.clone() },
                &["package: docker.io", "Mirantis/cri-dockerd"],
            ),
            (Installation { has_client: false, ..good.clone() }, &["package: docker-cli"]),
            (Installation { has_bus: false, ..good.clone() }, &["package: dbus"]),
            (Installation { has_bus: false, drivers: drivers("json-file", "cgroupfs"), ..good.clone() }, &[]),
            (Installation { has_socat: false, ..good.clone() }, &["warning: kubectl port-forward"]),
            (
                Installation { drivers: drivers("local", "systemd"), ..good.clone() },
                &["warning: kubectl logs"],
            ),
            (Installation { command: command("--network-plugin="), ..good }, &["--network-plugin=cni"]),
            (unlinked.clone(), &["change: /opt/cni/bin will get links to bridge in /usr/libexec/cni"]),
            (
                Installation { packaged_plugins: None, ..unlinked.clone() },
                &["package: containernetworking-plugins"],
            ),
            (Installation { command: command("--cni-bin-dir=/a"), ..unlinked }, &["=/a,/usr/libexec/cni"]),
        ] {
            installation.findings().expect(expect);
        }
    }
}
