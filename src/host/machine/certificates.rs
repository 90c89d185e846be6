//! The certificates on this machine, with their expiration times.

use std::{
    fs,
    io::ErrorKind,
    path::{Path, PathBuf},
};

use host_base::{Error, Result};
use host_config::paths::HostPaths;
use jiff::Timestamp;
use pki::{Credential, Kubeconfig};
use serde::Serialize;

#[derive(Debug, Serialize)]
pub struct Certificate {
    pub file: PathBuf,
    pub expires: Timestamp,
    pub days: i64,
}

/// The first to expire comes first.
pub fn list() -> Result<Vec<Certificate>> {
    let paths = HostPaths::standard();
    let mut rows = Vec::new();
    for folder in [&paths.config, &paths.kubelet_pki()] {
        collect(folder, Timestamp::now(), &mut rows)?;
    }
    rows.sort_by(|one, other| (one.expires, &one.file).cmp(&(other.expires, &other.file)));
    Ok(rows)
}

fn collect(folder: &Path, now: Timestamp, rows: &mut Vec<Certificate>) -> Result<()> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        read => read.map_err(Error::file("read", folder))?,
    };
    for entry in entries {
        let file = entry.map_err(Error::file("read", folder))?.path();
        if file.is_dir() {
            collect(&file, now, rows)?;
        } else if let Some(expires) = not_after(&file) {
            let days = (expires.as_second() - now.as_second()).div_euclid(24 * 3600);
            rows.push(Certificate { file, expires, days });
        }
    }
    Ok(())
}

/// The expiration time of the certificate in a file, if the file has one.
fn not_after(file: &Path) -> Option<Timestamp> {
    let text = match file.extension()?.to_str()? {
        "crt" => fs::read_to_string(file).ok()?,
        // The kubelet keeps older certificates in the same folder.
        "pem" if file.file_stem()?.to_str()?.ends_with("-current") => fs::read_to_string(file).ok()?,
        "conf" => match Kubeconfig::parse(&fs::read_to_string(file).ok()?)?.credential {
            Credential::Certificate { certificate, .. } => certificate,
            Credential::Token(_) => return None,
        },
        _ => return None,
    };
    Timestamp::from_second(pki::not_after(text.as_bytes())?).ok()
}
