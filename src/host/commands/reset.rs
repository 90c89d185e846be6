//! `trireme reset`: takes a host out of its cluster and removes what the cluster has left on it.

use std::{
    fs,
    io::{IsTerminal, Write},
    path::Path,
};

use tokio::runtime::Handle;

use crate::{
    Error, Result, Steps,
    commands::join_master,
    config::{components::Role, former, setup::Setup},
    machine::{exec, files, firewall},
    status,
};

/// The flags of `trireme reset`.
#[derive(clap::Args, Clone, Debug)]
pub struct ResetFlags {
    /// Do not ask.
    #[arg(short, long)]
    pub force: bool,
}

/// Takes the host out, and returns a text for whoever has typed the command.
pub(crate) fn reset(flags: &ResetFlags, steps: &Steps, handle: &Handle) -> Result<String> {
    if !Setup::has_traces() {
        return Err(Error::Refused("this host belongs to no cluster: there is nothing to reset".into()));
    }
    let setup = match Setup::read() {
        Err(error) if Setup::exists() && !flags.force => return Err(error),
        // Nothing was started yet, or nobody can read what.
        read => read.or_else(|_| Setup::guess())?,
    };
    confirm(&setup, flags.force)?;
    let left = match setup.host.role {
        Role::Master if Setup::exists() => {
            steps.step("leave the store's members", |_| join_master::leave(&setup, handle)).map(drop)
        }
        _ => Ok(()),
    };
    if let (Err(error), false) = (&left, flags.force) {
        return Err(Error::Refused(format!(
            "the store does not let this master go, and nothing was changed: {error}. trireme reset --force goes on all the \
             same"
        )));
    }
    remove_all(&setup, steps)?;
    let rest = match setup.host.role {
        Role::Worker => format!(" Remove its node object with: kubectl delete node {}", setup.host.name),
        Role::Master if left.is_err() => {
            format!(
                " It is still a member of the store: type trireme remove {} on another master.",
                setup.host.name
            )
        }
        Role::Master => String::new(),
    };
    Ok(format!("\nThis host belongs to no cluster any more.{rest}\n"))
}

/// Asks whether the host may be taken out, unless that was said.
pub(crate) fn confirm(setup: &Setup, force: bool) -> Result<()> {
    let what = match setup.host.role {
        Role::Master if setup.cluster.masters.len() < 2 => {
            "ALL data of the cluster, whose last master it is: trireme backup saves them"
        }
        Role::Master => "its copy of the cluster's data, and the keys of its certificate authorities",
        Role::Worker => "its pods with their data",
    };
    match force || confirmed(&format!("This removes {} from its cluster, with {what}.", setup.host.name))? {
        true => Ok(()),
        false => Err(Error::Refused("nothing was changed".into())),
    }
}

/// Ends everything of the cluster on this host and removes what it has left.
pub(crate) fn remove_all(setup: &Setup, steps: &Steps) -> Result<()> {
    let places = &setup.host.places;
    steps.step("stop", |_| setup.stop())?;
    if setup.host.role == Role::Worker {
        steps.step("pods", |_| remove_pods(&places.kubelet))?;
    }
    steps.step("rules and routes", |_| {
        let program = std::env::current_exe().map_err(Error::file("find", "this program"))?;
        exec::run(&program.display().to_string(), &["kube-proxy", "--cleanup"])?;
        // There is none on a master, nor before the first pod.
        let _ = exec::output("ip", &["link", "delete", "cni0"])?;
        firewall::close()
    })?;
    steps.step("files", |_| {
        let cluster = former::identity(&places.config.join("pki"));
        files::remove_configuration(&places.config)?;
        let node =
            [places.kubelet.clone(), places.cni_data.join("trireme"), places.cni.join("10-trireme.conflist")];
        let rest = ["/var/lib/trireme", "/etc/trireme", status::HISTORY].map(Into::into);
        node.iter().chain(&rest).try_for_each(|path| files::remove(path))?;
        cluster.map_or(Ok(()), |cluster| former::remember(Path::new(former::FILE), &cluster))
    })
}

pub(crate) fn confirmed(what: &str) -> Result<bool> {
    if !std::io::stdin().is_terminal() {
        return Err(Error::Refused(format!("{what} There is no terminal for the question: use --force")));
    }
    admin::print(&format!("{what} Go on? [y/N] "))?;
    std::io::stdout().flush().map_err(Error::file("write", "the terminal"))?;
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer).map_err(Error::file("read", "the terminal"))?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}

/// Ends all containers, and unmounts what the kubelet has mounted.
fn remove_pods(kubelet: &Path) -> Result<()> {
    let ctr = |words: &[&str]| exec::output("ctr", &[&["--namespace", "k8s.io"], words].concat());
    for task in ctr(&["tasks", "list", "--quiet"])?.text.lines() {
        // `delete --force` signals the processes in the container's devices cgroup (cgroup v1). systemd may have moved them
        // out, and ctr would wait for ever.
        ctr(&["tasks", "kill", "--signal", "SIGKILL", task])?;
        ctr(&["tasks", "delete", "--force", task])?;
    }
    for container in ctr(&["containers", "list", "--quiet"])?.text.lines() {
        ctr(&["containers", "delete", container])?;
    }
    let mounts = fs::read_to_string("/proc/self/mounts").map_err(Error::file("read", "/proc/self/mounts"))?;
    let below = |line: &str| {
        let target = line.split(' ').nth(1)?.replace("\\040", " ");
        // The folder itself may be a disk of its own.
        let within = Path::new(&target) != kubelet && Path::new(&target).starts_with(kubelet);
        within.then_some(target)
    };
    let targets: Vec<String> = mounts.lines().filter_map(below).collect();
    targets.iter().rev().try_for_each(|target| exec::run("umount", &[target]).map(drop))
}
