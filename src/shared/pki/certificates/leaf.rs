//! Leaf certificates: issuing them, and checking whether an existing one is up to date.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, KeyPair, KeyUsagePurpose,
    PublicKeyData, SanType,
};
use x509_parser::extensions::GeneralName;
use x509_parser::pem::parse_x509_pem;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::{Authority, groups::with_groups};
use crate::Error;

/// The validity period of a certificate.
pub(super) const CERT_VALIDITY: Duration = Duration::from_secs(365 * DAY);
/// A certificate is renewed this long before it expires.
const RENEW_BEFORE: Duration = Duration::from_secs(90 * DAY);
/// The tolerated clock skew between hosts.
const CLOCK_SKEW: Duration = Duration::from_secs(meta::revocation::BACKDATE_SECONDS);
/// One day, in seconds.
pub(super) const DAY: u64 = 24 * 3600;

/// The extended key usage of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Usage {
    Server,
    Client,
    Both,
}

impl Usage {
    fn purposes(self) -> Vec<ExtendedKeyUsagePurpose> {
        match self {
            Self::Server => vec![ExtendedKeyUsagePurpose::ServerAuth],
            Self::Client => vec![ExtendedKeyUsagePurpose::ClientAuth],
            Self::Both => vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth],
        }
    }
}

/// The identity and usage in a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Subject {
    pub(crate) common_name: String,
    /// The user's groups.
    pub(crate) organizations: Vec<String>,
    /// DNS names and addresses as text.
    pub(crate) names: Vec<String>,
    pub(crate) usage: Usage,
}

/// Generates a key and issues its certificate. Returns (certificate, key), both PEM.
pub(crate) fn issue(authority: &Authority, subject: &Subject) -> Result<(String, String), Error> {
    issue_for(authority, subject, CERT_VALIDITY)
}

/// Like [`issue`], with the given validity period.
pub(super) fn issue_for(
    authority: &Authority,
    subject: &Subject,
    life: Duration,
) -> Result<(String, String), Error> {
    let failed =
        |source| Error::Issue { what: format!("the certificate of {}", subject.common_name), source };
    let mut params = CertificateParams::new(Vec::new()).map_err(failed)?;
    params.distinguished_name = name(&subject.common_name);
    params.subject_alt_names = subject.names.iter().map(|n| san(n)).collect::<Result<_, _>>()?;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
    params.extended_key_usages = subject.usage.purposes();
    params.use_authority_key_identifier_extension = true;
    (params.not_before, params.not_after) = validity(life);
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(failed)?;
    let certificate = params.signed_by(&key, &authority.issuer).map_err(failed)?;
    let certificate = match subject.organizations.as_slice() {
        [] => certificate.pem(),
        groups => with_groups(certificate.der(), groups, authority.issuer.key()).map_err(failed)?,
    };
    Ok((certificate, key.serialize_pem()))
}

pub(crate) fn name(common_name: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, common_name);
    name
}

fn san(text: &str) -> Result<SanType, Error> {
    match text.parse::<IpAddr>() {
        Ok(address) => Ok(SanType::IpAddress(address)),
        Err(_) => {
            let name = text.try_into().map_err(|_| Error::BadName { name: text.into() })?;
            Ok(SanType::DnsName(name))
        }
    }
}

/// rcgen's `not_before` and `not_after` for a validity period of `life`, backdated for clock skew.
pub(crate) fn validity<T: From<SystemTime>>(life: Duration) -> (T, T) {
    let now = SystemTime::now();
    ((now - CLOCK_SKEW).into(), (now + life).into())
}

/// Whether an existing certificate matches its key, the CA and the subject, and does not expire soon.
pub(crate) fn is_up_to_date(certificate: &str, key: &str, authority: &Authority, subject: &Subject) -> bool {
    let (Ok(key), Ok((_, pem))) = (KeyPair::from_pem(key), parse_x509_pem(certificate.as_bytes())) else {
        return false;
    };
    let Ok((_, there)) = X509Certificate::from_der(&pem.contents) else { return false };
    there.public_key().subject_public_key.data.as_ref() == key.der_bytes()
        && signed_by(&there, authority)
        && matches_subject(&there, subject)
        && is_before_renewal(&there, SystemTime::now())
}

/// Whether the certificate's authority key identifier is that of this CA.
fn signed_by(certificate: &X509Certificate<'_>, authority: &Authority) -> bool {
    let Ok((_, pem)) = parse_x509_pem(authority.certificate.as_bytes()) else { return false };
    let Ok((_, ca)) = X509Certificate::from_der(&pem.contents) else { return false };
    use x509_parser::extensions::ParsedExtension::{AuthorityKeyIdentifier, SubjectKeyIdentifier};
    let wanted = ca.iter_extensions().find_map(|e| match e.parsed_extension() {
        SubjectKeyIdentifier(id) => Some(id.0),
        _ => None,
    });
    let claimed = certificate.iter_extensions().find_map(|e| match e.parsed_extension() {
        AuthorityKeyIdentifier(id) => id.key_identifier.as_ref().map(|k| k.0),
        _ => None,
    });
    wanted.is_some() && wanted == claimed
}

fn matches_subject(certificate: &X509Certificate<'_>, subject: &Subject) -> bool {
    let name = certificate.subject();
    let common = name.iter_common_name().next().and_then(|a| a.as_str().ok());
    let organizations: Vec<&str> = name.iter_organization().filter_map(|a| a.as_str().ok()).collect();
    let names: BTreeSet<String> = names_of(certificate).into_iter().collect();
    let (server, client) = certificate
        .extended_key_usage()
        .ok()
        .flatten()
        .map_or((false, false), |e| (e.value.server_auth, e.value.client_auth));
    common == Some(subject.common_name.as_str())
        && organizations == subject.organizations
        && names == subject.names.iter().cloned().collect()
        && server == (subject.usage != Usage::Client)
        && client == (subject.usage != Usage::Server)
}

/// The DNS names and addresses of the first certificate in a PEM text; none if there is no certificate.
#[must_use]
pub fn alternative_names(certificate: &str) -> Vec<String> {
    let Ok((_, pem)) = parse_x509_pem(certificate.as_bytes()) else { return Vec::new() };
    pem.parse_x509().map(|parsed| names_of(&parsed)).unwrap_or_default()
}

/// Whether the first certificate or public key in a PEM text belongs to the private key.
#[must_use]
pub fn matches_key(public: &str, private: &str) -> bool {
    let (Ok(key), Ok((_, pem))) = (KeyPair::from_pem(private), parse_x509_pem(public.as_bytes())) else {
        return false;
    };
    match pem.parse_x509() {
        Ok(certificate) => certificate.public_key().subject_public_key.data.as_ref() == key.der_bytes(),
        Err(_) => pem.contents.ends_with(key.der_bytes()),
    }
}

fn names_of(certificate: &X509Certificate<'_>) -> Vec<String> {
    let names = certificate.subject_alternative_name().ok().flatten();
    names.map(|names| names.value.general_names.iter().filter_map(text).collect()).unwrap_or_default()
}

fn text(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some((*name).to_string()),
        GeneralName::IPAddress(bytes) => match bytes.len() {
            4 => <[u8; 4]>::try_from(*bytes).ok().map(|b| IpAddr::from(b).to_string()),
            _ => <[u8; 16]>::try_from(*bytes).ok().map(|b| IpAddr::from(b).to_string()),
        },
        _ => None,
    }
}

fn is_before_renewal(certificate: &X509Certificate<'_>, now: SystemTime) -> bool {
    let limit = now + RENEW_BEFORE;
    let seconds = limit.duration_since(SystemTime::UNIX_EPOCH).map_or(i64::MAX, |d| d.as_secs() as i64);
    certificate.validity().not_after.timestamp() > seconds
}
