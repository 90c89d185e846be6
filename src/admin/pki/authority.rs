//! The authorities of a cluster and the service-account key: made once, then only read.

use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::{Engine, prelude::BASE64_STANDARD};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, KeyUsagePurpose};

use super::{By, CROSS, ENCRYPTION, leaf};
use crate::files::{self, Mode};
use crate::{Error, Role, Token};

/// File (without its end) and name of each authority, in the order of `By`.
pub(super) const AUTHORITIES: [(By, &str, &str); 4] = [
    (By::Cluster, "ca", "kubernetes"),
    (By::Store, "etcd/ca", "etcd-ca"),
    (By::FrontProxy, "front-proxy-ca", "front-proxy-ca"),
    (By::Kubelets, "kubelet-ca", "kubelet-ca"),
];

/// How long an authority lives.
const LIFE: Duration = Duration::from_secs(10 * 365 * leaf::DAY);

/// One authority: its certificate as PEM, and what signs with its key.
pub(crate) struct Authority {
    by: By,
    pub(crate) certificate: String,
    pub(crate) issuer: Issuer<'static, KeyPair>,
}

/// Everything that all hosts of a cluster have in common.
pub(crate) struct Shared {
    folder: PathBuf,
    authorities: Vec<Authority>,
}

impl Shared {
    /// Reads the shared folder, making what is missing.
    pub(crate) fn ensure(folder: &Path) -> Result<Self, Error> {
        let authorities = AUTHORITIES
            .iter()
            .map(|(by, file, name)| authority(folder, *by, file, name))
            .collect::<Result<_, _>>()?;
        // First: the service-account key shows that the cluster exists.
        encryption(folder)?;
        service_account_key(folder)?;
        Ok(Self { folder: folder.into(), authorities })
    }

    /// The token with which workers of the sandbox ask for their certificates.
    pub(crate) fn token(&self) -> Result<Token, Error> {
        Token::ensure(&self.folder)
    }

    /// The CA certificate signed by the former CA; empty before the first rotation.
    pub(crate) fn cross_signed(&self) -> Result<String, Error> {
        Ok(files::read(&self.folder.join(CROSS))?.unwrap_or_default())
    }

    pub(crate) fn authority(&self, by: By) -> &Authority {
        self.authorities.iter().find(|a| a.by == by).expect("AUTHORITIES has a row for every By")
    }

    /// Copies to a host's folder what its role uses: a worker gets no key at all.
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
        // A host's own one may have newer keys.
        let encrypts = role == Role::Master && self.folder.join(ENCRYPTION).exists();
        if encrypts && !pki.join(ENCRYPTION).exists() {
            self.copy(pki, ENCRYPTION, Mode::Secret)?;
        }
        if role == Role::Master { self.publish_trust_in_kubelets(pki) } else { Ok(()) }
    }

    /// What the API server trusts kubelets by: their authority, and the cluster's for certificates from before there
    /// was one. It also looks at the node's name in them.
    fn publish_trust_in_kubelets(&self, pki: &Path) -> Result<(), Error> {
        let certificate = |by| self.authority(by).certificate.trim_end();
        let bundle = format!("{}\n{}\n", certificate(By::Kubelets), certificate(By::Cluster));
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

fn authority(folder: &Path, by: By, file: &str, name: &str) -> Result<Authority, Error> {
    let (crt, key) = (folder.join(format!("{file}.crt")), folder.join(format!("{file}.key")));
    match (files::read(&crt)?, files::read(&key)?) {
        (Some(certificate), Some(pem)) => load(by, certificate, &pem, crt, key),
        (None, Some(_)) => Err(Error::HalfAuthority { path: crt }),
        (Some(_), None) => Err(Error::HalfAuthority { path: key }),
        (None, None) => make(by, name, &crt, &key),
    }
}

fn load(by: By, certificate: String, pem: &str, crt: PathBuf, key: PathBuf) -> Result<Authority, Error> {
    let key =
        KeyPair::from_pem(pem).map_err(|_| Error::Malformed { path: key, expected: "a private key" })?;
    let issuer = Issuer::from_ca_cert_pem(&certificate, key)
        .map_err(|_| Error::Malformed { path: crt, expected: "an authority's certificate" })?;
    Ok(Authority { by, certificate, issuer })
}

fn make(by: By, name: &str, crt: &Path, key: &Path) -> Result<Authority, Error> {
    let Draft { params, key: pair, certificate } = Draft::new(name)?;
    // The key first: a certificate without its key could never be completed.
    files::write(key, &pair.serialize_pem(), Mode::Secret)?;
    files::write(crt, &certificate, Mode::Public)?;
    Ok(Authority { by, certificate, issuer: Issuer::new(params, pair) })
}

/// A new CA that is not written to disk yet.
pub(super) struct Draft {
    params: CertificateParams,
    pub(super) key: KeyPair,
    pub(super) certificate: String,
}

impl Draft {
    pub(super) fn new(name: &str) -> Result<Self, Error> {
        let failed = |source| Error::Issue { what: format!("the authority {name}"), source };
        let mut params = CertificateParams::new(Vec::new()).map_err(failed)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name = leaf::name(name);
        params.key_usages =
            vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        (params.not_before, params.not_after) = leaf::validity(LIFE);
        let key = KeyPair::generate().map_err(failed)?;
        let certificate = params.self_signed(&key).map_err(failed)?.pem();
        Ok(Self { params, key, certificate })
    }

    /// The certificate of this CA signed by another CA: clients that trust only that one accept this one as an
    /// intermediate.
    pub(super) fn signed_by(&self, other: &Authority) -> Result<String, Error> {
        let failed = |source| Error::Issue { what: "the authority's second certificate".into(), source };
        let mut params = self.params.clone();
        params.use_authority_key_identifier_extension = true;
        params.signed_by(&self.key, &other.issuer).map(|made| made.pem()).map_err(failed)
    }
}

/// Has a new cluster encrypt its Secrets. In one that exists all masters would need the key at the same moment: whoever
/// runs it writes the file.
fn encryption(folder: &Path) -> Result<(), Error> {
    let path = folder.join(ENCRYPTION);
    if path.exists() || folder.join("sa.key").exists() {
        return Ok(());
    }
    let secret = BASE64_STANDARD.encode(rand::random::<[u8; 32]>());
    let text = format!(
        "# Without this key nobody reads the cluster's Secrets. All masters have the same file.\n\
         apiVersion: apiserver.config.k8s.io/v1\n\
         kind: EncryptionConfiguration\n\
         resources:\n\
         - resources: [secrets]\n  \
           providers:\n  \
           - secretbox:\n      \
               keys:\n      \
               - name: key1\n        \
                 secret: {secret}\n  \
           - identity: {{}}\n"
    );
    files::write(&path, &text, Mode::Secret)
}

/// The key that signs service-account tokens (ES256); its public half can always be made again.
fn service_account_key(folder: &Path) -> Result<(), Error> {
    let (key, public) = (folder.join("sa.key"), folder.join("sa.pub"));
    let pair = match files::read(&key)? {
        Some(pem) => {
            let path = key.clone();
            KeyPair::from_pem(&pem).map_err(|_| Error::Malformed { path, expected: "a private key" })?
        }
        None => {
            let failed = |source| Error::Issue { what: "the service-account key".into(), source };
            let pair = KeyPair::generate().map_err(failed)?;
            files::write(&key, &pair.serialize_pem(), Mode::Secret)?;
            pair
        }
    };
    if files::read(&public)?.is_none_or(|there| there != pair.public_key_pem()) {
        files::write(&public, &pair.public_key_pem(), Mode::Public)?;
    }
    Ok(())
}
