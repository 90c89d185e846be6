//! The cluster's PKI: the CAs, and the certificates that they issue for each role. File names are kubeadm's.
//!
//! Invariants:
//! - The cluster, the store, the front proxy and kubelet serving certificates have separate CAs, so a
//!   kubelet's certificate can neither access the store nor impersonate the API server.
//! - A host gets only the keys that its role uses.
//! - A certificate is reissued when its names or its CA change, or when it expires soon.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use sha2::{Digest, Sha256};
use x509_parser::prelude::{FromDer, Pem, X509Certificate};

use crate::files::{self, Mode};
use crate::kubeconfig::{Credential, Kubeconfig};
use crate::{Error, PkiFlags, Role};

mod authority;
mod data_keys;
mod groups;
mod leaf;
mod pem;
mod rotation;

pub(crate) use authority::{Authority, Shared};
pub use data_keys::{NewKeys, keeps_encrypting_keys, new_keys, without_old_token_keys};
use leaf::{CERT_VALIDITY, Subject, Usage};
pub use leaf::{alternative_names, matches_key};
pub use rotation::{Files, new_authorities, without_old_authorities};

/// The cluster's CA certificate, signed by the CA that it replaces. API servers send it to clients that trust only the
/// former CA.
pub const CROSS_SIGNED_CA_FILE: &str = "ca-cross.crt";

/// The EncryptionConfiguration, with its key. Clusters created before encryption at rest do not have this
/// file.
pub const ENCRYPTION_CONFIG_FILE: &str = "encryption-config.yaml";

/// The private keys of service account tokens, once they have been rotated. The first signs, and all verify.
pub const TOKEN_KEYS_FILE: &str = "sa.tokens.key";
/// The public part of the first of those keys. A master that has it does not start without them.
pub const TOKEN_PUBLIC_KEY_FILE: &str = "sa.tokens.pub";

/// The host to generate certificates for. The fields are the flags of `trireme admin pki`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Host {
    /// The host's folder.
    pub dir: PathBuf,
    /// The folder with the CAs.
    pub shared: PathBuf,
    /// The host's role.
    pub role: Role,
    /// The host's name.
    pub name: String,
    /// The host's addresses, the main one first.
    pub addresses: Vec<IpAddr>,
    /// URL of the load-balanced API endpoint.
    pub endpoint: String,
    /// Additional subject alternative names of the API server.
    pub sans: Vec<String>,
    /// Cluster IP of the Service `kubernetes`.
    pub service_address: IpAddr,
    /// The cluster's domain.
    pub domain: String,
    /// Whether to reissue all certificates, not only those that expire soon.
    pub renew: bool,
}

impl From<PkiFlags> for Host {
    fn from(flags: PkiFlags) -> Self {
        Self {
            dir: flags.dir,
            shared: flags.shared,
            role: flags.role,
            name: flags.name,
            addresses: flags.address,
            endpoint: flags.endpoint,
            sans: flags.san,
            service_address: flags.service_address,
            domain: flags.domain,
            renew: flags.renew,
        }
    }
}

/// The CA that signs a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Signer {
    Cluster,
    Store,
    FrontProxy,
    Kubelets,
}

/// The set of subject alternative names in a certificate.
#[derive(Clone, Copy)]
enum SanSet {
    None,
    Host,
    ApiServer,
}

/// One certificate of a master, `pki/FILE.crt` and `pki/FILE.key`.
struct CertSpec {
    file: &'static str,
    signer: Signer,
    common_name: &'static str,
    organization: &'static str,
    usage: Usage,
    names: SanSet,
}

const MASTER_CERTS: [CertSpec; 7] = [
    CertSpec {
        file: "apiserver",
        signer: Signer::Cluster,
        common_name: "kube-apiserver",
        organization: "",
        usage: Usage::Server,
        names: SanSet::ApiServer,
    },
    CertSpec {
        file: "apiserver-kubelet-client",
        signer: Signer::Cluster,
        common_name: "kube-apiserver-kubelet-client",
        organization: "kubeadm:cluster-admins",
        usage: Usage::Client,
        names: SanSet::None,
    },
    CertSpec {
        file: "front-proxy-client",
        signer: Signer::FrontProxy,
        common_name: "front-proxy-client",
        organization: "",
        usage: Usage::Client,
        names: SanSet::None,
    },
    CertSpec {
        file: "apiserver-etcd-client",
        signer: Signer::Store,
        common_name: "kube-apiserver-etcd-client",
        organization: "",
        usage: Usage::Client,
        names: SanSet::None,
    },
    CertSpec {
        file: "etcd/healthcheck-client",
        signer: Signer::Store,
        common_name: "kube-etcd-healthcheck-client",
        organization: "",
        usage: Usage::Client,
        names: SanSet::None,
    },
    CertSpec {
        file: "etcd/server",
        signer: Signer::Store,
        common_name: "HOST",
        organization: "",
        usage: Usage::Both,
        names: SanSet::Host,
    },
    CertSpec {
        file: "etcd/peer",
        signer: Signer::Store,
        common_name: "HOST",
        organization: "",
        usage: Usage::Both,
        names: SanSet::Host,
    },
];

/// The kubeconfigs with client certificates: file, role (`None` for all roles), user, group.
const KUBECONFIGS: [(&str, Option<Role>, &str, &str); 4] = [
    ("admin.conf", Some(Role::Master), "kubernetes-admin", "system:masters"),
    ("controller-manager.conf", Some(Role::Master), "system:kube-controller-manager", ""),
    ("scheduler.conf", Some(Role::Master), "system:kube-scheduler", ""),
    ("proxy.conf", None, "system:kube-proxy", ""),
];

/// Generates a host's missing or outdated certificates and kubeconfigs.
pub fn ensure_host(host: &Host) -> Result<(), Error> {
    let shared = Shared::ensure(&host.shared)?;
    shared.publish(&host.dir.join("pki"), host.role)?;
    if host.role == Role::Master {
        for row in &MASTER_CERTS {
            ensure_leaf(&shared, host, row)?;
        }
    }
    for (file, role, user, group) in KUBECONFIGS {
        if role.is_some_and(|r| r != host.role) {
            continue;
        }
        let (path, groups) = (host.dir.join(file), [group.to_owned()]);
        if host.renew {
            issue_user(&shared, &host.endpoint, user, &groups, CERT_VALIDITY)?.write(&path)?;
        } else {
            ensure_user(&shared, &path, &host.endpoint, user, &groups)?;
        }
    }
    match host.role {
        Role::Master => Ok(()),
        Role::Worker => ensure_bootstrap(&shared, host),
    }
}

/// The certificates and kubeconfigs of a master that [`ensure_host`] would issue. Changes nothing.
#[must_use]
pub fn outdated(host: &Host) -> Vec<PathBuf> {
    let shared = Shared::read(&host.shared).filter(|_| !host.renew);
    let lacks = |is_current: &dyn Fn(&Shared) -> Result<bool, Error>| {
        !shared.as_ref().is_some_and(|shared| is_current(shared).unwrap_or(false))
    };
    let leaves = MASTER_CERTS.iter().filter(|row| lacks(&|shared| has_leaf(shared, host, row)));
    let kubeconfigs = KUBECONFIGS.into_iter().filter(|(file, _, user, group)| {
        lacks(&|shared| has_user(shared, &host.dir.join(file), &host.endpoint, user, &[(*group).to_owned()]))
    });
    leaves
        .map(|row| leaf_path(host, row, "crt"))
        .chain(kubeconfigs.map(|(file, ..)| host.dir.join(file)))
        .collect()
}

/// Returns the hash of the first certificate in `bundle`. The first CA of a bundle is the one that signs new
/// certificates.
pub fn ca_hash(bundle: &str) -> Result<String, Error> {
    let malformed = || Error::Malformed { path: "ca.crt".into(), expected: "a CA certificate" };
    ca_certificates(bundle).next().map(|(hash, _)| hash).ok_or_else(malformed)
}

/// The certificates of a PEM bundle as (hash, DER). The hash is kubeadm's pin: SHA-256 of the public key.
pub fn ca_certificates(bundle: &str) -> impl Iterator<Item = (String, Vec<u8>)> {
    Pem::iter_from_buffer(bundle.as_bytes()).map_while(Result::ok).filter_map(|pem| {
        let digest = Sha256::digest(pem.parse_x509().ok()?.public_key().raw);
        Some((format!("sha256:{}", hex::encode(digest)), pem.contents))
    })
}

/// The expiration time of `certificate` in Unix seconds. The input may be DER or PEM; if it holds several PEM
/// certificates, the first is used.
#[must_use]
pub fn not_after(certificate: &[u8]) -> Option<i64> {
    let pem = x509_parser::pem::parse_x509_pem(certificate).ok().map(|(_, pem)| pem.contents);
    let (_, parsed) = X509Certificate::from_der(pem.as_deref().unwrap_or(certificate)).ok()?;
    Some(parsed.validity().not_after.timestamp())
}

fn leaf_path(host: &Host, row: &CertSpec, end: &str) -> PathBuf {
    host.dir.join("pki").join(format!("{}.{end}", row.file))
}

fn has_leaf(shared: &Shared, host: &Host, row: &CertSpec) -> Result<bool, Error> {
    let present = files::read(&leaf_path(host, row, "crt"))?.zip(files::read(&leaf_path(host, row, "key"))?);
    let authority = shared.authority(row.signer);
    Ok(present
        .is_some_and(|(public, key)| leaf::is_up_to_date(&public, &key, authority, &subject(host, row))))
}

fn ensure_leaf(shared: &Shared, host: &Host, row: &CertSpec) -> Result<(), Error> {
    if !host.renew && has_leaf(shared, host, row)? {
        return Ok(());
    }
    let path = |end: &str| leaf_path(host, row, end);
    let (mut certificate, key) = leaf::issue(shared.authority(row.signer), &subject(host, row))?;
    if matches!(row.names, SanSet::ApiServer) {
        certificate += &shared.cross_signed()?;
    }
    files::write(&path("key"), &key, Mode::Secret)?;
    files::write(&path("crt"), &certificate, Mode::Public)
}

fn subject(host: &Host, row: &CertSpec) -> Subject {
    Subject {
        common_name: row.common_name.replace("HOST", &host.name),
        organizations: organizations(&[row.organization.into()]),
        names: names(host, row.names),
        usage: row.usage,
    }
}

/// The groups without duplicates and empty names, in the given order.
fn organizations(groups: &[String]) -> Vec<String> {
    let is_new = |(at, group): &(usize, &String)| !group.is_empty() && !groups[..*at].contains(group);
    groups.iter().enumerate().filter(is_new).map(|(_, group)| group.clone()).collect()
}

fn names(host: &Host, kind: SanSet) -> Vec<String> {
    let mut names: Vec<String> = match kind {
        SanSet::None => return Vec::new(),
        SanSet::Host => vec![],
        SanSet::ApiServer => {
            let service = ["kubernetes", "kubernetes.default", "kubernetes.default.svc"].map(String::from);
            let full = format!("kubernetes.default.svc.{}", host.domain);
            service
                .into_iter()
                .chain([full, host.service_address.to_string()])
                .chain(host.sans.clone())
                .collect()
        }
    };
    names.extend([host.name.clone(), "localhost".into(), "127.0.0.1".into(), "::1".into()]);
    names.extend(host.addresses.iter().map(ToString::to_string));
    names.sort();
    names.dedup();
    names
}

/// Issues a client certificate for a user and returns a kubeconfig with it.
///
/// # Errors
/// If a CA key is missing.
pub fn user(authorities: &Path, endpoint: &str, user: &str, groups: &[String]) -> Result<Kubeconfig, Error> {
    user_for(authorities, endpoint, user, groups, CERT_VALIDITY)
}

/// Like [`user`], with the given validity period.
///
/// # Errors
/// If a CA key is missing.
pub fn user_for(
    authorities: &Path,
    endpoint: &str,
    user: &str,
    groups: &[String],
    life: Duration,
) -> Result<Kubeconfig, Error> {
    issue_user(&Shared::ensure(authorities)?, endpoint, user, groups, life)
}

fn user_subject(user: &str, groups: &[String]) -> Subject {
    let organizations = organizations(groups);
    Subject { common_name: user.into(), organizations, names: Vec::new(), usage: Usage::Client }
}

fn issue_user(
    shared: &Shared,
    endpoint: &str,
    user: &str,
    groups: &[String],
    life: Duration,
) -> Result<Kubeconfig, Error> {
    let authority = shared.authority(Signer::Cluster);
    let (certificate, key) = leaf::issue_for(authority, &user_subject(user, groups), life)?;
    let key =
        pem::to_sec1(&key).map_err(|source| Error::Issue { what: format!("the key of {user}"), source })?;
    Ok(Kubeconfig {
        endpoint: endpoint.into(),
        authority: authority.certificate.clone(),
        user: user.into(),
        credential: Credential::Certificate { certificate, key },
    })
}

/// Writes the kubeconfig of `user` to `path`, unless an up-to-date one exists.
pub(crate) fn ensure_user(
    shared: &Shared,
    path: &Path,
    endpoint: &str,
    user: &str,
    groups: &[String],
) -> Result<(), Error> {
    if has_user(shared, path, endpoint, user, groups)? {
        return Ok(());
    }
    issue_user(shared, endpoint, user, groups, CERT_VALIDITY)?.write(path)
}

fn has_user(
    shared: &Shared,
    path: &Path,
    endpoint: &str,
    user: &str,
    groups: &[String],
) -> Result<bool, Error> {
    let authority = shared.authority(Signer::Cluster);
    let Some(there) = files::read(path)?.and_then(|text| Kubeconfig::parse(&text)) else { return Ok(false) };
    let Credential::Certificate { certificate, key } = &there.credential else { return Ok(false) };
    Ok(there.endpoint == endpoint
        && there.authority == authority.certificate
        && leaf::is_up_to_date(certificate, key, authority, &user_subject(user, groups)))
}

fn ensure_bootstrap(shared: &Shared, host: &Host) -> Result<(), Error> {
    let kubeconfig = Kubeconfig {
        endpoint: host.endpoint.clone(),
        authority: shared.authority(Signer::Cluster).certificate.clone(),
        user: "kubelet-bootstrap".into(),
        credential: Credential::Token(shared.token()?.text()),
    };
    let path = host.dir.join("bootstrap-kubelet.conf");
    if files::read(&path)?.and_then(|t| Kubeconfig::parse(&t)).is_some_and(|k| k == kubeconfig) {
        return Ok(());
    }
    files::write(&path, &kubeconfig.to_yaml(), Mode::Secret)
}

#[cfg(test)]
mod tests;
