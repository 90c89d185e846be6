//! `trireme doctor`'s check of add-ons: the masters' manifests, and Traefik's nodes and sites.

use cluster::{
    addons::{Records, ingress::TRUSTED_WORKERS},
    sites,
};
use host_base::{Error, Result};
use host_config::settings::{Hardening, Ingress};
use k8s_openapi::api::core::v1::Node;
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
    let summary = context.block_on(sites::notes(&cluster.client, settings))?;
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
