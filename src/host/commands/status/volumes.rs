//! Checks bound local volumes: whether their folders exist and have space, and whether their backups are recent and sound.

mod repository;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use cluster::conflicts::is_ready;
use futures::{StreamExt, stream};
use host_base::{Error, Result, printable};
use host_config::{
    backup::BackupOptions,
    time::{age, before},
};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use kube::{Api, Client, ResourceExt, api::ListParams};
use machine::sources;
use meta::rules::{
    local_volume::{Kind, Location, UNSIZED, hostname},
    storage::{LOCAL_VOLUMES, annotation},
};
use volume_manager::{
    backups,
    checks::Verdict,
    kept,
    kubelet::{Directory, directory, usage},
    notes::{self, FAILOVER_AFTER, LAST_ERROR, RESTORE_IF_LOST},
};
use volume_model::{Phase, backups::Health};

use super::{
    collect::QUERY_TIMEOUT,
    context::{Cluster, Context},
    deadline::{Answer, ask},
    metrics::{Metric, Sample},
    problem::{Outcome, Problem, problem, some_of},
};

const MAX_CONCURRENT_REQUESTS: usize = 100;
/// How much later than planned a backup may be.
const GRACE_PERIOD: Duration = Duration::from_secs(300);
/// The free space below which an image counts as full.
const MIN_FREE_BYTES: u64 = 12 << 20;
pub(super) const RETRY: &str = "fix the cause; a master retries automatically";
const BUSY: &str = "the master whose store member leads may be busy with another volume, wait for the bucket, or lack the \
                    backup options: trireme status names it, and its journalctl -u trireme says which";

/// A bound local volume.
struct Volume<'a> {
    object: &'a PersistentVolume,
    claim: &'a PersistentVolumeClaim,
    at: Location,
}

impl Volume<'_> {
    fn claim_name(&self) -> String {
        printable(&format!("{}/{}", self.claim.namespace().unwrap_or_default(), self.claim.name_any()))
    }

    fn problem(&self, what: &str, remedy: &str) -> Problem {
        let what =
            format!("the local volume {} of the claim {} {what}", self.object.name_any(), self.claim_name());
        problem(&self.at.host, printable(&what), None, remedy)
    }
}

enum State {
    Present,
    Full,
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
    let nodes: BTreeMap<_, &Node> =
        cluster.nodes.iter().filter_map(|node| Some((hostname(node)?, node))).collect();
    let client = context.block_on(context.client(None))?;
    let options = sources::current_options().backup;
    let query = async |volume: &Volume<'_>| match nodes.get(&*volume.at.host) {
        None => Some(Ok(State::WithoutNode)),
        // A Node that is not Ready has its own problem.
        Some(node) if !is_ready(node) => None,
        Some(_) => Some(ask(QUERY_TIMEOUT.min(context.time_left()), state(&client, volume)).await),
    };
    let bound = volumes.iter().filter_map(|object| {
        let claim = claims.get(&object.spec.as_ref()?.claim_ref.as_ref()?.uid)?;
        Some(Volume { object, claim, at: Location::of(object)? })
    });
    let (used, waiting): (Vec<_>, Vec<_>) = bound.partition(|volume| {
        notes::has_data(volume.object, volume.claim)
            && annotation(&volume.object.metadata, RESTORE_IF_LOST).is_none()
    });
    let states: Vec<_> =
        context.block_on(stream::iter(used.iter().map(&query)).buffered(MAX_CONCURRENT_REQUESTS).collect());
    let mut outcome = evaluate(used.iter().zip(states).filter_map(|(volume, state)| Some((volume, state?))));
    outcome.problems.extend(waiting.iter().filter_map(unfinished));
    outcome.add(examine_backups(&used, &options, Timestamp::now()));
    if options.volume_interval().is_some() {
        let verdict = context.block_on(Verdict::read(&client))?;
        outcome.add(repository::examine(&verdict, Timestamp::now()));
        outcome.add(unverified(&used, &options, &verdict));
        outcome
            .samples
            .extend(used.iter().filter_map(|volume| samples(volume, &options, &verdict)).flatten());
    }
    outcome.add(of_others(&volumes.items));
    outcome.summary.extend(unclaimed(&volumes.items));
    for (host, node) in nodes.iter().filter(|(host, _)| used.iter().any(|volume| volume.at.host == **host)) {
        let line = |why| {
            printable(&format!("New local volumes on {host} have no size limit, because {why}.")) + "\n"
        };
        outcome.summary.extend(annotation(&node.metadata, UNSIZED).map(line));
    }
    Ok(outcome)
}

/// The metrics of a volume with scheduled backups.
fn samples(volume: &Volume<'_>, options: &BackupOptions, verdict: &Verdict) -> Option<[Sample; 3]> {
    let interval = backups::interval(options, volume.claim).ok()??;
    let last = notes::record(volume.object)?.last_backup;
    let health = last.map(|last| verdict.health(&last.id, last.time));
    let is_verified = health == Some(Health::Verified);
    let time = notes::backed_up_until(volume.object).filter(|_| is_verified).unwrap_or_default();
    let claim = volume.claim_name();
    Some([
        Metric::VolumeBackupVerified.of(&[&claim], time.as_second()),
        Metric::VolumeBackupDamaged.of(&[&claim], i64::from(health == Some(Health::Damaged))),
        Metric::VolumeBackupInterval.of(&[&claim], interval.as_secs()),
    ])
}

/// Names the claims with scheduled backups whose last one is not known to be sound.
fn unverified(volumes: &[Volume<'_>], options: &BackupOptions, verdict: &Verdict) -> Outcome {
    let is_waiting = |volume: &&Volume<'_>| {
        let last = notes::record(volume.object).and_then(|record| record.last_backup);
        let is_verified = last.is_some_and(|last| verdict.health(&last.id, last.time) == Health::Verified);
        matches!(backups::interval(options, volume.claim), Ok(Some(_))) && !is_verified
    };
    let names = Vec::from_iter(volumes.iter().filter(is_waiting).map(Volume::claim_name));
    if names.is_empty() {
        return Outcome::default();
    }
    let summary = format!("The last backups of these claims are not verified yet: {}.\n", some_of(&names));
    Outcome { summary, is_unprotected: true, ..Outcome::default() }
}

/// The line about the Released volumes of former copies and of found folders.
fn unclaimed(volumes: &[PersistentVolume]) -> Option<String> {
    let name = |volume| Some(format!("{} ({})", ResourceExt::name_any(volume), kept::claim_of(volume)?));
    let names: Vec<String> = volumes.iter().filter_map(name).collect();
    let text = format!("These Released volumes have data that no claim uses: {}.", some_of(&names));
    (!names.is_empty()).then(|| printable(&text) + "\n")
}

/// The problem of a volume that waits for its data.
fn unfinished(volume: &Volume<'_>) -> Option<Problem> {
    let record =
        notes::record(volume.object).filter(|record| record.phase != Phase::Open || record.is_in_doubt)?;
    Some(match record.failure {
        Some(failure) => volume.problem(&format!("cannot get its data: {}", failure.why), RETRY),
        None if record.phase != Phase::Open || record.transition.is_some() => volume.problem(
            "is waiting for its data",
            "trireme volume list and the claim's events have the progress",
        ),
        None => volume.problem(
            "waits for its node since the cluster was restored",
            "join that host again, or run trireme remove for it. The claim's events say if it waits for more",
        ),
    })
}

fn examine_backups(volumes: &[Volume<'_>], options: &BackupOptions, now: Timestamp) -> Outcome {
    let mut outcome: Outcome =
        volumes.iter().filter_map(|volume| backup_problem(volume, options, now)).collect();
    let without =
        volumes.iter().filter(|volume| matches!(backups::interval(options, volume.claim), Ok(None)));
    let names = Vec::from_iter(without.map(Volume::claim_name));
    if !names.is_empty() {
        outcome.summary = format!("These claims have no scheduled backups: {}.\n", some_of(&names));
        outcome.is_unprotected = true;
    }
    outcome
}

/// Names the claims of other provisioners whose data lie on a node's disk. No backup has them.
fn of_others(volumes: &[PersistentVolume]) -> Outcome {
    let is_on_node = |volume: &&PersistentVolume| {
        let has_path =
            volume.spec.as_ref().is_some_and(|spec| spec.local.is_some() || spec.host_path.is_some());
        has_path && notes::is_bound(volume) && Location::of(volume).is_none()
    };
    let names = Vec::from_iter(volumes.iter().filter(is_on_node).filter_map(notes::claim_name));
    if names.is_empty() {
        return Outcome::default();
    }
    let summary =
        format!("No backup has these claims, whose volumes Trireme has not made: {}.", some_of(&names));
    Outcome { summary: printable(&summary) + "\n", is_unprotected: true, ..Outcome::default() }
}

fn backup_problem(volume: &Volume<'_>, options: &BackupOptions, now: Timestamp) -> Option<Problem> {
    let settings = backups::interval(options, volume.claim)
        .and_then(|interval| Ok((interval, notes::duration(volume.claim, FAILOVER_AFTER)?)));
    let interval = match settings {
        Err(error) => {
            return Some(volume.problem(&format!("has a wrong setting: {error}"), "correct the annotation"));
        }
        Ok((None, Some(_))) => {
            return Some(
                volume.problem("asks for failover, but has no scheduled backups", "turn its backups on"),
            );
        }
        Ok((interval, _)) => interval?,
    };
    let last = notes::backed_up_until(volume.object);
    let error = annotation(&volume.object.metadata, LAST_ERROR);
    let due = last.map_or_else(
        || volume.object.creation_timestamp().map(|time| time.0),
        |time| time.checked_add(interval).ok(),
    )?;
    let what = last
        .map_or_else(|| "has no backup".into(), |time| format!("was last backed up {} ago", age(time, now)));
    match error {
        Some(why) => Some(volume.problem(&format!("{what}: {why}"), RETRY)),
        None => (due < before(now, GRACE_PERIOD)).then(|| volume.problem(&what, BUSY)),
    }
}

async fn state(client: &Client, volume: &Volume<'_>) -> Result<State> {
    let at = &volume.at;
    let is_full = async || usage(client, at).await.is_ok_and(|usage| usage.free < MIN_FREE_BYTES);
    Ok(match directory(client, at).await? {
        Directory::Present if Kind::of(&at.folder) == Kind::Image && is_full().await => State::Full,
        Directory::Present => State::Present,
        Directory::Kept => State::Kept,
        Directory::Missing => State::Missing,
        Directory::NotMounted => State::NotMounted,
    })
}

fn evaluate<'a>(states: impl Iterator<Item = (&'a Volume<'a>, Answer<State>)>) -> Outcome {
    let (mut outcome, mut unknown, mut last_reason) = (Outcome::default(), BTreeSet::new(), String::new());
    for (volume, state) in states {
        let path = format!("{LOCAL_VOLUMES}/{}", volume.at.folder);
        let has_standby = notes::record(volume.object).is_some_and(|record| record.standby().is_some());
        let command = if has_standby { "trireme volume failover" } else { "trireme volume restore" };
        let (what, remedy): (String, String) = match state {
            Ok(State::Present) => continue,
            Ok(State::Full) => (
                "is full".into(),
                "raise the claim's spec.resources.requests.storage, or delete files".into(),
            ),
            Ok(State::Kept) => (
                "was deleted, and its node keeps the data only for a while".into(),
                "start a pod with the claim, which takes them back".into(),
            ),
            Ok(State::Missing) => (
                format!("is missing: there is no folder {path}"),
                format!("mount its disk, put the folder back, or run {command}; its pods wait for that"),
            ),
            Ok(State::NotMounted) => (
                format!("is on a disk that is not mounted: {path}"),
                "mount the disk there; its pods wait for that".into(),
            ),
            Ok(State::WithoutNode) => (
                format!("is on a host that has no Node; its data may still be in {path} there"),
                format!(
                    "run systemctl restart kubelet there, or join that host again under its name if it has left. If its \
                     disk is lost, run {command}"
                ),
            ),
            Err(why) => {
                unknown.insert(&volume.at.host);
                last_reason = why;
                continue;
            }
        };
        outcome.problems.push(volume.problem(&what, &remedy));
    }
    if !unknown.is_empty() {
        let hosts = some_of(&Vec::from_iter(unknown));
        outcome.add(Outcome::incomplete(format!("the local volumes of {hosts}: {last_reason}")));
    }
    outcome
}

#[cfg(test)]
mod tests {
    use meta::rules::local_volume::BACKUP_INTERVAL;
    use serde_json::{Value, from_value, json};
    use volume_manager::notes::LAST_BACKUP;

    use super::*;

    #[test]
    fn a_missing_or_old_backup_is_named() {
        let at = |minute: i64| Timestamp::from_second(minute * 60).unwrap();
        let check = |options: &str, of_claim: Value, of_volume: Value, expect: &str| {
            let object = volume_manager::example::volume(of_volume);
            let claim =
                from_value(json!({"metadata": {"namespace": "shop", "name": "db", "annotations": of_claim}}))
                    .unwrap();
            let volume =
                Volume { object: &object, claim: &claim, at: Location::parse("w1/v.image").unwrap() };
            let found = examine_backups(&[volume], &serde_saphyr::from_str(options).unwrap(), at(200));
            let said =
                found.problems.iter().map(|problem| &*problem.what).collect::<String>() + &found.summary;
            assert!(said.contains(expect) && said.is_empty() == expect.is_empty(), "{said}");
        };
        let (on, none) = ("s3-bucket: b", || json!({}));
        let last = |minute| json!({LAST_BACKUP: notes::text(&json!({"time": at(minute), "id": "a"}))});
        check(on, none(), last(140), "");
        check(on, none(), last(130), "of the claim shop/db was last backed up 70 min ago");
        check(on, json!({BACKUP_INTERVAL: "1d"}), last(130), "");
        check(on, none(), none(), "has no backup");
        check(on, none(), json!({LAST_ERROR: "wrong\npassword"}), "has no backup: wrong password");
        check(on, json!({BACKUP_INTERVAL: "daily"}), none(), "has a wrong setting");
        check(on, json!({BACKUP_INTERVAL: "0"}), none(), "no scheduled backups: shop/db");
        check("{}", none(), none(), "no scheduled backups: shop/db");
        check("s3-bucket: none", none(), none(), "no scheduled backups: shop/db");
        check("{s3-bucket: b, volumes-interval: 0}", none(), none(), "no scheduled backups: shop/db");
        check("{}", json!({FAILOVER_AFTER: "5m"}), none(), "asks for failover");
    }
}
