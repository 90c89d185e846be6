//! Powers hosts off and on.

use std::fs;
use std::path::Path;
use std::time::Duration;

use super::component::{self, NetworkNamespace};
use super::disk::Cutter;
use super::layout::Layout;
use super::{api, containerd, mounts, network, on_each, process};
use crate::{Error, Host, Result};

/// Cuts the power of hosts. Their links go down first, so that no peer gets a FIN or RST. Then their disks, if they
/// have any, lose what was not synced. The namespaces stay.
pub fn poweroff(layout: &Layout, hosts: &[Host]) -> Result<()> {
    on_each(hosts, |host| {
        network::set_link(layout, host, false)?;
        fs::write(host.folder.join("off"), "").map_err(Error::file("write", host.folder.join("off")))
    })?;
    let store = |host: &Host| process::state(host, component::find(host, "store").ok()?).pid();
    let disks: Vec<_> = hosts.iter().filter_map(|host| host.disk().map(|disk| (store(host), disk))).collect();
    if !disks.is_empty() {
        Cutter::in_folder(&layout.programs())?.cut(&disks)?;
    }
    on_each(hosts, |host| {
        for component in component::of(host).filter(|r| r.namespace == NetworkNamespace::Machine) {
            process::kill_if_running(host, component)?;
        }
        process::kill_all(host)?;
        mounts::unmount_below(&host.folder)
    })
}

/// Powers a host on: clears the state that a reboot loses, keeps the files on disk, and starts the components.
pub fn poweron(layout: &Layout, host: &Host) -> Result<()> {
    clear_run_state(host)?;
    network::reset(host)?;
    network::set_link(layout, host, true)?;
    let off = host.folder.join("off");
    if off.exists() {
        fs::remove_file(&off).map_err(Error::file("remove", off))?;
    }
    component::of(host).try_for_each(|component| process::start(layout, host, component))
}

/// Whether the host is switched off.
pub fn is_off(host: &Host) -> bool {
    host.folder.join("off").exists()
}

fn clear_run_state(host: &Host) -> Result<()> {
    mounts::unmount_below(&host.folder)?;
    if let Some(disk) = host.disk() {
        disk.release()?;
        // `mount` would reuse the old loop device, whose file system is shut down.
        api::wait("the release of the disk", Duration::from_secs(20), || {
            Ok(if disk.is_attached()? {
                Err(format!("see losetup -j {}", disk.image.display()))
            } else {
                Ok(())
            })
        })?;
        disk.mount()?;
    }
    write_boot_id(host)?;
    for component in component::of(host) {
        remove(&host.folder.join(format!("{}.pid", component.name)))?;
    }
    if host.node {
        containerd::RUN_STATE.iter().try_for_each(|file| remove(&host.folder.join(file)))?;
        mounts::make_shared()?;
    }
    Ok(())
}

/// Writes a new boot ID, in the format of `/proc/sys/kernel/random/boot_id`.
pub(crate) fn write_boot_id(host: &Host) -> Result<()> {
    let file = host.folder.join("boot-id");
    fs::write(&file, format!("{}\n", uuid::Uuid::new_v4())).map_err(Error::file("write", file))
}

/// Removes a file or a folder with everything in it, if it is there.
pub fn remove(path: &Path) -> Result<()> {
    let done = match fs::symlink_metadata(path) {
        Ok(meta) if meta.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(_) => return Ok(()),
    };
    done.map_err(Error::file("remove", path))
}
