//! The secrets of `trireme setup`, which exist before their cluster does.
//!
//! The masters' secret yields a bootstrap token, the key for the uploaded CAs, and a key that signs the cluster's CA. The
//! workers' secret has only the token and the public key.
//!
//! Invariants:
//! - The workers' secret lets nobody pose as the cluster, or join as a master.
//! - Neither has a key of the cluster, so both give no access once the token has expired.

use aws_lc_rs::{
    hmac,
    signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey},
};
use hex::FromHex;
use host_base::{Error, Result};
use pki::Token;

use crate::{
    ca_transfer::{Key, random_bytes},
    info::ClusterInfo,
};

const MASTER_PREFIX: &str = "master:";
const WORKER_PREFIX: &str = "worker:";

pub struct MasterSecret([u8; 32]);

pub struct WorkerSecret {
    pub token: Token,
    public_key: Vec<u8>,
}

/// Parses either secret. That of masters includes the other.
pub fn parse(text: &str) -> Result<(WorkerSecret, Option<MasterSecret>)> {
    if let Some(seed) = text.trim().strip_prefix(MASTER_PREFIX).and_then(|hex| FromHex::from_hex(hex).ok()) {
        let secret = MasterSecret(seed);
        return Ok((secret.of_workers()?, Some(secret)));
    }
    let why =
        "setup.secret in config.yaml is missing or incomplete: use one that trireme token generate prints";
    Ok((WorkerSecret::parse(text.trim()).ok_or_else(|| Error::Refused(why.into()))?, None))
}

impl MasterSecret {
    pub fn random() -> Result<Self> {
        Ok(Self(random_bytes()?))
    }

    pub fn text(&self) -> String {
        format!("{MASTER_PREFIX}{}", hex::encode(self.0))
    }

    /// 32 bytes that only a holder of the secret can compute.
    pub(crate) fn derive(&self, purpose: &str) -> Vec<u8> {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.0), purpose.as_bytes()).as_ref().to_vec()
    }

    fn key_pair(&self) -> Result<Ed25519KeyPair> {
        Ed25519KeyPair::from_seed_unchecked(&self.derive("signature")).map_err(Error::api("derive a key"))
    }

    pub fn certificate_key(&self) -> Result<Key> {
        Key::parse(&hex::encode(self.derive("certificates")))
    }

    pub fn of_workers(&self) -> Result<WorkerSecret> {
        let letters: String = self
            .derive("token")
            .iter()
            .filter_map(|byte| char::from_digit(u32::from(byte % 32), 32))
            .collect();
        let token = Token::parse(&format!("{}.{}", &letters[..6], &letters[6..22]))
            .expect("the letters have a token's form");
        Ok(WorkerSecret { token, public_key: self.key_pair()?.public_key().as_ref().to_vec() })
    }

    /// The value of [`ClusterInfo::ca_signature`] for a CA bundle.
    pub fn sign(&self, authority: &str) -> Result<String> {
        Ok(hex::encode(self.key_pair()?.sign(pki::ca_hash(authority)?.as_bytes())))
    }
}

impl WorkerSecret {
    fn parse(text: &str) -> Option<Self> {
        let (token, key) = text.strip_prefix(WORKER_PREFIX)?.split_once(':')?;
        Some(Self { token: Token::parse(token)?, public_key: <[u8; 32]>::from_hex(key).ok()?.into() })
    }

    pub fn text(&self) -> String {
        format!("{WORKER_PREFIX}{}:{}", self.token.text(), hex::encode(&self.public_key))
    }

    /// The hash of the CA that the masters' secret has signed. `info` need not be verified.
    pub fn signed_ca(&self, info: &ClusterInfo) -> Option<String> {
        let signature = hex::decode(&info.ca_signature).ok()?;
        let key = UnparsedPublicKey::new(&ED25519, &self.public_key);
        let mut hashes = pki::ca_certificates(&info.authority).map(|(hash, _)| hash);
        hashes.find(|hash| key.verify(hash.as_bytes(), &signature).is_ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn authority() -> String {
        rcgen::generate_simple_self_signed([]).unwrap().cert.pem()
    }

    #[test]
    fn a_worker_trusts_only_the_ca_that_its_masters_have_signed() {
        let master = MasterSecret::random().unwrap();
        let (worker, none) = parse(&master.of_workers().unwrap().text()).unwrap();
        assert!(none.is_none());
        let real = authority();
        let trusted = |bundle: &str, signer: &MasterSecret| {
            let info = ClusterInfo::new("", bundle, &host_config::components::Cluster::default());
            worker.signed_ca(&ClusterInfo { ca_signature: signer.sign(&real).unwrap(), ..info })
        };
        assert_eq!(trusted(&(authority() + &real), &master), pki::ca_hash(&real).ok());
        assert_eq!(trusted(&authority(), &master), None);
        assert_eq!(trusted(&real, &MasterSecret::random().unwrap()), None);
    }

    #[test]
    fn a_secret_keeps_its_token_in_every_release() {
        let text = format!("master:{}\n", "07".repeat(32));
        assert_eq!(parse(&text).unwrap().0.token.text(), "1en7gf.8f6is1kf1bblrbte");
        assert!(parse(&text[..60]).is_err());
    }
}
