//! Lists a cluster's histories, and deletes one on the operator's request. No master expires another history by
//! itself, because a copy cannot tell a dead original from one that is only switched off.

use host_base::{DryRun, Error, Output, Result};
use host_config::{
    backup::DEFAULT_RETENTION,
    time::{age, before},
};
use jiff::Timestamp;
use tokio::runtime::Handle;

use super::{
    attempts::Attempts,
    catalog::{Catalog, Stored},
    local::{Local, Record},
    member::Member,
    remote::Remote,
    round::Round,
};

/// The text of `trireme backup --list`.
pub fn list(round: &Round, output: Output) -> Result<String> {
    let (local, survey) = (Local::read(&round.folder)?, round.survey(None));
    let (remote, place) = match survey {
        Ok(Some((bucket, remote))) => (remote, format!(" and {}", bucket.url(""))),
        Ok(None) => (Remote::default(), String::new()),
        // A script would take an incomplete list for the whole.
        Err(error) if output == Output::Json => return Err(error),
        Err(error) => (Remote::default(), format!(", without the bucket ({})", error.with_cause())),
    };
    let catalog = Catalog::new(&local, &remote);
    let own = Attempts::read(&round.folder).history;
    if output == Output::Json {
        return Ok(Output::json(catalog.0.iter().map(|stored| stored.to_json(own.as_deref()))));
    }
    let lines = catalog.list(own.as_deref());
    let lines = if lines.is_empty() { "  none\n" } else { &lines };
    Ok(format!("Histories in {}{place}:\n{lines}", round.folder.path.display()))
}

/// Deletes a history from this host and from the bucket.
pub fn delete(round: &Round, id: &str, force: bool, plan: DryRun, handle: &Handle) -> Result<String> {
    let _lock = round.lock()?;
    let mut member = Member::connect(&round.setup.host, handle)?;
    member.is_dry_run = plan.dry_run;
    let own = round.identify(&member)?.0.history;
    let (local, (bucket, remote)) = (Local::read(&round.folder)?, round.survey(None)?.unzip());
    let catalog = Catalog::new(&local, &remote.unwrap_or_default());
    let refused = |why: &str| {
        Error::Refused(format!(
            "nothing was deleted: {why}. The histories are:\n{}",
            catalog.list(Some(&own.id))
        ))
    };
    let stored = catalog.get(id).ok_or_else(|| refused(&format!("there is no history {id:?}")))?;
    let written = member.claimant(&round.folder, &own.store).archive;
    if id == own.id
        || stored.local.iter().any(|file| written.is_some() && file.member() == written.as_deref())
    {
        return Err(refused(&format!("{id} is this cluster's present history")));
    }
    let is_checked =
        local.records.iter().any(|record| record.history.id == own.id && record.checked.is_some());
    if let Some(why) = objection(&catalog, stored, &own.id, is_checked, Timestamp::now()).filter(|_| !force) {
        return Err(refused(&format!("{why}; if you are sure, add --force")));
    }
    let place = if bucket.is_some() { "this master and the bucket" } else { "this master" };
    if plan.dry_run {
        return Ok(DryRun::report([format!(
            "delete the {} files of the history {id} from {place}",
            stored.files().count()
        )]));
    }
    // Records are deleted last, so that an interrupted run leaves the rest under the same ID.
    let mut objects = Vec::from_iter(&stored.remote);
    objects.sort_by_key(|object| object.is_record());
    for (object, bucket) in objects.into_iter().zip(bucket.iter().cycle()) {
        if let Some(why) = bucket.delete(&object.key)? {
            return Err(Error::Refused(format!(
                "{why}. If the object is locked, run this again when the lock has ended"
            )));
        }
    }
    let records = local.records.iter().filter(|record| record.history.id == id).map(Record::key);
    round.folder.remove(&Vec::from_iter(stored.local.iter().map(|file| file.key.clone()).chain(records)))?;
    let mut attempts = Attempts::read(&round.folder);
    attempts.others.retain(|other| other.id != id);
    attempts.plain.remove(id);
    attempts.write(&round.folder)?;
    Ok(format!("Deleted the history {id} from {place}. Other masters may have files of it too.\n"))
}

/// The reason why `stored` may be needed. `is_checked` means that the history `own` has a backup that was loaded.
pub(super) fn objection(
    catalog: &Catalog,
    stored: &Stored,
    own: &str,
    is_checked: bool,
    now: Timestamp,
) -> Option<String> {
    let Some(own) = catalog.get(own).filter(|_| is_checked) else {
        return Some("this cluster has no checked backup of its own yet, which trireme backup makes".into());
    };
    if stored.ended > own.began.max(before(now, DEFAULT_RETENTION)) {
        return Some(format!(
            "{} was written {} ago, so its cluster may still run",
            stored.id,
            age(stored.ended, now)
        ));
    }
    (stored.began < own.began && catalog.is_doubtful(own)).then(|| {
        format!(
            "this cluster is a copy or began empty, so {} may be the only backup of the original",
            stored.id
        )
    })
}
