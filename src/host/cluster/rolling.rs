//! Rolling changes of all hosts: masters first, this one as the last of those that are ready, then workers.
//!
//! Keeps true: nothing is changed before every host has been reached; each host is changed only when all others are ready
//! again, and when the kubelet of the worker before it has renewed its Lease.

use std::{
    collections::BTreeSet,
    io::{self, Read},
    process::{Command, Stdio},
};

use tokio::runtime::Handle;

use crate::{
    Error, Result, Steps,
    cluster::{api::wait, health::Heartbeat},
    config::{components::Role, setup::Setup},
    machine::exec,
    status,
};

/// SSH access to the other hosts.
#[derive(clap::Args, Clone, Debug)]
pub struct Ssh {
    /// Command that runs another command as root on a host; the host's address and that command are appended. It must not
    /// prompt: all host keys have to be known.
    #[arg(long = "ssh", default_value = "ssh -o BatchMode=yes -l root")]
    pub command: String,
}

/// A host and its address.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Target {
    pub(crate) name: String,
    pub(crate) role: Role,
    /// `None` for this host.
    address: Option<String>,
}

impl Target {
    /// This host.
    pub(crate) fn here(setup: &Setup) -> Self {
        Self { name: setup.host.name.clone(), role: setup.host.role, address: None }
    }
}

/// All hosts of the cluster, and those that were ready at the beginning.
pub(crate) struct Rolling {
    setup: Setup,
    targets: Vec<Target>,
    ready: BTreeSet<String>,
}

impl Rolling {
    /// Lists the hosts and connects to each. `otherwise`: end of the error message, with an alternative command.
    pub(crate) fn begin(setup: &Setup, ssh: &Ssh, otherwise: &str, handle: &Handle) -> Result<Self> {
        if setup.host.role == Role::Worker {
            return Err(Error::Refused(format!(
                "a worker does not know the other hosts: type this on a master{otherwise}"
            )));
        }
        let (targets, ready) = handle.block_on(hosts(setup))?;
        for target in targets.iter().filter(|target| target.address.is_some()) {
            execute(ssh, target, "true", io::empty()).map_err(|error| {
                Error::Refused(format!(
                    "{} cannot be reached as root, and nothing was changed: {error}. Let this host in there, or name \
                     another way with --ssh{otherwise}",
                    target.name
                ))
            })?;
        }
        Ok(Self { setup: setup.clone(), targets, ready })
    }

    pub(crate) fn len(&self) -> usize {
        self.targets.len()
    }

    /// Runs `work` for each host, and waits after each until all hosts are ready that were so before. Stops at the first
    /// error, which names the host.
    pub(crate) fn each(
        &self,
        what: &str,
        steps: &Steps,
        handle: &Handle,
        work: impl Fn(&Target) -> Result<()>,
    ) -> Result<()> {
        for target in &self.targets {
            let done = steps.step(&format!("{} {what}", target.name), |say| {
                work(target)?;
                // The host's own word is not enough: an earlier version gives it while its kubelet is dead.
                let (admin, mut heartbeat) =
                    (self.setup.host.places.config.join("admin.conf"), Heartbeat::default());
                let ready = async || {
                    if target.role == Role::Worker {
                        heartbeat.check(&admin, &target.name).await?;
                    }
                    self.check_ready().await
                };
                handle.block_on(wait("a healthy cluster", "trireme doctor says more", say, ready))
            });
            done.map_err(|error| Error::Refused(format!("{}: {error}", target.name)))?;
        }
        Ok(())
    }

    /// An error that names the hosts that were ready at the beginning and are not now.
    async fn check_ready(&self) -> std::result::Result<(), String> {
        let (_, now) = hosts(&self.setup).await.map_err(|error| error.to_string())?;
        let missing: Vec<&str> = self.ready.difference(&now).map(String::as_str).collect();
        if missing.is_empty() { Ok(()) } else { Err(format!("not ready: {}", missing.join(", "))) }
    }
}

/// A host's place in the order of changes. A master that is down comes before those that are up: the change ends there unless
/// it is ready afterwards, so that no restart costs the store its majority.
fn turn(role: Role, is_own: bool, is_ready: bool) -> (bool, bool, bool) {
    let is_worker = role == Role::Worker;
    (is_worker, is_ready != is_worker, is_own)
}

/// The hosts in the order of changes, and the names of those that are ready.
async fn hosts(setup: &Setup) -> Result<(Vec<Target>, BTreeSet<String>)> {
    let report = status::look(setup).await;
    if let Some(why) = report.api_failure {
        return Err(Error::Refused(format!("the API does not say which workers there are: {why}")));
    }
    let own = setup.host.address.to_string();
    let mut hosts = report.hosts;
    hosts.sort_by_key(|host| turn(host.role, host.address == own, host.ready));
    let ready = hosts.iter().filter(|host| host.ready).map(|host| host.name.clone()).collect();
    let target = |host: status::HostReport| Target {
        name: host.name,
        role: host.role,
        address: (host.address != own).then_some(host.address),
    };
    Ok((hosts.into_iter().map(target).collect(), ready))
}

/// Runs a command on a host with `input` as its standard input.
pub(crate) fn execute(ssh: &Ssh, target: &Target, text: &str, mut input: impl Read) -> Result<()> {
    let words: Vec<&str> = match &target.address {
        Some(address) => ssh.command.split_whitespace().chain([address.as_str(), text]).collect(),
        None => vec!["sh", "-c", text],
    };
    let failed =
        |source| Error::Program { program: words.first().copied().unwrap_or("--ssh").into(), source };
    let (program, arguments) = words.split_first().ok_or_else(|| failed(io::ErrorKind::NotFound.into()))?;
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(failed)?;
    // If the command fails before it has read everything, its own error counts, not the broken pipe.
    let sent = child.stdin.take().map_or(Ok(0), |mut pipe| io::copy(&mut input, &mut pipe));
    let done = child.wait_with_output().map_err(failed)?;
    match (done.status.success(), sent) {
        (true, Ok(_)) => Ok(()),
        (true, Err(source)) => Err(failed(source)),
        (false, _) => Err(Error::Failed {
            command: "the command there".into(),
            message: exec::shorten(&String::from_utf8_lossy(&done.stderr)),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_master_that_is_down_comes_first() {
        let order = [
            turn(Role::Master, false, false),
            turn(Role::Master, false, true),
            turn(Role::Master, true, true),
            turn(Role::Worker, false, true),
            turn(Role::Worker, false, false),
        ];
        assert!(order.is_sorted_by(|one, next| one < next), "{order:?}");
    }
}
