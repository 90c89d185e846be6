//! `trireme volume list` and `trireme volume backups`.

use std::time::Duration;

use host_base::{Error, Output, Result, steps::table};
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::Client;
use machine::sources;
use meta::quantity::Quantity;
use serde_json::json;
use volume_manager::{checks, notes, survey::Survey};
use volume_model::{
    Phase, Source, Volume, World,
    backups::{Backup, Catalog, Health},
    disk::Presence,
    protection,
};

use super::claim::ClaimName;

/// How long the list of volumes waits for its column of backups.
const BUCKET_TIMEOUT: Duration = Duration::from_secs(8);

pub(super) async fn volumes(client: &Client, namespace: Option<&str>, output: Output) -> Result<String> {
    let mut survey = Survey::take(client).await?;
    survey.add_pods_of_standbys(client).await?;
    let objects = std::mem::take(&mut survey.objects);
    let owner = |volume: &Volume| {
        volume
            .kept_for
            .clone()
            .or_else(|| notes::claim_name(&objects[&volume.name]))
            .unwrap_or_else(|| "-".into())
    };
    let is_listed = |volume: &&Volume| namespace.is_none() || owner(volume).split('/').next() == namespace;
    let names = survey.world.volumes.values().filter(is_listed).map(|volume| volume.name.clone()).collect();
    survey.add_usage(client, names).await;
    let world = survey.world;
    let has_backups = sources::current_options().backup.volume_interval().is_some();
    let catalog = if has_backups { catalog_in_time(client).await } else { Ok(Catalog::default()) };
    let mut listed: Vec<&Volume> = world.volumes.values().filter(is_listed).collect();
    listed.sort_by_key(|volume| (owner(volume), volume.claim.is_none()));
    if output == Output::Json {
        let item = |volume: &Volume| {
            json!({
                "claim": owner(volume),
                "node": volume.record.at.host,
                "status": status(&world, volume, &objects[&volume.name]),
                "standbyNode": volume.record.standby_host(),
                "standbyLagSeconds": world.lag(volume).map(|lag| lag.as_secs_f64()),
                "unprotected": protection(&world, volume).and_then(|verdict| verdict.err()),
                "sizeBytes": volume.capacity,
                "usedBytes": world.used.get(&volume.name),
                "verifiedBackup": catalog.as_ref().ok().and_then(|all| Some(verified(all, volume)?.time)),
                "backupsError": catalog.as_ref().err().map(Error::with_cause),
                "volume": volume.name,
            })
        };
        return Ok(Output::json(listed.into_iter().map(item)));
    }
    let row = |volume: &Volume| {
        [
            owner(volume),
            volume.record.at.host.clone(),
            status(&world, volume, &objects[&volume.name]),
            Quantity::from_bytes(volume.capacity.cast_signed()).to_string(),
            size(world.used.get(&volume.name).copied()),
            catalog.as_ref().map_or_else(|_| "unknown".into(), |catalog| last_verified(catalog, volume)),
            standby(&world, volume),
            volume.name.clone(),
        ]
    };
    let rows = listed.into_iter().map(row);
    let mut text =
        table(["CLAIM", "NODE", "STATUS", "SIZE", "USED", "VERIFIED BACKUP", "STANDBY", "VOLUME"], rows);
    text.extend(catalog.err().map(|error| format!("\nThe backups are unknown: {}.\n", error.with_cause())));
    Ok(text)
}

async fn catalog_in_time(client: &Client) -> Result<Catalog> {
    tokio::time::timeout(BUCKET_TIMEOUT, checks::catalog(client)).await.unwrap_or_else(|_| {
        let seconds = BUCKET_TIMEOUT.as_secs();
        Err(Error::Refused(format!(
            "the bucket has not listed them in {seconds} s; trireme volume backups waits longer"
        )))
    })
}

fn status(world: &World, volume: &Volume, object: &PersistentVolume) -> String {
    let Some(claim) = &volume.claim else {
        return if notes::is_reserved(object) { "Reserved" } else { "Released" }.into();
    };
    let mut parts =
        world.transition_of(&volume.name).into_iter().flat_map(|(_, transition)| &transition.parts);
    if let Some(part) = parts.find(|part| part.volume == volume.name) {
        let verb = if part.source == Source::Present { "Moving to" } else { "Restoring on" };
        return format!("{verb} {}", part.to.host);
    }
    let word = match (&volume.record.phase, world.presence(&volume.record.at)) {
        (_, None) => "Unreachable",
        (Phase::Filling(_), _) => "Copying",
        (_, Some(Presence::Missing)) if !claim.is_unused => "Missing",
        (Phase::Leaving | Phase::Switching(_), _) => "Switching",
        (Phase::Open, _) => "Bound",
    };
    word.into()
}

fn standby(world: &World, volume: &Volume) -> String {
    let Some(verdict) = protection(world, volume) else { return "-".into() };
    let parts = [
        volume.record.standby_host().map(str::to_owned),
        world.lag(volume).map(|lag| format!("{} s behind", lag.as_secs())),
        verdict.is_err().then(|| "UNPROTECTED".into()),
    ];
    Vec::from_iter(parts.into_iter().flatten()).join(", ")
}

fn verified<'a>(catalog: &'a Catalog, volume: &Volume) -> Option<&'a Backup> {
    catalog.usable().rfind(|backup| backup.health == Health::Verified && volume.subject().owns(backup))
}

fn last_verified(catalog: &Catalog, volume: &Volume) -> String {
    match verified(catalog, volume) {
        Some(backup) if backup.is_partial => format!("{:.0} (lacks subvolumes)", backup.time),
        Some(backup) if backup.is_live => format!("{:.0} (not of one moment)", backup.time),
        Some(backup) => format!("{:.0}", backup.time),
        None => "none".into(),
    }
}

fn size(bytes: Option<u64>) -> String {
    match bytes {
        None => "-".into(),
        Some(bytes @ ..0x10_0000) => format!("{}Ki", bytes.div_ceil(1 << 10)),
        Some(bytes) => format!("{}Mi", bytes.div_ceil(1 << 20)),
    }
}

pub(super) async fn backups(client: &Client, claim: &ClaimName, output: Output) -> Result<String> {
    let catalog = checks::catalog(client).await?;
    let name = claim.to_string();
    let backups = catalog.backups.iter().filter(|backup| backup.claim == name);
    let health = |backup: &Backup| match backup.health {
        Health::Unchecked => "unchecked",
        Health::Verified => "verified",
        Health::Damaged => "DAMAGED",
    };
    if output == Output::Json {
        let item = |backup: &Backup| {
            json!({
                "time": backup.time,
                "id": backup.id,
                "history": backup.history,
                "isOwn": catalog.is_ours(backup),
                "bytes": backup.bytes,
                "volume": backup.volume,
                "state": health(backup).to_lowercase(),
                "isOfOneMoment": !backup.is_live,
                "isWhole": !backup.is_partial,
            })
        };
        return Ok(Output::json(backups.map(item)));
    }
    let row = |backup: &Backup| {
        [
            format!("{:.0}", backup.time),
            format!("{:.8}", backup.id),
            backup.history.clone() + if catalog.is_ours(backup) { "" } else { " (another)" },
            size(backup.bytes),
            backup.volume.clone().unwrap_or_else(|| "-".into()),
            health(backup).to_owned()
                + if backup.is_live { ", not of one moment" } else { "" }
                + if backup.is_partial { ", LACKS SUBVOLUMES" } else { "" },
        ]
    };
    let rows: Vec<_> = backups.map(row).collect();
    if rows.is_empty() {
        return Err(Error::Refused(format!("the claim {claim} has no backup: trireme doctor says why")));
    }
    Ok(table(["TIME", "ID", "HISTORY", "SIZE", "VOLUME", "STATE"], rows))
}
