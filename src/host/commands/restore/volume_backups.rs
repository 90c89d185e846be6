//! The part of `trireme restore --check` that opens the volumes' backups, reads a sample, and finds each claim's backup.

use backup::{archive, file, folder, recovery::Recovery};
use host_base::{Error, Result};
use host_config::options::Options;
use k8s_openapi::api::core::v1::PersistentVolume;
use machine::records::previous_cluster::IDENTITY_FILE;
use tokio::runtime::Handle;
use volume_manager::{notes, restic::series::Repositories, survey};
use volume_model::{
    Claim, Volume,
    backups::{Catalog, Health},
};

const SAMPLE_BYTES: u64 = 256 << 20;
const REPAIR: &str = "Delete no backup: only the index may be damaged. A running or restored cluster repairs that by itself, and \
                      so does restic rebuild-index";

/// The lines about the saved cluster's claims. Fails if one that had a backup cannot get it.
pub(super) fn check(saved: &Recovery, options: &Options, handle: &Handle) -> Result<String> {
    let (mut stored, lineage) = saved.read(&["/registry/persistentvolumes/"])?;
    if let Some(config) = file::encryption(&saved.authorities)
        .filter(|_| stored.iter().any(|(_, value)| value.starts_with(b"k8s")))
    {
        stored = archive::decrypt(config, stored, saved.scratch(), handle)?;
    }
    let volumes: Vec<Volume> =
        stored.iter().filter_map(|(_, value)| bound(&serde_json::from_slice(value).ok()?)).collect();
    if options.backup.bucket().is_none() || !options.backup.password_file().exists() {
        let has_backups = volumes.iter().any(|volume| volume.record.last_backup.is_some());
        let warning = "\nThe backups of the local volumes are NOT CHECKED: give the bucket and --backup-password-file.\n";
        return if has_backups { Ok(warning.into()) } else { describe(&volumes, &Catalog::default()) };
    }
    let id = folder::id(saved.contents.pki.get(IDENTITY_FILE).map_or("", String::as_str));
    let repository = Repositories::of_cluster(&id, options)?;
    let findings = handle.block_on(repository.examine(SAMPLE_BYTES))?;
    let catalog = Catalog { backups: findings.backups, lineage };
    let described =
        findings.unexplained.map_or_else(|| describe(&volumes, &catalog), |why| Err(Error::Refused(why)));
    described.map_err(|error| Error::Refused(format!("{error}\n{REPAIR}")))
}

fn bound(object: &PersistentVolume) -> Option<Volume> {
    let name = notes::claim_name(object).filter(|_| notes::is_bound(object))?;
    survey::volume(object, Some(Claim { name, ..Claim::default() }))
}

fn describe(volumes: &[Volume], catalog: &Catalog) -> Result<String> {
    let mut lines = String::new();
    let mut is_whole = true;
    for volume in volumes {
        let subject = volume.subject();
        let last = catalog.backups.iter().rfind(|backup| catalog.is_ours(backup) && subject.owns(backup));
        let is_damaged = last.is_some_and(|backup| backup.health == Health::Damaged);
        let (is_good, text) = match catalog.newest(&subject) {
            Some(backup) if is_damaged => {
                (false, format!("its last backup is damaged; it gets that of {:.0}", backup.time))
            }
            Some(backup) if backup.is_partial => {
                (false, format!("its backup of {:.0}, without its subvolumes", backup.time))
            }
            Some(backup) => (true, format!("its backup of {:.0}", backup.time)),
            None if is_damaged || subject.named.is_some() => {
                (false, "its backups are damaged or missing".into())
            }
            None => (true, "NO BACKUP".into()),
        };
        is_whole &= is_good;
        lines += &format!("  {}: {text}\n", subject.claim.escape_debug());
    }
    if !is_whole {
        return Err(Error::Refused(format!(
            "the cluster can be restored, but not all of its local volumes:\n{}",
            lines.trim_end()
        )));
    }
    Ok(if lines.is_empty() {
        lines
    } else {
        format!("\nIf its data are lost, each claim with a local volume gets:\n{lines}")
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use volume_model::backups::Backup;

    use super::*;

    #[test]
    fn a_claim_that_had_a_backup_must_find_one() {
        let named = json!({notes::LAST_BACKUP: r#"{"time": "1970-01-01T00:00:00Z", "id": "expired"}"#});
        let check = |annotations: &serde_json::Value, healths: &[Health]| {
            let backup =
                |health: &Health| Backup { volume: Some("v".into()), health: *health, ..Backup::default() };
            let catalog = Catalog { backups: healths.iter().map(backup).collect(), ..Catalog::default() };
            describe(&[bound(&volume_manager::example::volume(annotations.clone())).unwrap()], &catalog)
                .map_err(|error| error.to_string())
        };
        assert!(
            check(&named, &[Health::Damaged, Health::Verified]).unwrap().contains("shop/db: its backup of")
        );
        assert!(check(&json!({}), &[]).unwrap().contains("NO BACKUP"));
        assert!(check(&named, &[]).unwrap_err().contains("damaged or missing"));
        assert!(
            check(&named, &[Health::Verified, Health::Damaged])
                .unwrap_err()
                .contains("last backup is damaged")
        );
    }
}
