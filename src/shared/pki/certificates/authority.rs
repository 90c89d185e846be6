//! A cluster's CAs and service account key. They are generated once and afterwards only read.

use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::{Engine, prelude::BASE64_STANDARD};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, KeyUsagePurpose};

use super::{
    CROSS_SIGNED_CA_FILE, ENCRYPTION_CONFIG_FILE, Signer, TOKEN_KEYS_FILE, TOKEN_PUBLIC_KEY_FILE, leaf,
};
use crate::files::{self, Mode};
use crate::{Error, Role, Token};

/// The file name (without extension) and common name of each CA, in the order of `Signer`.
pub(super) const AUTHORITIES: [(Signer, &str, &str); 4] = [
    (Signer::Cluster, "ca", "kubernetes"),
    (Signer::Store, "etcd/ca", "etcd-ca"),
    (Signer::FrontProxy, "front-proxy-ca", "front-proxy-ca"),
    (Signer::Kubelets, "kubelet-ca", "kubelet-ca"),
];

/// The validity period of a CA.
const CA_VALIDITY: Duration = Duration::from_secs(10 * 365 * leaf::DAY);

/// A CA: its certificate as PEM, and an issuer with its key.
pub(crate) struct Authority {
    signer: Signer,
    pub(crate) certificate: String,
    pub(crate) issuer: Issuer<'static, KeyPair>,
}

/// The folder with the CAs and keys that all hosts of a cluster share.
pub(crate) struct Shared {
    folder: PathBuf,
    authorities: Vec<Authority>,
}

impl Shared {
    /// Loads the shared folder, and generates missing files.
    pub(crate) fn ensure(folder: &Path) -> Result<Self, Error> {
        let authorities = AUTHORITIES
            .iter()
            .map(|(signer, file, name)| authority(folder, *signer, file, name))
            .collect::<Result<_, _>>()?;
        // This must come first: once the service account key exists, the cluster no longer counts as new.
        encryption(folder)?;
        service_account_key(folder)?;
        Ok(Self { folder: folder.into(), authorities })
    }

    /// Loads the CAs; `None` if one is missing or damaged.
    pub(crate) fn read(folder: &Path) -> Option<Self> {
        let one = |(signer, file, _): &(Signer, &str, &str)| {
            let [crt, key] = ["crt", "key"].map(|end| folder.join(format!("{file}.{end}")));
            load(*signer, files::read(&crt).ok()??, &files::read(&key).ok()??, crt, key).ok()
        };
        Some(Self { folder: folder.into(), authorities: AUTHORITIES.iter().map(one).collect::<Option<_>>()? })
    }

    /// The bootstrap token for the sandbox's workers.
    pub(crate) fn token(&self) -> Result<Token, Error> {
        Token::ensure(&self.folder)
    }

    /// The CA certificate signed by the former CA; empty before the first rotation.
    pub(crate) fn cross_signed(&self) -> Result<String, Error> {
        Ok(files::read(&self.folder.join(CROSS_SIGNED_CA_FILE))?.unwrap_or_default())
    }

    pub(crate) fn authority(&self, signer: Signer) -> &Authority {
        self.authorities.iter().find(|a| a.signer == signer).expect("AUTHORITIES has a row for every By")
    }

    /// Copies the files that a role needs to a host's folder. A worker gets no private keys.
    pub(crate) fn publish(&self, pki: &Path, role: Role) -> Result<(), Error> {
        let (public, secret): (&[&str], &[&str]) = match role {
            Role::Master => (
                &["ca.crt", "etcd/ca.crt", "front-proxy-ca.crt", "kubelet-ca.crt", "sa.pub"],
                &["ca.key", "kubelet-ca.key", "sa.key"],
            ),
            Role::Worker => (&["ca.crt"], &[]),
        };
        public.iter().try_for_each(|file| self.copy(pki, file, Mode::Public))?;
        secret.iter().try_for_each(|file| self.copy(pki, file, Mode::Secret))?;
        // An existing EncryptionConfiguration is kept, because it may have newer keys.
        let encrypts = role == Role::Master && self.folder.join(ENCRYPTION_CONFIG_FILE).exists();
        if encrypts && !pki.join(ENCRYPTION_CONFIG_FILE).exists() {
            self.copy(pki, ENCRYPTION_CONFIG_FILE, Mode::Secret)?;
        }
        if role == Role::Master { self.publish_kubelet_ca_bundle(pki) } else { Ok(()) }
    }

    /// Writes the CA bundle with which the API server verifies kubelets: the kubelet CA, and the cluster CA
    /// for certificates that predate the kubelet CA. The API server also checks the node name in the
    /// certificate.
    fn publish_kubelet_ca_bundle(&self, pki: &Path) -> Result<(), Error> {
        let certificate = |signer| self.authority(signer).certificate.trim_end();
        let bundle = format!("{}\n{}\n", certificate(Signer::Kubelets), certificate(Signer::Cluster));
        let path = pki.join("kubelet-ca-bundle.crt");
        if files::read(&path)?.is_some_and(|there| there == bundle) {
            return Ok(());
        }
        files::write(&path, &bundle, Mode::Public)
    }

    fn copy(&self, pki: &Path, file: &str, mode: Mode) -> Result<(), Error> {
        let path = self.folder.join(file);
        let Some(text) = files::read(&path)? else { return Err(Error::HalfAuthority { path }) };
        match files::read(&pki.join(file))? {
            Some(there) if there == text => Ok(()),
            _ => files::write(&pki.join(file), &text, mode),
        }
    }
}

fn authority(folder: &Path, signer: Signer, file: &str, name: &str) -> Result<Authority, Error> {
    let (crt, key) = (folder.join(format!("{file}.crt")), folder.join(format!("{file}.key")));
    match (files::read(&crt)?, files::read(&key)?) {
        (Some(certificate), Some(pem)) => load(signer, certificate, &pem, crt, key),
        (None, Some(_)) => Err(Error::HalfAuthority { path: crt }),
        (Some(_), None) => Err(Error::HalfAuthority { path: key }),
        (None, None) => generate(signer, name, &crt, &key),
    }
}

fn load(
    signer: Signer,
    certificate: String,
    pem: &str,
    crt: PathBuf,
    key: PathBuf,
) -> Result<Authority, Error> {
    let key =
        KeyPair::from_pem(pem).map_err(|_| Error::Malformed { path: key, expected: "a private key" })?;
    let issuer = Issuer::from_ca_cert_pem(&certificate, key)
        .map_err(|_| Error::Malformed { path: crt, expected: "a CA certificate" })?;
    Ok(Authority { signer, certificate, issuer })
}

fn generate(signer: Signer, name: &str, crt: &Path, key: &Path) -> Result<Authority, Error> {
    let NewAuthority { params, key: pair, certificate } = NewAuthority::new(name)?;
    // The key is written first, because a certificate without its key is useless.
    files::write(key, &pair.serialize_pem(), Mode::Secret)?;
    files::write(crt, &certificate, Mode::Public)?;
    Ok(Authority { signer, certificate, issuer: Issuer::new(params, pair) })
}

/// A new CA that is not written to disk yet.
pub(super) struct NewAuthority {
    params: CertificateParams,
    pub(super) key: KeyPair,
    pub(super) certificate: String,
}

impl NewAuthority {
    pub(super) fn new(name: &str) -> Result<Self, Error> {
        let failed = |source| Error::Issue { what: format!("the CA {name}"), source };
        let mut params = CertificateParams::new(Vec::new()).map_err(failed)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name = leaf::name(name);
        params.key_usages =
            vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        (params.not_before, params.not_after) = leaf::validity(CA_VALIDITY);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(failed)?;
        let certificate = params.self_signed(&key).map_err(failed)?.pem();
        Ok(Self { params, key, certificate })
    }

    /// Cross-signs this CA with `other`. Clients that trust only `other` then accept this CA as an
    /// intermediate.
    pub(super) fn signed_by(&self, other: &Authority) -> Result<String, Error> {
        let failed = |source| Error::Issue { what: "the cross-signed CA certificate".into(), source };
        let mut params = self.params.clone();
        params.use_authority_key_identifier_extension = true;
        params.signed_by(&self.key, &other.issuer).map(|made| made.pem()).map_err(failed)
    }
}

/// Enables encryption of Secrets, but only for a new cluster. In an existing cluster all masters would need
/// the key at the same time, so enabling encryption there is left to the operator.
fn encryption(folder: &Path) -> Result<(), Error> {
    let path = folder.join(ENCRYPTION_CONFIG_FILE);
    if path.exists() || folder.join("sa.key").exists() {
        return Ok(());
    }
    let secret = new_encryption_secret();
    let text = format!(
        "# The cluster's Secrets cannot be read without this key. All masters have the same file.\napiVersion: \
         apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\nresources:\n- resources: [secrets]\n  providers:\n  \
         - secretbox:\n      keys:\n      - name: key1\n        secret: {secret}\n  - identity: {{}}\n"
    );
    files::write(&path, &text, Mode::Secret)
}

pub(super) fn new_encryption_secret() -> String {
    BASE64_STANDARD.encode(rand::random::<[u8; 32]>())
}

pub(super) fn new_token_key(algorithm: &'static rcgen::SignatureAlgorithm) -> Result<KeyPair, Error> {
    let failed = |source| Error::Issue { what: "the service-account key".into(), source };
    KeyPair::generate_for(algorithm).map_err(failed)
}

/// Ensures the key that signs service account tokens (ES256). The public keys are regenerated if needed.
fn service_account_key(folder: &Path) -> Result<(), Error> {
    let (key, public) = (folder.join("sa.key"), folder.join("sa.pub"));
    let pair = match files::read(&key)? {
        Some(pem) => {
            let path = key.clone();
            KeyPair::from_pem(&pem).map_err(|_| Error::Malformed { path, expected: "a private key" })?
        }
        None => {
            let pair = new_token_key(&rcgen::PKCS_ECDSA_P256_SHA256)?;
            files::write(&key, &pair.serialize_pem(), Mode::Secret)?;
            pair
        }
    };
    publish(&pair, &public)?;
    let rotated = folder.join(TOKEN_KEYS_FILE);
    let Some(pem) = files::read(&rotated)? else { return Ok(()) };
    let pair =
        KeyPair::from_pem(&pem).map_err(|_| Error::Malformed { path: rotated, expected: "a private key" })?;
    publish(&pair, &folder.join(TOKEN_PUBLIC_KEY_FILE))
}

fn publish(pair: &KeyPair, file: &Path) -> Result<(), Error> {
    if files::read(file)?.is_none_or(|there| there != pair.public_key_pem()) {
        files::write(file, &pair.public_key_pem(), Mode::Public)?;
    }
    Ok(())
}
