//! Rotation of a cluster's certificate authorities.
//!
//! Invariants:
//! - Hosts trust the new CAs before those sign anything, and the former CAs until the rotation is finished.
//! - Each stage is a complete set of files, so it can be repeated.
//! - In a file with several certificates, the first one matches the key.

use std::{
    collections::BTreeMap,
    path::Path,
    time::{SystemTime, UNIX_EPOCH},
};

use super::authority::{AUTHORITIES, NewAuthority, Shared};
use super::{CROSS_SIGNED_CA_FILE, Signer};
use crate::{Error, files};

/// Contents of files below `pki/`, by relative path.
pub type Files = BTreeMap<String, String>;

/// Generates new CAs and returns the files for the two stages of a rotation. The first set makes a host trust
/// the new CAs, and the second makes it use them.
///
/// # Errors
/// When a CA certificate or key is missing.
pub fn new_authorities(pki: &Path) -> Result<[Files; 2], Error> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let shared = Shared::ensure(pki)?;
    let (mut trust, mut issue) = (Files::new(), Files::new());
    for (signer, file, name) in AUTHORITIES {
        let former = shared.authority(signer);
        // The subject is unique: some clients look up issuers by subject only.
        let new = NewAuthority::new(&format!("{name}@{now}"))?;
        let (certificate, key) = (format!("{file}.crt"), format!("{file}.key"));
        let known = former.certificate.trim_end();
        trust.insert(certificate.clone(), format!("{known}\n{}", new.certificate));
        trust.insert(key.clone(), files::read(&pki.join(&key))?.unwrap_or_default());
        if signer == Signer::Cluster {
            issue.insert(CROSS_SIGNED_CA_FILE.into(), new.signed_by(former)?);
        }
        issue.insert(certificate, format!("{}{known}\n", new.certificate));
        issue.insert(key, new.key.serialize_pem());
    }
    Ok([trust, issue])
}

/// Returns the contents of the CA files with the certificates of the former CAs removed; `None` if the files
/// hold no former CA.
///
/// # Errors
/// When a CA certificate or key is missing.
pub fn without_old_authorities(pki: &Path) -> Result<Option<Files>, Error> {
    let (mut files, mut found) = (Files::new(), false);
    let shared = Shared::ensure(pki)?;
    for (signer, file, _) in AUTHORITIES {
        let known = &shared.authority(signer).certificate;
        let first = serve::pem::first_certificate(known);
        found |= known[first.len()..].contains("BEGIN CERTIFICATE");
        files.insert(format!("{file}.crt"), format!("{first}\n"));
        let key = format!("{file}.key");
        files.insert(key.clone(), files::read(&pki.join(&key))?.unwrap_or_default());
    }
    Ok(found.then_some(files))
}
