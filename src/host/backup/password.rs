//! The password of a bucket, and the key of age that follows from it.
//!
//! The key is derived and never stored, so the bucket has no object whose loss would lock all others.

use std::{fs, path::Path};

use aws_lc_rs::agreement::{PrivateKey, X25519};
use bech32::{Bech32, Hrp};
use host_base::{Error, Result};

use super::credentials::read_private;

/// The costs of scrypt: the logarithm of N, r and p. They take 32 MiB, and are a part of the bucket's format.
const COSTS: (u8, u32, u32) = (15, 8, 3);

/// The X25519 key of one cluster.
pub(super) struct Key([u8; 32]);

/// Reads a password as restic does: without a byte-order mark, and without white space around it.
pub fn read(file: &Path) -> Result<String> {
    read_private(file, "the bucket's password")?;
    let text = fs::read_to_string(file).map_err(Error::file("read", file))?;
    match text.trim_start_matches('\u{feff}').trim() {
        "" => Err(Error::Refused(format!(
            "{} is empty: write a password into it, and keep a copy",
            file.display()
        ))),
        password => Ok(password.into()),
    }
}

/// The error for a bucket without a password.
pub fn missing(file: &Path) -> Error {
    Error::Refused(format!(
        "the bucket needs a password, which encrypts everything in it. If its backups have one, put that into {0}. \
         Otherwise make one, and keep a copy elsewhere: \
         install -D -m 600 /dev/null {0} && head -c 24 /dev/urandom | base64 >{0}",
        file.display()
    ))
}

impl Key {
    /// `cluster` is the name of the cluster's folder.
    pub(super) fn derive(password: &str, cluster: &str) -> Result<Self> {
        let mut key = [0; 32];
        let failed = || Error::Refused("cannot derive a key from the password".into());
        let costs = scrypt::Params::new(COSTS.0, COSTS.1, COSTS.2).map_err(|_| failed())?;
        let salt = format!("trireme backups {cluster}");
        scrypt::scrypt(password.as_bytes(), salt.as_bytes(), &costs, &mut key).map_err(|_| failed())?;
        Ok(Self(key))
    }

    /// The private key, as `age-keygen` writes it.
    pub(super) fn identity(&self) -> Result<String> {
        Ok(encode("age-secret-key-", &self.0)?.to_ascii_uppercase())
    }

    /// The public key, as `age-keygen` prints it.
    pub(super) fn recipient(&self) -> Result<String> {
        let private = PrivateKey::from_private_key(&X25519, &self.0).map_err(Error::api("use a key"))?;
        encode("age", private.compute_public_key().map_err(Error::api("use a key"))?.as_ref())
    }
}

fn encode(prefix: &str, key: &[u8]) -> Result<String> {
    bech32::encode::<Bech32>(Hrp::parse_unchecked(prefix), key).map_err(Error::api("encode a key"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn the_advised_command_makes_a_usable_password() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("new/backup.password");
        let message = missing(&file).to_string();
        process::run("sh", &["-c", message.rsplit(": ").next().unwrap()], process::Limit::BRIEF).unwrap();
        assert_eq!(read(&file).unwrap().len(), 32);
    }

    #[test]
    #[ignore = "needs age"]
    fn the_key_is_frozen_and_age_agrees() {
        let key = Key::derive("correct horse", "3f9a1c0e5b7d").unwrap();
        // From Python's hashlib.scrypt.
        assert_eq!(hex::encode(key.0), "3910990ed4f6872f3382fe2da8c1cb957122f70a2d51a18f83043316daa77a9a");
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, key.identity().unwrap()).unwrap();
        let public =
            process::run("age-keygen", &["-y", file.path().to_str().unwrap()], process::Limit::BRIEF)
                .unwrap();
        assert_eq!(public.trim(), key.recipient().unwrap());
    }

    #[test]
    fn a_password_is_read_as_people_save_it() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let check = |text: &str| fs::write(&file, text).map(|()| read(file.path())).unwrap();
        for text in ["a b", "a b\n", "\u{feff} a b\r\n\r\n"] {
            assert_eq!(check(text).unwrap(), "a b");
        }
        assert!(check("\n").unwrap_err().to_string().contains("is empty"));
        fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
        assert!(check("a").unwrap_err().to_string().contains("chmod 600"));
    }
}
