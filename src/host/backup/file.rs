//! The backup file: a whole cluster in one tar archive, readable by its owner only.
//!
//! It holds `backup.json`, then the CAs and the EncryptionConfiguration below `pki/`, then `store.db` in the
//! format of `etcdctl snapshot save`. A damaged file is rejected before anything is changed.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Read, Write},
    net::IpAddr,
    path::Path,
};

use cluster::{api::endpoint, ca_transfer, store_members::StoreClient};
use host_base::{Error, Result, os::files::create_private, sha256_hex};
use host_config::{components::is_master_address, settings::Settings, setup::Setup};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tar::{Archive, Builder, Header};
use tokio::runtime::Handle;

/// The format version. Files with a higher version are rejected.
const FORMAT_VERSION: u32 = 1;
const CONTENTS_FILE: &str = "backup.json";
const SNAPSHOT_FILE: &str = "store.db";
/// The size limit for `backup.json` and the CA files, which have a few kilobytes each.
const MAX_TEXT_BYTES: u64 = 1 << 20;

/// The contents of `backup.json`.
#[derive(Debug, Deserialize, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Contents {
    pub(super) format: u32,
    #[serde(rename = "made")]
    pub(crate) created_at: Timestamp,
    pub endpoint: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub virtual_address: Option<IpAddr>,
    /// The masters' addresses, if the cluster has no endpoint.
    #[serde(default)]
    pub masters: Vec<IpAddr>,
    /// The cluster-wide settings. A backup without them gets the defaults.
    #[serde(default)]
    pub settings: Settings,
    /// The paths of the CA files, each with the SHA-256 of its contents.
    pub pki: BTreeMap<String, String>,
    /// The ID of the history, in a scheduled backup. It is empty if the store could not record one. A backup that
    /// lacks the field has no history.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<String>,
}

/// The files below `pki/` with their texts.
pub type PkiFiles = Vec<(String, String)>;

impl Contents {
    /// Describes the cluster of this master as it is now.
    pub(super) fn of(setup: &Setup) -> Result<(Self, PkiFiles)> {
        let (pki, cluster) = (setup.host.paths.pki(), &setup.cluster);
        let endpoint = endpoint(&setup.host.paths)?;
        let read = |file: &str| {
            let path = pki.join(file);
            fs::read_to_string(&path).map(|text| (file.to_owned(), text)).map_err(Error::file("read", path))
        };
        let authorities: PkiFiles = ca_transfer::files(&pki).map(read).collect::<Result<_>>()?;
        let contents = Self {
            format: FORMAT_VERSION,
            created_at: Timestamp::now(),
            masters: if is_master_address(&endpoint, &cluster.masters) { masters(setup) } else { Vec::new() },
            endpoint,
            history: None,
            virtual_address: cluster.virtual_address,
            settings: cluster.settings.clone(),
            pki: authorities.iter().map(|(file, text)| (file.clone(), sha256_hex(text.as_bytes()))).collect(),
        };
        Ok((contents, authorities))
    }
}

fn masters(setup: &Setup) -> Vec<IpAddr> {
    setup.cluster.masters.iter().map(|master| master.address).collect()
}

/// The keys in a folder's newest backup that opens, if that was made after `time`.
pub fn keys_after(folder: &super::folder::Folder, time: Timestamp) -> Option<PkiFiles> {
    let entries = folder.entries().ok()?;
    let mut later = super::folder::newest_first(&entries, Timestamp::now())
        .into_iter()
        .filter(|backup| backup.created_at > time);
    later.find_map(|backup| Some(unpack(&folder.path.join(&backup.entry.key), None).ok()?.1))
}

/// Returns the text of the EncryptionConfiguration, if it is among the backup's `pki/` files.
pub fn encryption(authorities: &PkiFiles) -> Option<&str> {
    authorities.iter().find(|(name, _)| name == pki::ENCRYPTION_CONFIG_FILE).map(|(_, text)| text.as_str())
}

/// Writes a backup to `part`, and renames it to `file` when it is complete. `has_space` is called before each
/// chunk. Returns the size.
pub fn save(
    setup: &Setup,
    part: &Path,
    file: &Path,
    has_space: impl Fn() -> Result<()>,
    handle: &Handle,
) -> Result<u64> {
    save_in_history(setup, None, part, file, has_space, handle)
}

/// Like [`save`], for a backup that belongs to a history.
pub(super) fn save_in_history(
    setup: &Setup,
    history: Option<&str>,
    part: &Path,
    file: &Path,
    has_space: impl Fn() -> Result<()>,
    handle: &Handle,
) -> Result<u64> {
    let size = write(setup, history, part, has_space, handle).inspect_err(|_| forget(part))?;
    let folder = file.parent().filter(|folder| folder.is_dir()).unwrap_or(Path::new("."));
    let renamed = fs::rename(part, file).and_then(|()| File::open(folder)?.sync_all());
    renamed.map(|()| size).map_err(Error::file("write", file))
}

fn write(
    setup: &Setup,
    history: Option<&str>,
    part: &Path,
    has_space: impl Fn() -> Result<()>,
    handle: &Handle,
) -> Result<u64> {
    has_space()?;
    let ((contents, authorities), pki) = (Contents::of(setup)?, setup.host.paths.pki());
    let contents = Contents { history: history.map(str::to_owned), ..contents };
    let failed = || Error::file("write", part);
    let mut tar = Builder::new(create_private(part)?);
    let mut add = |path: &str, bytes: &[u8]| {
        let mut header = header();
        header.set_size(bytes.len() as u64);
        tar.append_data(&mut header, path, bytes).map_err(failed())
    };
    add(CONTENTS_FILE, &serde_json::to_vec_pretty(&contents).expect("Contents is plain data"))?;
    authorities.iter().try_for_each(|(file, text)| add(&format!("pki/{file}"), text.as_bytes()))?;
    let mut parts = handle.block_on(async {
        StoreClient::connect_any(&pki, &[&[setup.host.address], &masters(setup)[..]].concat())
            .await?
            .snapshot()
            .await
    })?;
    let mut header = header();
    let mut entry = tar.append_writer(&mut header, SNAPSHOT_FILE).map_err(failed())?;
    while let Some(part) =
        handle.block_on(parts.message()).map_err(Error::api("take a snapshot of the store"))?
    {
        has_space()?;
        entry.write_all(&part.blob).map_err(failed())?;
    }
    entry.finish().map_err(failed())?;
    let file = tar.into_inner().map_err(failed())?;
    file.sync_all().and_then(|()| file.metadata()).map(|found| found.len()).map_err(failed())
}

fn header() -> Header {
    let mut header = Header::new_gnu();
    header.set_mode(0o600);
    header
}

/// Reads `backup.json` and the CA files, and copies the store's snapshot to `store` if given.
pub(crate) fn unpack(file: &Path, store: Option<&Path>) -> Result<(Contents, PkiFiles)> {
    let damaged = |why: String| {
        Error::Refused(format!("{} is no whole backup: {}", file.display(), host_base::printable(&why)))
    };
    let broken = |error: io::Error| damaged(format!("{error}. Use another copy"));
    let mut archive = Archive::new(File::open(file).map_err(Error::file("read", file))?);
    let mut contents: Option<Contents> = None;
    let mut authorities = Vec::new();
    for entry in archive.entries().map_err(broken)? {
        let mut entry = entry.map_err(broken)?;
        let path = entry.path().map_err(broken)?.display().to_string();
        if path == SNAPSHOT_FILE {
            let contents = contents.ok_or_else(|| damaged(format!("it has no {CONTENTS_FILE}")))?;
            if authorities.len() != contents.pki.len() {
                return Err(damaged("CA files are missing. Use another copy".into()));
            }
            let Some(store) = store else { return Ok((contents, authorities)) };
            let mut target = create_private(store)?;
            let size = entry.size();
            return match io::copy(&mut entry, &mut target) {
                Ok(copied) if copied == size => Ok((contents, authorities)),
                Ok(_) => Err(damaged("it is truncated. Use another copy".into())),
                Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                    Err(Error::file("write", store)(error))
                }
                Err(error) => Err(broken(error)),
            }
            .inspect_err(|_| forget(store));
        }
        let mut text = String::new();
        entry.by_ref().take(MAX_TEXT_BYTES).read_to_string(&mut text).map_err(broken)?;
        match (&contents, path.strip_prefix("pki/")) {
            (None, _) if path == CONTENTS_FILE => contents = Some(parse(&text).map_err(&damaged)?),
            (Some(known), Some(name)) if known.pki.get(name) == Some(&sha256_hex(text.as_bytes())) => {
                authorities.push((name.to_owned(), text));
            }
            _ => return Err(damaged(format!("{path} is not what was saved. Use another copy"))),
        }
    }
    Err(damaged("it is truncated. Use another copy".into()))
}

fn parse(text: &str) -> std::result::Result<Contents, String> {
    let value: serde_json::Value = serde_json::from_str(text).map_err(|error| error.to_string())?;
    match value["format"].as_u64() {
        Some(format) if format > u64::from(FORMAT_VERSION) => Err(format!(
            "it has format {format}, and this program knows {FORMAT_VERSION}: install a newer one"
        )),
        _ => serde_json::from_value(value).map_err(|error| error.to_string()),
    }
}

fn forget(file: &Path) {
    let _ = fs::remove_file(file);
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Builds a backup file with only the required fields.
    pub(crate) fn first_release_backup(folder: &Path, store: &[u8]) -> Vec<u8> {
        let authorities = BTreeMap::from([("ca.crt".to_owned(), sha256_hex(b"authority"))]);
        let contents = serde_json::json!({
            "format": 1, "made": "2026-11-25T17:40:00Z", "endpoint": "https://10.0.0.1:6443", "pki": authorities,
        });
        let file = folder.join("made");
        let mut tar = Builder::new(File::create(&file).unwrap());
        let text = serde_json::to_vec(&contents).unwrap();
        for (path, bytes) in
            [(CONTENTS_FILE, &text[..]), ("pki/ca.crt", b"authority"), (SNAPSHOT_FILE, store)]
        {
            let mut header = header();
            header.set_size(bytes.len() as u64);
            tar.append_data(&mut header, path, bytes).unwrap();
        }
        tar.into_inner().unwrap();
        fs::read(file).unwrap()
    }

    #[test]
    fn only_intact_backups_are_unpacked() {
        let folder = tempfile::tempdir().unwrap();
        let (file, store) = (folder.path().join("file"), folder.path().join("store"));
        let whole = first_release_backup(folder.path(), b"keys");
        let check = |bytes: &[u8], expect: &str| {
            fs::write(&file, bytes).unwrap();
            let said = unpack(&file, Some(&store)).map(|(_, authorities)| authorities);
            match said {
                Ok(authorities) => {
                    assert_eq!((expect, fs::read(&store).unwrap().as_slice()), ("", &b"keys"[..]));
                    assert_eq!(authorities, [("ca.crt".to_owned(), "authority".to_owned())]);
                }
                Err(error) => {
                    assert!(!expect.is_empty() && error.to_string().contains(expect), "{error}");
                    assert!(!store.exists());
                }
            }
            let _ = fs::remove_file(&store);
        };
        check(&whole, "");
        for length in [0, 100, 600, 1024, whole.len() - 1536 - 510] {
            check(&whole[..length], "is no whole backup");
        }
        check(b"no archive", "is no whole backup");
        let text = String::from_utf8(whole).unwrap();
        check(text.replace("authority\0", "authoritx\0").as_bytes(), "pki/ca.crt is not what was saved");
        check(text.replace("\"format\":1", "\"format\":9").as_bytes(), "install a newer one");
    }
}
