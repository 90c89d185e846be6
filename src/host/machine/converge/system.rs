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
    setup::Setup,
    sources::Sources,
    units::{self, Unit},
};
use pki::Mode;
use process::Limit;

use super::{
    Machine,
    plan::{Action, Observed},
    render::{Description, Facts, File, Reader},
};
use crate::{drop_ins, durable, kernel, records::setup, sources};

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
        Self::wait_for(TIMEOUT)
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
            interface: if has_virtual_ip { address::interface(host.address)? } else { String::new() },
            uplinks: kernel::Uplinks::read(Path::new("/")),
            drop_ins: drop_ins::needed(host).collect(),
            authority: sha256_hex(&fs::read(host.paths.ca_cert()).unwrap_or_default()),
            has_encryption_config: setup::has_encryption_config(setup),
            kubelet_config: extensible_kubelet_config(host),
        })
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
        found.modules =
            kernel::modules().filter(|name| kernel::unloaded(root).all(|one| one != *name)).collect();
        for (name, _) in &wanted.sysctls {
            found.sysctls.extend(kernel::value(root, name).map(|value| (name.clone(), value)));
        }
        let mut names = wanted.running.clone();
        for reader in wanted.files.iter().filter_map(|file| file.reader) {
            found.stale.extend(mark(reader).exists().then_some(reader));
            if let Reader::Unit(name) = reader
                && !names.contains(&name)
            {
                names.push(name);
            }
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

    fn perform(&mut self, action: &Action) -> Result<()> {
        match action {
            Action::MarkStale(reader) => write_in_place(mark(*reader), ""),
            Action::Update(File { path, text: Some(text), .. }) => {
                Ok(pki::write(path, text, if is_private(path) { Mode::Secret } else { Mode::Public })?)
            }
            Action::Update(File { path, text: None, .. }) => files::remove(path),
            Action::Restrict(path) => fs::set_permissions(path, Permissions::from_mode(0o600))
                .map_err(Error::file("restrict", path)),
            Action::LoadModule(name) => run("modprobe", &[name]),
            Action::SetSysctl(name, value) => write_in_place(Path::new("/proc/sys").join(name), value),
            Action::Reload(reader) => {
                match reader {
                    Reader::Systemd => systemctl(&["daemon-reload"])?,
                    Reader::Unit(unit) => systemctl(&["try-reload-or-restart", unit])?,
                }
                files::remove(&mark(*reader))
            }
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

/// A program's file in the journal.
fn mark(reader: Reader) -> PathBuf {
    let name = if let Reader::Unit(name) = reader { name } else { "systemd" };
    Path::new(STATE_DIR).join(format!("reload-{name}"))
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
