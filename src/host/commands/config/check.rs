//! `trireme config check`: the errors, warnings and notes on a host's files.

use std::{
    net::{IpAddr, Ipv4Addr},
    path::Path,
};

use cluster::{api, nodes};
use host_base::{Error, Result, os::address};
use host_config::{
    components::{Cluster, Role},
    options::{Options, endpoint_url},
    paths::CONFIG,
    setup::Setup,
    sources::Sources,
    table,
};
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use machine::{
    records::{applied::Applied, setup},
    sources,
};

use crate::{
    launch::{check, command_line},
    status,
};

pub(super) fn check_files(file: Option<&Path>) -> Result<String> {
    let sources = file.map_or_else(sources::for_command, sources::with_config)?;
    let name = file.unwrap_or(Path::new(CONFIG)).display().to_string();
    let options = sources.options().unwrap_or_default();
    let setup = if setup::exists() { setup::read()? } else { planned_setup(&options) };
    let config_errors = validate(&sources, &setup, &[]);
    if !config_errors.is_empty() {
        let listed = check::format_errors(&config_errors).replace(CONFIG, &name);
        return Err(Error::Refused(format!("the configuration is invalid:\n{listed}")));
    }
    if setup::exists() {
        check::kubelet_files(&setup)?;
    }
    let mut notes = [unapplied(&sources, &setup), warnings(&options, &setup)].concat();
    if !Path::new(&name).exists() {
        notes.push(format!("note: there is no {name}, so the defaults apply"));
    }
    Ok(notes.iter().map(|note| format!("{note}\n")).collect::<String>() + "The configuration is valid.\n")
}

/// A note for each of the file's cluster options whose value the cluster does not have.
pub(super) fn unapplied(sources: &Sources, setup: &Setup) -> Vec<String> {
    let settings = &setup.cluster.settings;
    let wanted =
        table::overlay(settings, &sources.options().unwrap_or_default(), Applied::default().edited(sources));
    let edited = Applied::read(setup).edited(sources);
    let notes = table::differences(settings, &wanted).into_iter().map(|one| {
        let name = one.key.name;
        let remedy = match setup.host.role() {
            Role::Worker => "Only a master can change it",
            Role::Master if edited.iter().any(|key| key.name == name) => "trireme config apply changes it",
            Role::Master if name == "tls-san" => {
                "This master's certificate has both. Only an edited key is applied to the cluster"
            }
            Role::Master => "Only an edited key is applied: remove it, or run trireme config apply --force",
        };
        format!("note: the file has {name} {}, and the cluster has {}. {remedy}", one.new, one.old)
    });
    notes.collect()
}

/// All errors in the files. `nodes` has the names and addresses of the cluster's Nodes.
pub(super) fn validate(
    sources: &Sources,
    setup: &Setup,
    nodes: &[(String, IpAddr)],
) -> Vec<check::ConfigError> {
    let mut found = check::validate_for_command(sources, setup, &check::parse_strictly);
    let options = sources.options().unwrap_or_default();
    // A host without kubeconfigs has no endpoint to contradict.
    let own = || options.endpoint.as_ref().and_then(|text| endpoint_url(text).ok());
    let endpoint = api::shared_endpoint(setup).ok().filter(|_| setup::exists()).unwrap_or_else(own);
    found.extend(
        check::validate_addresses(&options, setup, endpoint.as_deref()).iter().map(|one| one.locate(sources)),
    );
    if !options.load_balancer_addresses.is_empty() {
        found.extend(check::pool::conflicts(setup, &options, nodes).iter().map(|one| one.locate(sources)));
    }
    found
}

pub(super) fn warnings(options: &Options, setup: &Setup) -> Vec<String> {
    let ignored = table::given(options).filter(|key| !key.applies_to(&setup.host));
    let ignored = ignored.map(|key| format!("note: {} has no effect on a host with this role", key.name));
    let far = check::pool::unreachable(options, &address::subnets());
    far.iter().map(|text| format!("warning: {text}")).chain(ignored).collect()
}

/// A note for each taint of the options that this host's Node lacks. A kubelet may not change its Node's taints.
pub(super) async fn missing_taints(options: &Options, setup: &Setup) -> Vec<String> {
    let mut wanted = command_line::taints(options);
    if wanted.is_empty() || !setup.host.is_node() {
        return Vec::new();
    }
    let Ok(node) = nodes::ready_node(setup).await else { return Vec::new() };
    let present = node.spec.and_then(|spec| spec.taints).unwrap_or_default();
    wanted.retain(|taint| present.iter().all(|one| taint.split(['=', ':']).next() != Some(&one.key)));
    let name = &setup.host.name;
    let note = |taint| {
        format!("note: a Node gets taints only when it registers: run kubectl taint node {name} {taint}\n")
    };
    wanted.iter().map(note).collect()
}

/// The names and addresses of the Nodes; none if the API does not answer, or if this host is no master.
pub(super) async fn node_addresses(setup: &Setup) -> Option<Vec<(String, IpAddr)>> {
    let nodes = status::list_nodes(setup).await.ok()?;
    let of = |node: &Node| {
        let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
        addresses.filter_map(|one| Some((node.name_any(), one.address.parse().ok()?))).collect::<Vec<_>>()
    };
    Some(nodes.iter().flat_map(of).collect())
}

/// Returns the setup that `init` would create. It is used to validate the configuration of a host that is not
/// set up yet.
fn planned_setup(options: &Options) -> Setup {
    let name = options.name.as_deref().unwrap_or("master").trim().to_owned();
    Setup {
        cluster: Cluster { settings: options.new_cluster_settings(), ..Cluster::default() },
        host: options.host(Role::Master, name, options.address.unwrap_or(Ipv4Addr::LOCALHOST.into())),
    }
}
