//! This machine: the one place that reads and changes what a description names.

use std::{
    fs::{self, DirBuilder, Permissions},
    os::unix::fs::{DirBuilderExt, PermissionsExt},
    path::{Path, PathBuf},
    time::Duration,
};

use host_base::{
    Error, Result,
    os::{address, exec, files, locks},
    sha256_hex,
};
use host_config::{
    balancer::{self, KEEPALIVED_UNIT},
    components::Host,
    options::Options,
    paths::{HostPaths, ROOT_KUBECONFIG},
    runtime::Runtime,
    setup::Setup,
    sources::Sources,
    units::{self, Unit},
};
use pki::{Kubeconfig, Mode};
use process::Limit;

use super::{
    Machine,
    containerd::Setting,
    plan::{Action, Observed},
    render::{Description, Facts, File, Link, Part, Reader},
    runtime::{self, Stage, Tuning},
};
use crate::{
    cleanup, cni, drop_ins, durable, http_proxy,
    inventory::has_nvidia,
    kernel, keys,
    records::setup,
    registries,
    runtime::{
        NodeRuntime, Preparation, cni_plugins, containerd,
        containerd_config::{self, Config},
        docker_logs::{self, DaemonFile},
    },
    sources, tunables,
};

/// The lock and the journal. They are in memory, because a boot makes every program read its files.
pub const STATE_DIR: &str = "/run/trireme-host";
/// The longest time for a program, and for another command to release the lock. systemd gives a unit 90 s to stop, and
/// as long to start.
const TIMEOUT: Duration = Duration::from_secs(200);
const HOST_LOCK: &str = "host.lock";

fn state_file(name: &str) -> Result<PathBuf> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(STATE_DIR);
    created.map(|()| Path::new(STATE_DIR).join(name)).map_err(Error::file("create", STATE_DIR))
}

/// Locks a file in [`STATE_DIR`] until it is closed; `None` if another process has it.
pub fn state_lock(name: &str) -> Result<Option<fs::File>> {
    locks::try_take(&state_file(name)?)
}

/// The right to change this host.
pub struct Lock {
    _file: fs::File,
}

impl Lock {
    /// `None` if another process has it.
    pub fn try_take() -> Result<Option<Self>> {
        Ok(state_lock(HOST_LOCK)?.map(|_file| Self { _file }))
    }

    pub fn wait() -> Result<Self> {
        Self::named(HOST_LOCK)
    }

    pub(super) fn named(name: &str) -> Result<Self> {
        Ok(Self { _file: locks::take_within(&state_file(name)?, TIMEOUT)? })
    }

    pub(super) fn wait_for(limit: Duration) -> Result<Self> {
        Ok(Self { _file: locks::take_within(&state_file(HOST_LOCK)?, limit)? })
    }
}

pub(super) struct System<'a> {
    /// Restarts a unit, and waits until it works.
    pub(super) restart: &'a dyn Fn(Unit) -> Result<()>,
}

impl Default for System<'_> {
    fn default() -> Self {
        Self { restart: &|unit| systemctl(&["restart", unit.name()]) }
    }
}

impl Machine for System<'_> {
    fn facts(&self, setup: &Setup) -> Result<Facts> {
        let host = &setup.host;
        let has_virtual_ip = balancer::unit_names(setup).contains(&KEEPALIVED_UNIT);
        Ok(Facts {
            program: exec::installed_program()?,
            keepalived: exec::find("keepalived").unwrap_or_else(|| "/usr/sbin/keepalived".into()),
            interface: if has_virtual_ip { address::interface(host.address)? } else { String::new() },
            uplinks: kernel::Uplinks::read(Path::new("/")),
            drop_ins: drop_ins::needed(host).collect(),
            authority: sha256_hex(&fs::read(host.paths.ca_cert()).unwrap_or_default()),
            has_encryption_config: setup::has_encryption_config(setup),
            kubelet_config: extensible_kubelet_config(host),
            resolvers: address::resolvers().into(),
        })
    }

    fn runtime_facts(&self, Setup { host, .. }: &Setup, options: &Options, stage: Stage) -> runtime::Facts {
        let containerd =
            if host.runtime == Runtime::Containerd { Config::read() } else { Ok(Config::default()) };
        let containerd = containerd.map_err(|error| error.with_cause());
        let config = containerd.clone().unwrap_or_default();
        let tuning = || Tuning {
            has_nvidia: has_nvidia(host.runtime),
            has_former_limit: host.runtime == Runtime::Containerd && drop_ins::has_former_limit(),
            sysctls: tunables::wanted(Path::new("/")).collect(),
            docker: DaemonFile::read(host),
        };
        runtime::Facts {
            subnet: http_proxy::subnet(host.address),
            registries: registries::resolve(&options.registries, host.runtime),
            registry_files: registries::present(host, &config),
            cni: cni::examine(Path::new(cni_plugins::DEFAULT), &containerd::cni_directories(&config.dump)),
            containerd,
            preparation: if stage == Stage::Setup {
                NodeRuntime::of(host).preparation()
            } else {
                Preparation::default()
            },
            tuning: if stage == Stage::Start { tuning() } else { Tuning::default() },
        }
    }

    fn observe(&self, wanted: &Description) -> Observed {
        let root = Path::new("/");
        let mut found = Observed::default();
        for path in
            wanted.files.iter().map(|file| &file.path).chain(&wanted.private).filter(|path| path.exists())
        {
            found.files.insert(path.clone(), fs::read_to_string(path).unwrap_or_default());
            found.private.extend(is_private(path).then(|| path.clone()));
        }
        found
            .modules
            .extend(wanted.modules.iter().filter(|name| kernel::unloaded(root).all(|one| one != **name)));
        if let Some(certificates) = &wanted.certificates {
            found.outdated = pki::outdated(certificates);
            found.has_root_copy =
                cleanup::root_kubeconfig_copy(&HostPaths::with_config(&certificates.dir)).is_some();
        }
        for (name, _) in &wanted.sysctls {
            found.sysctls.extend(kernel::value(root, name).map(|value| (name.clone(), value)));
        }
        let mut names = wanted.running.clone();
        for reader in wanted.all_readers() {
            found.stale.extend(mark(reader).exists().then_some(reader));
            if let Reader::Unit(name) = reader
                && !names.contains(&name)
            {
                names.push(name);
            }
        }
        let edits_docker = wanted.files.iter().any(|file| file.reader == Some(Reader::IdleDocker));
        found.is_docker_idle =
            (edits_docker || found.stale.contains(&Reader::IdleDocker)) && docker_logs::is_idle();
        if names.is_empty() {
            return found;
        }
        // Without an answer no unit counts as active, and the first action on one reports the cause.
        let states = process::output("systemctl", &[&["is-active"], &names[..]].concat(), Limit::BRIEF);
        let states = states.map(|output| output.text()).unwrap_or_default();
        for (name, state) in names.into_iter().zip(states.lines()) {
            found.active.extend(matches!(state, "active" | "reloading").then_some(name));
            found.enabled.extend(units::file("multi-user.target.wants").join(name).exists().then_some(name));
        }
        found
    }

    fn perform(&mut self, host: &Host, action: &Action) -> Result<()> {
        match action {
            Action::MarkStale(reader) => {
                let note =
                    if *reader == Reader::RootKubeconfig { root_kubeconfig_hash() } else { String::new() };
                write_in_place(state_file(&mark_name(*reader))?, &note)
            }
            Action::Update(File { path, text: Some(text), is_secret, .. }) => Ok(pki::write(
                path,
                text,
                if *is_secret || is_private(path) { Mode::Secret } else { Mode::Public },
            )?),
            Action::Update(File { path, part: Part::RuntimeFolder, .. }) => {
                files::remove_with_empty_folder(path)
            }
            Action::Update(File { path, .. }) => files::remove(path),
            Action::Edit(setting) => edit(*setting, host),
            Action::Link(Link { path, target, .. }) => cni_plugins::link(path, target),
            Action::Issue(wanted, _) => Ok(pki::ensure_host(wanted)?),
            Action::Refuse(why) | Action::Warn(why) => Err(Error::Refused(why.clone())),
            Action::Restrict(path) => fs::set_permissions(path, Permissions::from_mode(0o600))
                .map_err(Error::file("restrict", path)),
            Action::LoadModule(name) => run("modprobe", &[name]),
            Action::SetSysctl(name, value) => write_in_place(Path::new("/proc/sys").join(name), value),
            Action::Reload(reader) => reload(*reader, host).and_then(|()| files::remove(&mark(*reader))),
            Action::Unmark(reader) => files::remove(&mark(*reader)),
            Action::Start(units) => systemctl(&[&["enable", "--quiet", "--now"], &units[..]].concat()),
            // A unit on a read-only disk cannot be disabled, and must still stop.
            Action::Stop(unit) => systemctl(&["disable", "--quiet", unit]).and(systemctl(&["stop", unit])),
            Action::Restart(unit) => (self.restart)(*unit),
            Action::Sync => durable::sync(),
        }
    }
}

fn systemctl(arguments: &[&str]) -> Result<()> {
    run("systemctl", arguments)
}

fn run(program: &str, arguments: &[&str]) -> Result<()> {
    Ok(process::run(program, arguments, Limit::Total(TIMEOUT)).map(drop)?)
}

fn edit(setting: Setting, host: &Host) -> Result<()> {
    let config = Config::read()?;
    let is_safe = setting != Setting::SystemdDriver || !containerd::has_pods(&host.paths.runtime);
    if is_safe
        && let Some(text) = setting.edit(&config)
        && containerd_config::replace(&text, |dump| setting.has_effect(&config, dump))?
    {
        return Ok(());
    }
    Err(Error::Refused(setting.refusal()))
}

fn reload(reader: Reader, host: &Host) -> Result<()> {
    // The runtime's unit may have a new drop-in.
    let restart = |words: &[&str]| systemctl(&["daemon-reload"]).and_then(|()| systemctl(words));
    let admin = host.paths.admin_conf();
    let read_admin = || fs::read_to_string(&admin).map_err(Error::file("read", &admin));
    match reader {
        Reader::Systemd => systemctl(&["daemon-reload"]),
        Reader::Unit(unit) => systemctl(&["try-reload-or-restart", unit]),
        // The containers keep running. Some of Docker's units require it, and a restart of Docker would stop theirs.
        Reader::Containerd => restart(&["restart", "--job-mode=ignore-requirements", "containerd"]),
        Reader::Docker | Reader::IdleDocker => restart(&["try-restart", "docker"]),
        // The operator may have replaced the copy since an interrupted run.
        Reader::RootKubeconfig if fs::read_to_string(mark(reader)).ok() != Some(root_kubeconfig_hash()) => {
            Ok(())
        }
        Reader::RootKubeconfig => Ok(pki::write(Path::new(ROOT_KUBECONFIG), &read_admin()?, Mode::Secret)?),
        Reader::Bootstrap => {
            let pki = host.paths.pki();
            keys::check_usable(&pki, false)?;
            let damaged =
                || Error::Refused(format!("{} names no cluster: restore it from a backup", admin.display()));
            let (endpoint, _) = Kubeconfig::parse_cluster(&read_admin()?).ok_or_else(damaged)?;
            let user = format!("system:node:{}", host.name);
            let kubeconfig = pki::user(&pki, &endpoint, &user, &["system:nodes".into()])?;
            Ok(kubeconfig.write(&host.paths.bootstrap_conf())?)
        }
    }
}

fn root_kubeconfig_hash() -> String {
    sha256_hex(&fs::read(ROOT_KUBECONFIG).unwrap_or_default())
}

/// A program's file in the journal.
fn mark(reader: Reader) -> PathBuf {
    Path::new(STATE_DIR).join(mark_name(reader))
}

fn mark_name(reader: Reader) -> String {
    format!("reload-{}", reader.name())
}

fn is_private(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|found| found.permissions().mode() & 0o777 == 0o600)
}

fn write_in_place(path: PathBuf, text: &str) -> Result<()> {
    fs::write(&path, text).map_err(Error::file("write", path))
}

/// The text of the kubelet's file, unless it is a link or has drop-ins, whose settings a default could contradict.
fn extensible_kubelet_config(host: &Host) -> Option<String> {
    let Sources { config } = sources::read().ok()?;
    if !host.is_node() || host.paths.kubelet_yaml().is_symlink() || config.contains("config-dir") {
        return None;
    }
    fs::read_to_string(host.paths.kubelet_yaml()).ok()
}
