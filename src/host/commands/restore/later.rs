//! Finds the keys and revocations that are newer than the restored state, on a host that is not a master of the cluster.
//! A master has them in its own files.

use std::path::Path;

use backup::{
    archive,
    file::{self, PkiFiles},
    folder::{self, Folder},
    recovery::Recovery,
    source::{RestoreSource, TargetTime},
};
use host_base::{Error, Result, StepProgress};
use host_config::options::Options;
use machine::records::previous_cluster::IDENTITY_FILE;
use meta::revocation::{CONFIG_MAP, LocalCopy};
use serde_json::{Value, json};
use tokio::runtime::Handle;

use super::stage::{Load, Stage};

const NAMESPACE_KEY: &str = "/registry/namespaces/kube-system";

fn folder_of(saved: &Recovery, options: &Options) -> Folder {
    let id = folder::id(saved.contents.pki.get(IDENTITY_FILE).map_or("", String::as_str));
    Folder::new(options.backup.dir(), &id)
}

/// The keys of a later backup on this host. None are taken from the bucket, because the operator may have chosen a backup
/// from before a thief could write there.
pub(super) fn keys(saved: &Recovery, options: &Options) -> Option<PkiFiles> {
    file::keys_after(&folder_of(saved, options), saved.latest)
}

/// Stages the newest revocations, so that the API server knows them from its start. A restore must also work without them.
pub(super) fn stage_revocations(
    source: &RestoreSource,
    saved: &Recovery,
    options: &Options,
    stage: &Stage,
    progress: &mut StepProgress,
    handle: &Handle,
) -> Result<()> {
    match revocations(source, saved, options, &stage.store(Load::First), handle) {
        Ok(Some(copy)) => pki::write(&stage.revocations(), &json!(copy).to_string(), pki::Mode::Secret)?,
        Ok(None) => {}
        Err(error) => progress.note(&format!(
            "warning: revoke again the credentials that were revoked after {:.0}, because the archive's end cannot be read: {}",
            saved.time,
            error.with_cause()
        )),
    }
    Ok(())
}

/// The revocations at the end of the cluster's archive, on this host or in the bucket. `store` is the place of the new store.
fn revocations(
    source: &RestoreSource,
    saved: &Recovery,
    options: &Options,
    store: &Path,
    handle: &Handle,
) -> Result<Option<LocalCopy>> {
    let folder = folder_of(saved, options);
    let has_archive = folder.archive().exists() || options.backup.bucket().is_some();
    if !has_archive || matches!(source.to_time, Some(TargetTime::Latest)) {
        return Ok(None);
    }
    let open = |history| {
        let (to_time, cluster) = (Some(TargetTime::Latest), Some(folder.id.clone()));
        RestoreSource { file: None, to_time, cluster, history, identity: source.identity.clone() }
            .open(options, store)
    };
    let latest = match open(None) {
        Err(_) if source.history.is_some() => open(source.history.clone()),
        opened => opened,
    }?;
    let list_key = format!("/registry/configmaps/kube-system/{CONFIG_MAP}");
    let (mut stored, _) = latest.read(&[&list_key, NAMESPACE_KEY])?;
    if let Some(config) = file::encryption(&latest.authorities) {
        stored = archive::decrypt(config, stored, latest.scratch(), handle)?;
    }
    let object = |wanted: &str| {
        let found = stored.iter().find(|(key, _)| *key == wanted);
        let parsed = found.map(|(_, value)| serde_json::from_slice::<Value>(value)).transpose();
        parsed.map_err(Error::api(format!("read {wanted}")))
    };
    let (Some(list), Some(namespace)) = (object(&list_key)?, object(NAMESPACE_KEY)?) else { return Ok(None) };
    let cluster = namespace["metadata"]["uid"].as_str().unwrap_or_default().to_owned();
    Ok(Some(LocalCopy { cluster, data: serde_json::from_value(list["data"].clone()).unwrap_or_default() }))
}
