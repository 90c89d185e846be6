//! `trireme reset`: takes a host out of its cluster and removes what the cluster has left on it.

use std::{
    fs,
    io::{IsTerminal, Write},
    path::Path,
    time::Duration,
};

use tokio::runtime::Handle;

use crate::{
    Error, Result, Steps,
    cluster::{api::directly, nodes},
    commands::join_master,
    config::{
        components::{API_PORT, Role, url},
        former, request,
        setup::Setup,
        sources::CONFIG,
    },
    machine::{exec, files, firewall, node},
    status,
};

/// What Trireme writes to `/etc/trireme`, and the flags of components. Other files there are the operator's, and stay.
const WRITTEN: [&str; 5] = ["host.json", "haproxy.cfg", "keepalived.conf", "rotation.json", "flags"];
/// The directory of local volumes, in the kubelet's.
const VOLUMES: &str = "local-volumes";
/// How long another master may take to delete this one's Node.
const ANSWER: Duration = Duration::from_secs(5);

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
    let mut setup = match Setup::read() {
        Err(error) if Setup::exists() && !flags.force => return Err(error),
        // Nothing was started yet, or nobody can read what.
        read => read.or_else(|_| Setup::guess())?,
    };
    confirm(&setup, flags.force)?;
    let left = match setup.host.role {
        Role::Master if Setup::exists() => {
            steps.step("leave the store's members", |_| join_master::leave(&setup, handle))
        }
        _ => Ok(true),
    };
    if matches!(left, Ok(false)) {
        // It is the last master, even if this host has not noticed yet that others have left.
        setup.cluster.masters.clear();
    }
    if let (Err(error), false) = (&left, flags.force) {
        return Err(Error::Refused(format!(
            "the store does not let this master go, and nothing was changed: {error}. trireme reset --force goes on all the \
             same"
        )));
    }
    let mut notes = remove_all(&setup, steps, handle)?;
    if left.is_err() {
        notes += &format!(
            " It is still a member of the store: type trireme remove {} on another master.",
            setup.host.name
        );
    }
    Ok(format!("\nThis host belongs to no cluster any more.{notes}\n"))
}

/// Asks whether the host may be taken out, unless that was said.
pub(crate) fn confirm(setup: &Setup, force: bool) -> Result<()> {
    let what = match setup.host.role {
        Role::Master if setup.cluster.masters.len() < 2 => {
            "ALL data of the cluster, whose last master it is: trireme backup saves them"
        }
        Role::Master if setup.host.node => {
            "its pods, its copy of the cluster's data, and the keys of its CAs"
        }
        Role::Master => "its copy of the cluster's data, and the keys of its certificate authorities",
        Role::Worker => "its pods with their data",
    };
    match force || confirmed(&format!("This removes {} from its cluster, with {what}.", setup.host.name))? {
        true => Ok(()),
        false => Err(Error::Refused("nothing was changed".into())),
    }
}

/// Stops everything of the cluster on this host and removes what it has left. Returns notes on what remains.
pub(crate) fn remove_all(setup: &Setup, steps: &Steps, handle: &Handle) -> Result<String> {
    let (places, name) = (&setup.host.places, &setup.host.name);
    steps.step("stop", |_| setup.stop())?;
    let mut notes = String::new();
    if setup.host.is_node() {
        steps.step("pods", |_| {
            setup.host.runtime.remove_pods(&places.runtime)?;
            unmount_volumes(&places.kubelet)
        })?;
        if let Err(error) = node::unconfigure(setup) {
            notes += &format!(" The runtime may keep its registries and proxy: {}.", error.whole());
        }
        if !handle.block_on(delete_node(setup)) {
            notes += &format!(" Remove its node object with: kubectl delete node {name}");
        }
    }
    steps.step("rules and routes", |_| {
        let program = std::env::current_exe().map_err(Error::file("find", "this program"))?;
        exec::run(&program.display().to_string(), &["kube-proxy", "--cleanup"])?;
        // There is none before the first pod.
        let _ = exec::output("ip", &["link", "delete", "cni0"])?;
        firewall::close(setup.cluster.settings.pod_network)
    })?;
    steps.step("files", |_| remove_files(setup))?;
    let volumes = places.kubelet.join(VOLUMES);
    if volumes.exists() {
        notes += &format!(
            "\nIts local volumes stay in {}, for a restore or a new join. Delete them if you need neither.",
            volumes.display()
        );
    }
    if Path::new(CONFIG).exists() {
        notes += &format!("\n{CONFIG} stays, and applies to the next init, join or restore.");
    }
    Ok(notes)
}

/// Has another master delete this master's Node. Returns whether there is nothing left to do: a worker may not delete
/// its Node, and that of the last master ends with the cluster.
async fn delete_node(setup: &Setup) -> bool {
    if setup.host.role == Role::Worker {
        return false;
    }
    let admin = setup.host.places.config.join("admin.conf");
    let others: Vec<_> =
        setup.cluster.masters.iter().filter(|master| master.address != setup.host.address).collect();
    for other in &others {
        let delete = async {
            nodes::delete(&directly(&admin, &url(other.address, API_PORT)).await?, &setup.host.name).await
        };
        if matches!(tokio::time::timeout(ANSWER, delete).await, Ok(Ok(()))) {
            return true;
        }
    }
    others.is_empty()
}

fn remove_files(setup: &Setup) -> Result<()> {
    let places = &setup.host.places;
    let cluster = former::identity(&places.config.join("pki"));
    files::remove_configuration(&places.config)?;
    request::forget_flags()?;
    // Masters are reset before a restore, and a backup has no volumes.
    let volumes = places.kubelet.join(VOLUMES);
    let keeps_volumes =
        setup.host.role == Role::Master && fs::read_dir(&volumes).is_ok_and(|mut all| all.next().is_some());
    let mut paths = vec![places.kubelet.clone()];
    if keeps_volumes {
        let entries = fs::read_dir(&places.kubelet).map_err(Error::file("read", &places.kubelet))?;
        paths = entries.flatten().map(|entry| entry.path()).filter(|path| *path != volumes).collect();
    }
    paths.extend([places.cni_data.join("trireme"), places.cni.join("10-trireme.conflist")]);
    paths.extend((setup.host.role == Role::Master).then(|| places.store.clone()));
    paths.extend(["/var/lib/trireme", status::HISTORY].map(Into::into));
    paths.extend(WRITTEN.map(|file| Path::new("/etc/trireme").join(file)));
    paths.iter().try_for_each(|path| files::remove(path))?;
    // It stays unless it is empty.
    let _ = fs::remove_dir("/etc/trireme");
    cluster.map_or(Ok(()), |cluster| former::remember(Path::new(former::FILE), &cluster))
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

/// Unmounts what the kubelet has mounted.
fn unmount_volumes(kubelet: &Path) -> Result<()> {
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
