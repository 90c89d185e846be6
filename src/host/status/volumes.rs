//! Asks the kubelets whether the folders of bound local volumes exist.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, stream};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use kube::{Api, Client, ResourceExt, api::ListParams};

use super::{
    collect::QUERY_TIMEOUT,
    context::{Cluster, Context},
    deadline::{Answer, ask},
    problem::{Outcome, printable, problem, some_of},
};
use crate::{
    Error, Result,
    cluster::{
        conflicts::is_ready,
        volumes::{Directory, directory},
    },
};

const PROVISIONER: (&str, &str) = ("pv.kubernetes.io/provisioned-by", "trireme.io/local");
/// The annotation with the UID of the claim that a volume was provisioned for.
const PROVISIONED_FOR: &str = "trireme.io/provisioned-for";
/// The condition of a claim whose folder has existed.
const CREATED: &str = "trireme.io/DirectoryCreated";
const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";
const MAX_CONCURRENT_REQUESTS: usize = 100;

/// A bound local volume whose folder must exist.
struct Volume<'a> {
    name: &'a str,
    /// The claim's namespace and name.
    claim: String,
    path: &'a str,
    /// The value of its Node's [`HOSTNAME_LABEL`].
    host: &'a str,
}

enum State {
    Present,
    Kept,
    Missing,
    NotMounted,
    /// The Node was deleted.
    WithoutNode,
}

pub(super) fn examine(context: &Context, cluster: &Cluster<'_>) -> Result<Outcome> {
    let (all, client) = (ListParams::default(), &cluster.client);
    let (volumes, claims) = (Api::<PersistentVolume>::all(client.clone()), Api::all(client.clone()));
    let lists = context.block_on(async { tokio::try_join!(volumes.list(&all), claims.list(&all)) });
    let (volumes, claims) = lists.map_err(Error::api("list volumes and claims"))?;
    let claims: BTreeMap<_, &PersistentVolumeClaim> =
        claims.iter().map(|claim: &PersistentVolumeClaim| (claim.uid(), claim)).collect();
    let nodes: BTreeMap<_, &Node> = cluster
        .nodes
        .iter()
        .filter_map(|node| Some((node.labels().get(HOSTNAME_LABEL)?.as_str(), node)))
        .collect();
    let client = context.block_on(context.client(None))?;
    let query = async |volume: Volume<'_>| match nodes.get(volume.host) {
        None => Some(Ok(State::WithoutNode)),
        // A Node that is not Ready has its own problem.
        Some(node) if !is_ready(node) => None,
        Some(node) => {
            Some(ask(QUERY_TIMEOUT.min(context.time_left()), state(&client, node, volume.name)).await)
        }
    };
    let used = || volumes.iter().filter_map(|volume| used(volume, &claims));
    let states: Vec<_> =
        context.block_on(stream::iter(used().map(&query)).buffered(MAX_CONCURRENT_REQUESTS).collect());
    Ok(evaluate(used().zip(states).filter_map(|(volume, state)| Some((volume, state?)))))
}

/// A local volume that is bound, and that a pod has used. The folder of any other is made on its first use.
fn used<'a>(
    volume: &'a PersistentVolume,
    claims: &BTreeMap<Option<String>, &PersistentVolumeClaim>,
) -> Option<Volume<'a>> {
    volume.annotations().get(PROVISIONER.0).filter(|name| *name == PROVISIONER.1)?;
    let spec = volume.spec.as_ref()?;
    let claim = claims.get(&spec.claim_ref.as_ref()?.uid)?;
    let mut conditions = claim.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let is_new = volume.annotations().get(PROVISIONED_FOR) == claim.metadata.uid.as_ref()
        && !conditions.any(|condition| condition.type_ == CREATED);
    let terms = &spec.node_affinity.as_ref()?.required.as_ref()?.node_selector_terms;
    let mut tests = terms.iter().flat_map(|term| term.match_expressions.iter().flatten());
    let found = Volume {
        name: volume.metadata.name.as_deref()?,
        claim: format!("{}/{}", claim.namespace()?, claim.name_any()),
        path: &spec.local.as_ref()?.path,
        host: tests.find(|test| test.key == HOSTNAME_LABEL)?.values.as_ref()?.first()?,
    };
    (!is_new).then_some(found)
}

async fn state(client: &Client, node: &Node, volume: &str) -> Result<State> {
    Ok(match directory(client, &node.name_any(), volume).await? {
        Directory::Present => State::Present,
        Directory::Kept => State::Kept,
        Directory::Missing => State::Missing,
        Directory::NotMounted => State::NotMounted,
    })
}

fn evaluate<'a>(states: impl Iterator<Item = (Volume<'a>, Answer<State>)>) -> Outcome {
    let (mut outcome, mut unknown, mut last_reason) = (Outcome::default(), BTreeSet::new(), String::new());
    for (Volume { name, claim, path, host }, state) in states {
        let (what, remedy) = match state {
            Ok(State::Present) => continue,
            Ok(State::Kept) => (
                "was deleted, and its node keeps the data only for a while".into(),
                "start a pod with the claim, which takes them back",
            ),
            Ok(State::Missing) => (
                format!("is missing: there is no folder {path}"),
                "mount its disk, or put the folder back from your backup; its pods wait for that. An empty folder \
                 starts them without their data",
            ),
            Ok(State::NotMounted) => (
                format!("is on a disk that is not mounted: {path}"),
                "mount the disk there; its pods wait for that",
            ),
            Ok(State::WithoutNode) => (
                format!("is on a host that has no Node; its data may still be in {path} there"),
                "run systemctl restart kubelet there, or join that host again under its name if it has left. Keep the \
                 claim, and copy the folder before you reset the host",
            ),
            Err(why) => {
                unknown.insert(printable(host));
                last_reason = why;
                continue;
            }
        };
        let what = printable(&format!("the local volume {name} of the claim {claim} {what}"));
        outcome.problems.push(problem(&printable(host), what, None, remedy));
    }
    if !unknown.is_empty() {
        let hosts = some_of(&Vec::from_iter(unknown));
        outcome.add(Outcome::incomplete(format!("the local volumes of {hosts}: {last_reason}")));
    }
    outcome
}
