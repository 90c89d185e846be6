//! CertificateSigningRequests: parsing, and the rules for issuing certificates.
//!
//! Invariants:
//! - Approval and signing check the same parsed request.
//! - A requested CA flag or other extra extension is never copied into a certificate.

pub(crate) mod approving;
pub(crate) mod cleaning;
pub(crate) mod flags;
pub(crate) mod signing;
mod subject;
#[cfg(test)]
pub(crate) mod tests;

use std::net::IpAddr;

use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use rcgen::{SanType, SubjectPublicKeyInfo};
use x509_parser::{
    certification_request::X509CertificationRequest,
    extensions::{GeneralName, ParsedExtension},
    pem::parse_x509_pem,
    prelude::FromDer,
};

use crate::framework::{controller::Key, store::Change};

pub(crate) const CLIENT: &str = "kubernetes.io/kube-apiserver-client";
pub(crate) const KUBELET_CLIENT: &str = "kubernetes.io/kube-apiserver-client-kubelet";
pub(crate) const KUBELET_SERVING: &str = "kubernetes.io/kubelet-serving";
pub(crate) const LEGACY: &str = "kubernetes.io/legacy-unknown";

/// The parsed contents of a request.
pub(crate) struct ParsedRequest {
    pub(crate) key: SubjectPublicKeyInfo,
    /// The requested subject, in DER.
    pub(crate) subject: Vec<u8>,
    pub(crate) common_name: String,
    pub(crate) organizations: Vec<String>,
    /// The subject alternative names.
    pub(crate) names: Vec<SanType>,
    pub(crate) usages: Vec<String>,
}

/// Parses a request; the error is a human-readable message.
pub(crate) fn parse(csr: &CertificateSigningRequest) -> Result<ParsedRequest, String> {
    let (_, pem) = parse_x509_pem(&csr.spec.request.0).map_err(|e| format!("not PEM: {e}"))?;
    let (_, request) =
        X509CertificationRequest::from_der(&pem.contents).map_err(|e| format!("not PKCS#10: {e}"))?;
    let subject = &request.certification_request_info.subject;
    let texts = |list: Vec<&str>| list.into_iter().map(ToOwned::to_owned).collect::<Vec<String>>();
    let common_names = texts(subject.iter_common_name().filter_map(|a| a.as_str().ok()).collect());
    let organizations = texts(subject.iter_organization().filter_map(|a| a.as_str().ok()).collect());
    request.verify_signature().map_err(|e| format!("cannot verify the signature ({e}): use RSA with 2048 bits or more, Ed25519, or P-256 or P-384 with SHA-256 or SHA-384"))?;
    let key = SubjectPublicKeyInfo::from_der(request.certification_request_info.subject_pki.raw)
        .map_err(|e| format!("cannot use the public key: {e}"))?;
    // Implementations disagree on which of several common names is the user name.
    if common_names.len() > 1 {
        return Err("more than one common name".into());
    }
    Ok(ParsedRequest {
        key,
        subject: subject.as_raw().to_vec(),
        common_name: common_names.into_iter().next().unwrap_or_default(),
        organizations,
        names: alternative_names(&request)?,
        usages: csr.spec.usages.clone().unwrap_or_default(),
    })
}

/// The requested DNS names, addresses, email addresses and URIs. Other names and extensions are ignored.
fn alternative_names(request: &X509CertificationRequest<'_>) -> Result<Vec<SanType>, String> {
    let mut names = Vec::new();
    for extension in request.requested_extensions().into_iter().flatten() {
        let ParsedExtension::SubjectAlternativeName(requested) = extension else { continue };
        for name in &requested.general_names {
            let converted = match *name {
                GeneralName::DNSName(text) => text.try_into().ok().map(SanType::DnsName),
                GeneralName::RFC822Name(text) => text.try_into().ok().map(SanType::Rfc822Name),
                GeneralName::URI(text) => text.try_into().ok().map(SanType::URI),
                GeneralName::IPAddress(bytes) => address(bytes).map(SanType::IpAddress),
                _ => continue,
            };
            names.push(converted.ok_or_else(|| format!("invalid subjectAltName {name:?}"))?);
        }
    }
    Ok(names)
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

/// The type of a subject alternative name, as messages name it.
fn name_type(name: &SanType) -> &'static str {
    match name {
        SanType::DnsName(_) => "DNS",
        SanType::IpAddress(_) => "IP",
        SanType::Rfc822Name(_) => "Email",
        _ => "URI",
    }
}

impl ParsedRequest {
    fn has_usage(&self, usage: &str) -> bool {
        self.usages.iter().any(|one| one == usage)
    }

    /// The reason why the request is not valid for a client certificate, if any.
    pub(crate) fn client_violation(&self) -> Option<String> {
        if !self.has_usage("client auth") {
            return Some("missing required usage for client certificate: client auth".into());
        }
        let invalid = self.usages.iter().find(|usage| !CLIENT_USAGES.contains(&usage.as_str()))?;
        Some(format!("invalid usage for client certificate: {invalid}"))
    }

    /// Why the request is not valid for a kubelet client certificate, if it is not.
    pub(crate) fn kubelet_client_violation(&self) -> Option<String> {
        self.kubelet_violation(&[], CLIENT_USAGES)
    }

    /// Why the request is not valid for a kubelet serving certificate, if it is not.
    pub(crate) fn kubelet_serving_violation(&self) -> Option<String> {
        let unnamed = || self.names.is_empty().then(|| "DNS or IP subjectAltName is required".into());
        self.kubelet_violation(&["DNS", "IP"], SERVER_USAGES).or_else(unnamed)
    }

    /// Checks the subject, the types of the names, and the usages, of which only `key encipherment` is optional.
    fn kubelet_violation(&self, name_types: &[&str], usages: &[&str]) -> Option<String> {
        if self.organizations != ["system:nodes"] {
            return Some("subject organization is not system:nodes".into());
        }
        if !self.common_name.starts_with("system:node:") {
            return Some("subject common name does not begin with system:node:".into());
        }
        if let Some(wrong) = self.names.iter().map(name_type).find(|one| !name_types.contains(one)) {
            return Some(format!("{wrong} subjectAltNames are not allowed"));
        }
        let fits = self.usages.iter().all(|usage| usages.contains(&usage.as_str()))
            && usages.iter().all(|usage| *usage == "key encipherment" || self.has_usage(usage));
        (!fits).then(|| format!("usages did not match [{}]", usages.join(" ")))
    }
}

const CLIENT_USAGES: &[&str] = &["client auth", "digital signature", "key encipherment"];
const SERVER_USAGES: &[&str] = &["digital signature", "key encipherment", "server auth"];

/// The key of the request that `change` created or updated, if any.
fn changed_request(change: &Change) -> Vec<Key> {
    match change {
        Change::CertificateSigningRequest(d) if d.new.is_some() => vec![d.key()],
        _ => Vec::new(),
    }
}

/// Whether a condition of this type is set.
pub(crate) fn has_condition(csr: &CertificateSigningRequest, kind: &str) -> bool {
    csr.status
        .iter()
        .flat_map(|s| s.conditions.iter().flatten())
        .any(|c| c.type_ == kind && c.status == "True")
}

/// Whether a certificate has been issued.
pub(crate) fn is_issued(csr: &CertificateSigningRequest) -> bool {
    csr.status.as_ref().and_then(|s| s.certificate.as_ref()).is_some_and(|c| !c.0.is_empty())
}
