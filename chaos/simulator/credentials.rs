//! The hosts' certificates and kubeconfigs, under the names that their flags use.
//!
//! `trireme admin pki` cannot be used: its ECDSA signatures vary in length, so a seed would not replay. Here one
//! Ed25519 key belongs to the cluster's CA and to all its certificates.

use std::path::Path;

use pki::{Credential, Kubeconfig, Mode};
use rcgen::{BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair};
use sandbox::layout::Layout;
use sandbox::{Host, Role};

use crate::{Error, Result};

/// An Ed25519 key in PKCS #8, without the 32 bytes of the key itself (RFC 8410).
const ED25519_PREFIX: [u8; 16] =
    [0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20];
const AUTHORITIES: [&str; 2] = ["ca", "etcd/ca"];
/// The certificates of a master. Each is valid for the master's and the load balancer's address.
const CERTIFICATES: [&str; 6] = [
    "apiserver",
    "apiserver-kubelet-client",
    "apiserver-etcd-client",
    "front-proxy-client",
    "etcd/server",
    "etcd/peer",
];

type BoxResult<T> = std::result::Result<T, launch::BoxError>;

struct Authority {
    issuer: Issuer<'static, KeyPair>,
    certificate: String,
    endpoint: String,
}

/// The flags that keep a program from generating an ECDSA certificate for its health port, to which standbys connect.
pub(super) fn serving_flags(program: &str, host: &Host) -> Vec<String> {
    let is_elected = ["kube-scheduler", "kube-controller-manager"].contains(&program);
    let files = [("tls-cert-file", "pki/apiserver.crt"), ("tls-private-key-file", "pki/apiserver.key")];
    files.iter().filter(|_| is_elected).map(|(flag, file)| format!("--{flag}={}", host.path(file))).collect()
}

pub(super) fn write(layout: &Layout) -> Result<()> {
    let write_all = || -> BoxResult<()> {
        let (authority, hosts) = (Authority::new("kubernetes", layout.endpoint())?, layout.hosts());
        // No token is issued in a simulation, so this key may be random.
        let (tokens, front_proxies) = (
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?,
            Authority::new("front-proxy-ca", String::new())?,
        );
        pki::write(&sandbox::balancer::config(layout).authority, &authority.certificate, Mode::Secret)?;
        for host in &hosts {
            authority.write_kubeconfigs(host)?;
            if host.role == Role::Master {
                authority.write_certificates(host, &hosts[0])?;
                write_file(host, "front-proxy-ca.crt", &front_proxies.certificate)?;
                write_file(host, "sa.key", &tokens.serialize_pem())?;
                write_file(host, "sa.pub", &tokens.public_key_pem())?;
            }
        }
        Ok(())
    };
    write_all().map_err(|error| Error::Invalid(format!("cannot write the hosts' certificates: {error}")))
}

fn write_file(host: &Host, name: &str, text: &str) -> BoxResult<()> {
    Ok(pki::write(Path::new(&host.path(&format!("pki/{name}"))), text, Mode::Secret)?)
}

fn parameters(user: &str, group: Option<&str>, names: Vec<String>) -> BoxResult<CertificateParams> {
    let mut parameters = CertificateParams::new(names)?;
    parameters.distinguished_name = DistinguishedName::new();
    parameters.distinguished_name.push(DnType::CommonName, user);
    group.into_iter().for_each(|group| parameters.distinguished_name.push(DnType::OrganizationName, group));
    Ok(parameters)
}

impl Authority {
    fn new(name: &str, endpoint: String) -> BoxResult<Self> {
        let key = KeyPair::try_from([&ED25519_PREFIX[..], &rand::random::<[u8; 32]>()].concat())?;
        let mut own = parameters(name, None, Vec::new())?;
        own.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Ok(Self { certificate: own.self_signed(&key)?.pem(), issuer: Issuer::new(own, key), endpoint })
    }

    fn key(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    fn issue(&self, parameters: &CertificateParams) -> BoxResult<String> {
        Ok(parameters.signed_by(self.issuer.key(), &self.issuer)?.pem())
    }

    fn write_certificates(&self, master: &Host, balancer: &Host) -> BoxResult<()> {
        let names = vec!["kubernetes".into(), master.address.to_string(), balancer.address.to_string()];
        let own = self.issue(&parameters(&master.name, None, names)?)?;
        let files = AUTHORITIES.map(|file| (file, &self.certificate)).into_iter();
        for (file, certificate) in files.chain(CERTIFICATES.map(|file| (file, &own))) {
            write_file(master, &format!("{file}.crt"), certificate)?;
            write_file(master, &format!("{file}.key"), &self.key())?;
        }
        Ok(())
    }

    fn write_kubeconfigs(&self, host: &Host) -> BoxResult<()> {
        let node = format!("system:node:{}", host.name);
        let users = [
            ("admin.conf", "kubernetes-admin", Some("system:masters")),
            ("controller-manager.conf", "system:kube-controller-manager", None),
            ("scheduler.conf", "system:kube-scheduler", None),
            ("proxy.conf", "system:kube-proxy", None),
            ("kubelet.conf", &node, Some("system:nodes")),
        ];
        for (file, user, group) in users {
            let certificate = self.issue(&parameters(user, group, Vec::new())?)?;
            let (endpoint, authority) = (self.endpoint.clone(), self.certificate.clone());
            let credential = Credential::Certificate { certificate, key: self.key() };
            Kubeconfig { endpoint, authority, user: user.into(), credential }
                .write(Path::new(&host.path(file)))?;
        }
        Ok(())
    }
}
