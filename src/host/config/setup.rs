//! What a host was set up as, and the unit that runs it.
//!
//! Keeps true: the unit's command never changes: which components run, and with which flags, is this program's to know, so
//! that another version of it brings its own. Nobody edits a unit file.

use std::{fs, os::unix::process::CommandExt, path::Path, process::Command};

use admin::Mode;
use serde::{Deserialize, Serialize};

use crate::{
    Error, Result,
    cluster::ca_transfer,
    config::{
        balancer,
        components::{Cluster, Host, Places, Role, together},
    },
    machine::{address, exec, kernel},
};

/// Where it is written down.
const FILE: &str = "/etc/trireme/host.json";
/// Additional flags, written by administrators only; one component a line: `kube-proxy --enforce-network-policy=false`.
const FLAGS: &str = "/etc/trireme/flags";
/// Where units are.
const UNITS: &str = "/etc/systemd/system";

/// What a host was set up as.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Setup {
    pub(crate) cluster: Cluster,
    pub(crate) host: Host,
}

impl Setup {
    /// Whether this host was set up.
    pub(crate) fn exists() -> bool {
        Path::new(FILE).exists()
    }

    /// Whether something of a cluster is here: a command that has failed half way leaves that, too.
    pub(crate) fn has_traces() -> bool {
        Self::exists() || kernel::FILES.iter().any(|file| Path::new(file).exists())
    }

    pub(crate) fn read() -> Result<Self> {
        let text = fs::read_to_string(FILE).map_err(Error::file("read", FILE))?;
        serde_json::from_str(&text).map_err(|error| {
            Error::Refused(format!(
                "{FILE} is damaged: {error}. Restore it, or run trireme reset --force and join again"
            ))
        })
    }

    /// What this host seems to be when that is not to be read any more.
    pub(crate) fn guess() -> Result<Self> {
        let is_worker = Path::new(UNITS).join("kubelet.service").exists();
        let role = if is_worker { Role::Worker } else { Role::Master };
        let (name, address) = (address::name(None)?, address::address(None)?);
        Ok(Self {
            cluster: Cluster::default(),
            host: Host {
                name,
                address,
                role,
                node: false,
                runtime: crate::Runtime::default(),
                places: Places::standard(),
            },
        })
    }

    pub(crate) fn write(&self) -> Result<()> {
        let text = serde_json::to_string_pretty(self).expect("a Setup is plain data");
        Ok(admin::write(Path::new(FILE), &text, Mode::Public)?)
    }

    /// The unit's name: who looks for a kubelet finds one.
    pub(crate) fn unit(&self) -> &'static str {
        match self.host.role {
            Role::Master => "trireme.service",
            Role::Worker => "kubelet.service",
        }
    }

    /// Writes down what this host is, and has systemd run it, now and at every start of the machine.
    pub(crate) fn start(&self) -> Result<()> {
        ca_transfer::protect(&self.host.places.config.join("pki"))?;
        self.write()?;
        balancer::configure(self)?;
        let program = std::env::current_exe().map_err(Error::file("find", "this program"))?;
        let balancer = balancer::units(self);
        let balances = !balancer.is_empty();
        let units = [vec![(self.unit(), unit(&program, self.host.role))], balancer].concat();
        for (name, text) in &units {
            admin::write(&Path::new(UNITS).join(name), text, Mode::Public)?;
        }
        exec::run("systemctl", &["daemon-reload"])?;
        if balances {
            // One that runs already has an older configuration.
            exec::run("systemctl", &["try-reload-or-restart", balancer::HAPROXY])?;
        }
        let names: Vec<&str> = units.iter().map(|(name, _)| *name).collect();
        exec::run("systemctl", &[&["enable", "--quiet", "--now"], &names[..]].concat()).map(drop)
    }

    /// Ends it for good.
    pub(crate) fn stop(&self) -> Result<()> {
        let names = match self.host.role {
            // The address goes first, so that another master has it before this one is gone.
            Role::Master => [balancer::KEEPALIVED, balancer::HAPROXY, self.unit()],
            // The kubelet reaches the API until it has ended.
            Role::Worker => [self.unit(), balancer::HAPROXY, balancer::KEEPALIVED],
        };
        for name in names {
            let file = Path::new(UNITS).join(name);
            if file.exists() {
                exec::run("systemctl", &["disable", "--quiet", "--now", name])?;
                fs::remove_file(&file).map_err(Error::file("remove", file))?;
            }
        }
        exec::run("systemctl", &["daemon-reload"]).map(drop)
    }
}

/// `OOMScoreAdjust`: without the control plane or the kubelet nobody could mend anything.
fn unit(program: &Path, role: Role) -> String {
    let (what, alias) = match role {
        Role::Master => ("the control plane of this master", ""),
        Role::Worker => ("kubelet and kube-proxy of this worker", "Alias=trireme.service\n"),
    };
    format!(
        "[Unit]\nDescription=Trireme: {what}\nWants=network-online.target\nAfter=network-online.target \
         containerd.service\nStartLimitIntervalSec=0\n\n[Service]\nExecStart={program} run\nRestart=always\nRestartSec=1\n\
         LimitNOFILE=1048576\nOOMScoreAdjust=-999\nTasksMax=infinity\n\n[Install]\nWantedBy=multi-user.target\n{alias}",
        program = program.display(),
    )
}

/// Becomes the components of this host, under a command line that says what they are. Returns only when that fails.
pub(crate) fn run() -> Error {
    let setup = match Setup::read() {
        Ok(setup) => setup,
        Err(Error::File { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => {
            return Error::Refused(
                "this host is not set up: trireme init makes the first master of a cluster, trireme join adds others"
                    .into(),
            );
        }
        Err(error) => return error,
    };
    let program = match std::env::current_exe() {
        Ok(program) => program,
        Err(source) => return Error::file("find", "this program")(source),
    };
    let added = match fs::read_to_string(FLAGS) {
        Ok(text) => text,
        Err(source) if source.kind() == std::io::ErrorKind::NotFound => String::new(),
        Err(source) => return Error::file("read", FLAGS)(source),
    };
    let mut words = with_flags(&together(&setup.cluster, &setup.host), &added);
    words.extend(["--", "agent"].map(str::to_owned));
    let source = Command::new(&program).arg("all").args(words).exec();
    Error::Program { program: program.display().to_string(), source }
}

/// The command line of a host with the additional flags, each after its component's own.
fn with_flags(words: &[String], added: &str) -> Vec<String> {
    let lines: Vec<Vec<&str>> = added.lines().map(|line| line.split_whitespace().collect()).collect();
    let parts = words.split(|word| word == "--").map(|part| {
        let own = lines.iter().filter(|line| line.first().copied() == part.first().map(String::as_str));
        let own = own.flat_map(|line| line[1..].iter().map(|flag| (*flag).to_owned()));
        part.iter().cloned().chain(own).collect::<Vec<_>>()
    });
    parts.collect::<Vec<_>>().join(&"--".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn people_add_flags() {
        let check = |added: &str, expect: &str| {
            let words: Vec<String> =
                "kubelet --a=b -- kube-proxy --c".split(' ').map(str::to_owned).collect();
            assert_eq!(with_flags(&words, added).join(" "), expect, "{added:?}");
        };
        check("", "kubelet --a=b -- kube-proxy --c");
        check("\n# kubelet --x\nkube-proxy --d --e=f\n", "kubelet --a=b -- kube-proxy --c --d --e=f");
        check("kubelet --x\nstore --y\nkubelet --z", "kubelet --a=b --x --z -- kube-proxy --c");
    }

    #[test]
    fn a_worker_is_found_as_kubelet_and_as_trireme() {
        let text = unit(Path::new("/usr/bin/trireme"), Role::Worker);
        assert!(
            text.contains("\nExecStart=/usr/bin/trireme run\n") && text.contains("\nAlias=trireme.service\n"),
            "{text}"
        );
        assert!(
            !unit(Path::new("/usr/bin/trireme"), Role::Master).contains("Alias"),
            "a master has no kubelet"
        );
    }
}
