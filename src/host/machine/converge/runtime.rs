//! The description of a node's container runtime: its registries, proxy, CNI programs and settings. Pure.
//!
//! Invariant: of the files that the operator shares, only the named settings change.

use std::{collections::BTreeMap, path::PathBuf};

use host_config::{
    options::Options, paths::RUNTIME_PROXY_FILE, runtime::Runtime, settings::NetworkPlugin, setup::Setup,
};
use ipnet::IpNet;

use super::{
    containerd::Setting,
    render::{Description, File, Link, Part, Reader, file},
};
use crate::{
    cni::{self, Directory},
    http_proxy,
    registries::{self, Resolved, config_path},
    runtime::{Preparation, cni_plugins::DEFAULT, containerd_config::Config, docker_logs::DaemonFile},
};

/// The occasion on which a runtime is brought to its description.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Stage {
    /// The host becomes a node. Only now may the cgroup driver change, and the runtime is started.
    Setup,
    /// The kubelet's unit starts, with the options that it has accepted.
    Start,
    /// The host has left its cluster.
    Removal,
}

/// The properties of a machine on which the description of its runtime depends.
pub(super) struct Facts {
    /// The subnet of the host's address.
    pub(super) subnet: IpNet,
    /// The option `registries` with the files that it names, or the reason why it is invalid.
    pub(super) registries: Result<Vec<Resolved>, String>,
    /// The files at the places of registries' files, whoever has written them.
    pub(super) registry_files: BTreeMap<PathBuf, String>,
    /// containerd's configuration, or the reason why it is unknown. It is empty for another runtime.
    pub(super) containerd: Result<Config, String>,
    pub(super) cni: Directory,
    /// Empty but at [`Stage::Setup`].
    pub(super) preparation: Preparation,
    /// Empty but at [`Stage::Start`].
    pub(super) tuning: Tuning,
}

/// The facts that matter only to a kubelet that is about to start.
#[derive(Default)]
pub(super) struct Tuning {
    pub(super) has_nvidia: bool,
    /// Whether containerd runs with another limit of open files than its unit has.
    pub(super) has_former_limit: bool,
    pub(super) sysctls: Vec<(String, String)>,
    /// Docker's file, if Docker takes the options of logs from it.
    pub(super) docker: Option<DaemonFile>,
}

pub(super) fn render(setup: &Setup, options: &Options, stage: Stage, facts: Facts) -> Description {
    let mut all = Description::default();
    let runtime = setup.host.runtime;
    network(&mut all, setup, stage, &facts.cni);
    if let Err(why) = registries(&mut all, setup, &facts) {
        all.refusals.push(why);
    }
    match runtime {
        Runtime::Containerd => proxy(&mut all, Reader::Containerd, setup, options, facts.subnet),
        Runtime::Docker => {
            proxy(&mut all, Reader::Docker, setup, options, facts.subnet);
            all.readers.push(Reader::IdleDocker);
        }
        Runtime::Other => {}
    }

    let Preparation { units, plugins, changes_driver } = facts.preparation;
    all.running = units;
    all.links.extend(plugins.into_iter().map(|(path, target)| Link { path, target, is_needed: true }));
    all.settings.extend(changes_driver.then_some(Setting::SystemdDriver));

    let Tuning { has_nvidia, has_former_limit, sysctls, docker } = facts.tuning;
    all.sysctls = sysctls;
    all.outdated.extend(has_former_limit.then_some(Reader::Containerd));
    // This follows the driver, which NVIDIA's runtime must share.
    if stage == Stage::Start && runtime == Runtime::Containerd {
        all.settings.push(Setting::Devices { has_nvidia });
    }
    if let Some(docker) = docker
        && let text @ Some(_) = docker.with_limits()
    {
        let daemon = file(docker.path, Part::Runtime, Some(Reader::IdleDocker));
        all.files.push(File { text, is_secret: docker.is_private, ..daemon });
    }
    all.settings.retain(|setting| facts.containerd.as_ref().is_ok_and(|config| setting.is_missing(config)));
    all
}

/// Lets containerd find the programs of network plugins, and removes Trireme's network if one replaces it.
fn network(all: &mut Description, setup: &Setup, stage: Stage, directory: &Directory) {
    // Trireme's network needs no link, and `doctor` finds a chained plugin that does.
    let is_needed = setup.cluster.settings.network_plugin != NetworkPlugin::Trireme;
    all.files.extend(is_needed.then(|| file(cni::own_file(&setup.host), Part::Runtime, None)));
    match directory {
        _ if stage == Stage::Removal => {}
        Directory::Free(target) => all.links.push(Link { path: DEFAULT.into(), target: target.clone(), is_needed }),
        Directory::Occupied if is_needed => all.warnings.push(format!(
            "containerd does not search {DEFAULT}, where network plugins install their programs. Move its files into \
             containerd's bin_dir, then run 'trireme config apply'"
        )),
        Directory::Occupied | Directory::Searched => {}
    }
}

/// The runtime reads these files at each pull. They all stay as they are if the option is invalid.
fn registries(all: &mut Description, setup: &Setup, facts: &Facts) -> Result<(), String> {
    let host = &setup.host;
    let credentials = registries::credentials_file(host);
    let config = facts.containerd.clone().unwrap_or_default();
    let wanted = registries::texts(host, &config, facts.registries.as_ref()?);
    let former = facts.registry_files.keys().filter(|path| !wanted.contains_key(*path));
    // The credentials need no containerd, so a reset removes them also if that is broken.
    for path in former.chain(wanted.keys()).filter(|path| facts.containerd.is_ok() || **path == credentials) {
        let text = wanted.get(path).cloned();
        if facts.registry_files.get(path).is_none_or(|present| registries::is_ours(present)) {
            let part = if *path == credentials { Part::Runtime } else { Part::RuntimeFolder };
            all.files.push(File { text, is_secret: true, ..file(path, part, None) });
        } else if text.is_some() {
            all.refusals.push(format!(
                "{} was not written by Trireme: remove it, or remove the same settings from the option registries",
                path.display()
            ));
        }
    }
    if host.runtime != Runtime::Containerd {
        return Ok(());
    }
    let dump = &facts.containerd.as_ref()?.dump;
    if wanted.keys().all(|path| *path == credentials) {
        all.settings.push(Setting::NoConfigPath);
    } else if config_path::folder(dump).is_none() && config_path::has_old_settings(dump) {
        let why = "containerd accepts it only without registry.mirrors and registry.configs.*.tls";
        all.refusals.push(config_path::refusal(why));
    } else {
        all.settings.push(Setting::ConfigPath);
    }
    Ok(())
}

fn proxy(all: &mut Description, reader: Reader, setup: &Setup, options: &Options, subnet: IpNet) {
    let variables = http_proxy::environment(&setup.cluster, subnet, options);
    let (path, text) = http_proxy::drop_in(reader.name());
    let text = variables.is_some().then_some(text);
    all.files.push(File {
        text: variables,
        is_secret: true,
        ..file(RUNTIME_PROXY_FILE, Part::Runtime, Some(reader))
    });
    all.files.push(File { text, ..file(path, Part::RuntimeFolder, Some(reader)) });
}
