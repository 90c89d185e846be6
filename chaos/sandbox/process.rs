//! Starts, finds and signals the sandbox's processes, and no others.
//!
//! A process belongs to a host if it or an ancestor is in the host's network namespace or cgroup. A component is
//! identified by its program and by the host's folder on its command line. The PID file is only a hint, so a reused PID
//! is never signalled.

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::path::Path;
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::component::{Component, NetworkNamespace};
use super::gateway::{config::runtime_environment, proxies::PROXY_VARIABLES};
use super::layout::Layout;
use super::{clock, namespace, upstream};
use crate::{Error, Host, Result, Role, State};

/// The nice value of the load balancer's session, which gives it about nine times the CPU weight of others.
const BALANCER_NICENESS: &str = "-10";
/// The nice value of a master's shared process, which gives it the weight of four sessions, as its components have
/// when they are separate. On real hosts, its slice has the weight of a hundred.
const MASTER_NICENESS: &str = "-6";

/// The script that starts a kube-proxy with the folder `$0` for the socket of `wireguard-go`, whose path is fixed.
const OWN_WIREGUARD_SOCKETS: &str =
    r#"mkdir -p "$0" /run/wireguard && mount --bind "$0" /run/wireguard && exec "$@""#;

/// A process, as read from `/proc`.
struct ProcessInfo {
    pid: i32,
    parent: i32,
    state: char,
    folder: std::path::PathBuf,
}

impl ProcessInfo {
    fn read(pid: i32) -> Option<Self> {
        let folder = Path::new("/proc").join(pid.to_string());
        let stat = fs::read_to_string(folder.join("stat")).ok()?;
        // The program's name is in parentheses and may itself contain parentheses.
        let mut fields = stat.get(stat.rfind(')')? + 2..)?.split(' ');
        let state = fields.next()?.chars().next()?;
        let parent = fields.next()?.parse().ok()?;
        Some(Self { pid, parent, state, folder })
    }

    fn is_alive(&self) -> bool {
        !matches!(self.state, 'Z' | 'X')
    }

    fn arguments(&self) -> Vec<String> {
        let line = fs::read(self.folder.join("cmdline")).unwrap_or_default();
        line.split(|b| *b == 0).map(|w| String::from_utf8_lossy(w).into_owned()).collect()
    }

    fn network(&self) -> Option<u64> {
        let link = fs::read_link(self.folder.join("ns/net")).ok()?;
        link.to_str()?.strip_prefix("net:[")?.strip_suffix(']')?.parse().ok()
    }

    fn has_cgroup(&self, group: &str) -> bool {
        let text = fs::read_to_string(self.folder.join("cgroup")).unwrap_or_default();
        text.lines().filter_map(|l| l.splitn(3, ':').nth(2)).any(|path| is_in_cgroup(path, group))
    }
}

fn is_in_cgroup(path: &str, group: &str) -> bool {
    path.strip_prefix(group).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

fn all() -> Vec<ProcessInfo> {
    let Ok(folder) = fs::read_dir("/proc") else { return Vec::new() };
    folder
        .flatten()
        .filter_map(|e| e.file_name().to_str()?.parse().ok())
        .filter_map(ProcessInfo::read)
        .collect()
}

/// The live processes on a host, except the calling process.
pub fn on_host(host: &Host) -> BTreeSet<i32> {
    let network = namespace::inode(&host.namespace);
    let processes: Vec<ProcessInfo> = all().into_iter().filter(ProcessInfo::is_alive).collect();
    let mut found: BTreeSet<i32> = processes
        .iter()
        .filter(|p| (network.is_some() && p.network() == network) || p.has_cgroup(&host.cgroup))
        .map(|p| p.pid)
        .collect();
    while let Some(more) = processes.iter().find(|p| found.contains(&p.parent) && !found.contains(&p.pid)) {
        found.insert(more.pid);
    }
    found.remove(&nix::unistd::getpid().as_raw());
    found
}

/// Kills all processes on a host. Repeats until none is left, because they may start new ones meanwhile.
pub(crate) fn kill_all(host: &Host) -> Result<()> {
    for _ in 0..200 {
        let found = on_host(host);
        if found.is_empty() {
            return Ok(());
        }
        for pid in found {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
        poll_pause();
    }
    Err(Error::Timeout {
        what: format!("the exit of all processes on {}", host.name),
        seconds: 4,
        hint: format!("still running: {:?}", on_host(host)),
    })
}

/// Sleeps for one polling interval.
fn poll_pause() {
    std::thread::sleep(std::time::Duration::from_millis(20));
}

/// Whether the component runs.
pub fn state(host: &Host, component: &Component) -> State {
    match find(host, component) {
        Some(p) if p.state == 'T' => State::Paused(p.pid),
        Some(p) => State::Running(p.pid),
        None => State::Dead,
    }
}

fn find(host: &Host, component: &Component) -> Option<ProcessInfo> {
    let recorded = fs::read_to_string(pid_file(host, component)).ok().and_then(|t| t.trim().parse().ok());
    let recorded = recorded.and_then(ProcessInfo::read).filter(|p| is_component(p, host, component));
    recorded.or_else(|| all().into_iter().find(|p| is_component(p, host, component)))
}

fn is_component(process: &ProcessInfo, host: &Host, component: &Component) -> bool {
    let arguments = process.arguments();
    let program =
        arguments.first().and_then(|w| Path::new(w).file_name()).is_some_and(|n| n == component.program);
    let folder = format!("{}/", host.folder.display());
    let has_subcommand =
        component.subcommand().is_none_or(|name| arguments.get(1).is_some_and(|word| word == name));
    process.is_alive() && program && has_subcommand && arguments.iter().skip(1).any(|w| w.contains(&folder))
}

fn pid_file(host: &Host, component: &Component) -> std::path::PathBuf {
    host.folder.join(format!("{}.pid", component.name))
}

fn start_file(host: &Host, component: &Component) -> std::path::PathBuf {
    host.folder.join(format!("{}.started", component.name))
}

/// The component's arguments, and the age of its program.
fn describe_start(layout: &Layout, host: &Host, component: &Component) -> String {
    let built = fs::metadata(component.path(layout, host)).and_then(|program| program.modified()).ok();
    format!("{built:?}\n{}\n", component.command_line(layout, host).join("\n"))
}

/// Whether the component's program or arguments have changed since its start.
pub(crate) fn is_outdated(layout: &Layout, host: &Host, component: &Component) -> bool {
    fs::read_to_string(start_file(host, component)).ok() != Some(describe_start(layout, host, component))
}

/// Starts the component unless it runs.
pub fn start(layout: &Layout, host: &Host, component: &Component) -> Result<()> {
    if find(host, component).is_some() {
        return Ok(());
    }
    let path = host.folder.join(format!("{}.log", component.name));
    let log =
        OpenOptions::new().create(true).append(true).open(&path).map_err(Error::file("write", &path))?;
    let errors = log.try_clone().map_err(Error::file("write", &path))?;
    let program = component.path(layout, host);
    let arguments = component.command_line(layout, host);
    // Upstream's programs are written in Go, which reads the clock without the C library.
    let has_clock = component.is_trireme && layout.spec.chaos.is_some() && !host.replaces(component.name);
    let pulls = component.name == "containerd" && host.is_open;
    let proxy = pulls.then(|| runtime_environment(layout)).transpose()?;
    let is_relay = component.name == crate::component::RELAY.name;
    let input = if is_relay { crate::balancer::outside_port(layout)? } else { Stdio::null() };
    let launch = || {
        let mut command = Command::new("setsid");
        command.args(upstream::launcher(component.name, host));
        if layout.spec.network.wireguard && arguments.iter().any(|word| word == "--pod-tunnel=wireguard") {
            command.args([
                "unshare",
                "--mount",
                "--propagation",
                "slave",
                "sh",
                "-c",
                OWN_WIREGUARD_SOCKETS,
                &host.path("wireguard"),
            ]);
        }
        command.arg(&program).args(&arguments).current_dir(&host.folder);
        command.stdin(input).stdout(log).stderr(errors).env("RUST_BACKTRACE", "1");
        // The machine's proxies cannot be reached from a host.
        for name in PROXY_VARIABLES {
            command.env_remove(name);
        }
        command.envs(proxy.into_iter().flatten());
        if has_clock {
            command.envs(clock::environment(layout, host));
        }
        command.spawn().map_err(|source| Error::Program { program: "setsid".into(), source })
    };
    let mut child = match component.namespace {
        NetworkNamespace::Host => namespace::inside(host, launch)?,
        NetworkNamespace::Machine => launch()?,
    };
    let file = start_file(host, component);
    fs::write(&file, describe_start(layout, host, component)).map_err(Error::file("write", file))?;
    let file = pid_file(host, component);
    fs::write(&file, format!("{}\n", child.id())).map_err(Error::file("write", file))?;
    // Until the launchers have executed the program, `find` misses it, and a second call would start it again.
    let is_launcher = |process: &ProcessInfo| {
        process.is_alive()
            && process
                .arguments()
                .first()
                .is_none_or(|word| ["", "setsid", "sh", "unshare"].contains(&word.as_str()))
    };
    while ProcessInfo::read(child.id() as i32)
        .is_some_and(|process| is_launcher(&process) && process.state != 'T')
    {
        std::thread::sleep(std::time::Duration::from_millis(1));
    }
    if let Some(niceness) = niceness(host, component) {
        // The file is missing on kernels without automatic scheduling groups.
        let _ = fs::write(format!("/proc/{}/autogroup", child.id()), niceness);
    }
    std::thread::spawn(move || child.wait());
    Ok(())
}

/// The nice value of a component's session, unless it is the default.
fn niceness(host: &Host, component: &Component) -> Option<&'static str> {
    match host.role {
        // Without CPU time, the balancer would delay every client.
        Role::Balancer => Some(BALANCER_NICENESS),
        Role::Master if component.subcommand() == Some("all") => Some(MASTER_NICENESS),
        _ => None,
    }
}

/// Waits briefly, and fails if the component that was just started has exited.
pub(crate) fn verify_started(host: &Host, component: &Component) -> Result<()> {
    for _ in 0..15 {
        poll_pause();
    }
    if find(host, component).is_some() {
        return Ok(());
    }
    let log = host.folder.join(format!("{}.log", component.name));
    let text = fs::read_to_string(&log).unwrap_or_default();
    let words = text.lines().last().unwrap_or("nothing").to_string();
    Err(Error::Died { host: host.name.clone(), component: component.name.into(), log, words })
}

fn running(host: &Host, component: &Component) -> Result<ProcessInfo> {
    find(host, component)
        .ok_or_else(|| Error::NotRunning { host: host.name.clone(), component: component.name.into() })
}

/// Sends a signal to the component.
pub(crate) fn signal(host: &Host, component: &Component, signal: Signal) -> Result<()> {
    let found = running(host, component)?;
    kill(Pid::from_raw(found.pid), signal).map_err(Error::system(format!("signal {}", component.name)))
}

/// Kills the component (SIGKILL), if it runs, and waits until it exits.
pub(crate) fn kill_if_running(host: &Host, component: &Component) -> Result<()> {
    if state(host, component) == State::Dead {
        return Ok(());
    }
    signal(host, component, Signal::SIGKILL)?;
    wait_for_exit(host, component, 5)
}

/// One field of a component's `smaps_rollup`, such as `Pss:`, in bytes.
pub(crate) fn memory(host: &Host, component: &Component, field: &str) -> Result<u64> {
    let found = running(host, component)?;
    let file = found.folder.join("smaps_rollup");
    let text = fs::read_to_string(&file).map_err(Error::file("read", file))?;
    let kilobytes =
        text.lines().find_map(|l| l.strip_prefix(field)?.trim().strip_suffix(" kB")?.parse().ok());
    Ok(kilobytes.unwrap_or(0_u64) * 1024)
}

/// Pauses the component (SIGSTOP) and waits until the kernel reports it as stopped.
pub(crate) fn pause(host: &Host, component: &Component) -> Result<()> {
    signal(host, component, Signal::SIGSTOP)?;
    for _ in 0..250 {
        if matches!(state(host, component), State::Paused(_)) {
            return Ok(());
        }
        poll_pause();
    }
    let hint = "another process may be sending it SIGCONT".into();
    Err(Error::Timeout {
        what: format!("the pause of {} on {}", component.name, host.name),
        seconds: 5,
        hint,
    })
}

/// Waits until the component has exited, and removes its PID file.
pub fn wait_for_exit(host: &Host, component: &Component, seconds: u64) -> Result<()> {
    for _ in 0..seconds * 50 {
        if find(host, component).is_none() {
            let _ = fs::remove_file(pid_file(host, component));
            return Ok(());
        }
        poll_pause();
    }
    let hint = format!("see {}", host.folder.join(format!("{}.log", component.name)).display());
    Err(Error::Timeout { what: format!("the exit of {} on {}", component.name, host.name), seconds, hint })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cgroups_match_by_whole_path_components() {
        let check =
            |path: &str, inside: bool| assert_eq!(is_in_cgroup(path, "/trireme-a/w1"), inside, "{path}");
        check("/trireme-a/w1", true);
        check("/trireme-a/w1/kubepods/x", true);
        check("/trireme-a/w10", false);
        check("/", false);
    }

    #[test]
    fn this_process_is_seen_alive() {
        let me = ProcessInfo::read(nix::unistd::getpid().as_raw()).unwrap();
        assert!(me.is_alive() && me.network().is_some() && !me.arguments().is_empty());
    }
}
