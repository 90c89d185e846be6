//! Checks that the claims which want a standby are protected, names the choice for those that wait, and reports their lags.

use host_base::{Result, printable};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::Api;
use volume_manager::{context::list, standbys::condition, survey::Survey};
use volume_model::{Outage, World, outage, protection};

use super::{
    context::{Cluster, Context},
    problem::{Outcome, problem, some_of},
    volumes::RETRY,
};

pub(super) fn examine(context: &Context, cluster: &Cluster<'_>) -> Result<Outcome> {
    let client = &cluster.client;
    // A survey queries every kubelet.
    let claims = context.block_on(list(Api::<PersistentVolumeClaim>::all(client.clone())))?;
    if claims.iter().all(|claim| condition(claim).is_none()) {
        return Ok(Outcome::default());
    }
    let mut survey = context.block_on(Box::pin(Survey::take(client)))?;
    context.block_on(survey.add_pods_of_standbys(client))?;
    Ok(evaluate(&survey.world))
}

fn evaluate(world: &World) -> Outcome {
    let mut outcome = Outcome::default();
    let mut lags = Vec::new();
    for volume in world.volumes.values() {
        let claim = volume.claim_name();
        lags.extend(world.lag(volume).map(|lag| (lag, claim)));
        if let Some(Outage { cause, advice }) = outage(world, volume) {
            let what = printable(&format!("the pods of the claim {claim} wait: {cause}"));
            outcome.problems.push(problem(&volume.record.at.host, what, None, printable(&advice)));
        } else if let Some(Err(why)) = protection(world, volume) {
            let what = printable(&format!("the claim {claim} is unprotected: {why}"));
            outcome.problems.push(problem(&volume.record.at.host, what, None, RETRY));
        }
    }
    lags.sort();
    let lags: Vec<String> =
        lags.iter().rev().map(|(lag, claim)| format!("{claim} by {} s", lag.as_secs())).collect();
    if !lags.is_empty() {
        outcome.summary = format!("The standbys of these claims are behind: {}.\n", some_of(&lags));
    }
    outcome
}
