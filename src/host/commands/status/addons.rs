//! `trireme doctor`'s check of add-ons: the masters' manifests, Traefik's nodes and sites, and the grant for nodes of
//! earlier releases.

use cluster::{
    addons::{Records, grants, ingress::TRUSTED_WORKERS},
    sites,
};
use host_base::{Error, Result, printable};
use host_config::settings::{Hardening, Ingress};
use k8s_openapi::api::{core::v1::Node, rbac::v1::ClusterRoleBinding};
use kube::{Api, Client, api::ListParams};
use meta::rules::{hosts::MASTER_LABEL, load_balancer::EXCLUDED};

use super::{
    context::{Cluster, Context},
    doctor,
    problem::{Outcome, problem},
};

pub(super) fn examine(context: &Context, cluster: &Cluster<'_>) -> Result<Outcome> {
    let records = context.block_on(Records::read(&cluster.client, &context.setup.host))?;
    let mut problems = doctor::addon_problems(&records);
    let settings = &context.setup.cluster.settings;
    if settings.ingress == Ingress::Traefik
        && settings.hardening != Hardening::None
        && !records.has_file_for("DaemonSet.apps kube-system/traefik")
        && !context.block_on(has_ingress_node(&cluster.client))?
    {
        let what = "no Node can serve Traefik: the masters are no Nodes, or are excluded from load balancers";
        let remedy = format!(
            "choose workers that may read the sites' keys: kubectl label node NODE {TRUSTED_WORKERS}"
        );
        problems.push(problem("cluster", what, None, remedy));
    }
    let mut summary = context.block_on(grant_note(&cluster.client))?;
    summary += &context.block_on(sites::notes(&cluster.client, settings))?;
    Ok(Outcome { problems, summary, ..Outcome::default() })
}

async fn has_ingress_node(client: &Client) -> Result<bool> {
    for trusted in [MASTER_LABEL, TRUSTED_WORKERS] {
        let selector = ListParams::default().labels(&format!("{trusted},!{EXCLUDED}"));
        let nodes = Api::<Node>::all(client.clone()).list_metadata(&selector).await;
        if !nodes.map_err(Error::api("list nodes"))?.items.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The grant is usual during an upgrade, so this is only a note.
async fn grant_note(client: &Client) -> Result<String> {
    let binding = Api::<ClusterRoleBinding>::all(client.clone()).get_opt(grants::FORMER).await;
    let binding = binding.map_err(Error::api(format!("read the ClusterRoleBinding {}", grants::FORMER)))?;
    let subjects = binding.and_then(|binding| binding.subjects).unwrap_or_default();
    let nodes: Vec<&str> =
        subjects.iter().filter_map(|subject| subject.name.strip_prefix("system:node:")).collect();
    if nodes.is_empty() {
        return Ok(String::new());
    }
    Ok(format!(
        "\nThese nodes report a release before 1.0.0, and so can still read all pods: {}. Upgrade or remove them.\n",
        printable(&nodes.join(", "))
    ))
}
