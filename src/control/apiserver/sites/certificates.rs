//! The names in certificates, and in requests for them.
//!
//! Traefik chooses among the certificates of all namespaces by these names alone, whatever hosts their Ingresses have.

use std::sync::Arc;

use api::Object;
use base64::prelude::{BASE64_STANDARD, Engine};
use x509_parser::{
    asn1_rs::Tag,
    oid_registry::OID_X509_EXT_SUBJECT_ALT_NAME,
    prelude::{
        AttributeTypeAndValue, FromDer, GeneralName, ParsedCriAttribute, ParsedExtension, X509Certificate,
        X509CertificationRequest, X509Extension, X509Name,
    },
};

use super::Names;

/// The name of a certificate that cannot be read here. Traefik's parser might find any name in it.
pub(crate) const UNREADABLE: &str = "\0";

/// The annotations of an Ingress or a Gateway from which cert-manager takes further names.
const NAME_ANNOTATIONS: [&str; 2] = ["cert-manager.io/alt-names", "cert-manager.io/common-name"];

pub(crate) struct Certificate {
    pub(crate) namespace: String,
    /// The Secret's name.
    pub(crate) name: String,
    pub(crate) names: Names,
    secret: Option<Arc<Object>>,
}

impl Certificate {
    pub(crate) fn new(namespace: &str, name: &str, secret: Option<Arc<Object>>) -> Self {
        let names = secret.as_deref().map(in_secret).unwrap_or_default();
        Self { namespace: namespace.into(), name: name.into(), names, secret }
    }

    /// Whether this has the same certificate and key as another. The certificate alone is public, and proves nothing.
    pub(crate) fn is_copy_of(&self, other: &Self) -> bool {
        let Some((one, two)) = self.secret.as_ref().zip(other.secret.as_ref()) else { return false };
        chain(one) == chain(two)
            && data(one, "tls.key") == data(two, "tls.key")
            && self.names.is_subset(&other.names)
    }
}

/// Whether a certificate's name is a wildcard for more than the names of a namespace's own Services.
pub(crate) fn is_public_wildcard(name: &str, namespace: &str) -> bool {
    name.starts_with("*.") && !format!("{name}.").contains(&format!(".{namespace}.svc."))
}

/// The certificates of a Secret, in base64.
pub(crate) fn chain(secret: &Object) -> &str {
    data(secret, "tls.crt")
}

fn data<'a>(secret: &'a Object, key: &str) -> &'a str {
    secret.map_at("data").and_then(|data| data.get(key)?.as_str()).unwrap_or_default()
}

/// The names of a Secret's first certificate.
pub(crate) fn in_secret(secret: &Object) -> Names {
    in_pem(chain(secret), "-----BEGIN CERTIFICATE-----", |der| {
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        in_fields(certificate.subject(), certificate.extensions().iter())
    })
}

/// The names that an object asks cert-manager for, besides the hosts of an Ingress or a Gateway.
pub(crate) fn requested(object: &Object) -> Names {
    let listed = object.list_at("spec.dnsNames").iter().filter_map(|name| name.as_str());
    // A Challenge for a wildcard has the name without its first label.
    let star = if object.bool_at("spec.wildcard") { "*." } else { "" };
    let challenged = format!("{star}{}", object.str_at("spec.dnsName"));
    let single = [object.str_at("spec.commonName"), &challenged];
    let annotated = NAME_ANNOTATIONS.iter().filter_map(|key| object.annotation(key));
    let subject = object.str_at("spec.literalSubject").split([',', '+']);
    let in_subject = subject.filter_map(|part| Some(part.split_once('=')?.1));
    let mut names: Names = listed.chain(single).chain(annotated).chain(in_subject).flat_map(split).collect();
    if object.kind() == "CertificateRequest" {
        names.extend(in_pem(object.str_at("spec.request"), "-----BEGIN ", in_request));
    }
    names
}

fn in_request(der: &[u8]) -> Option<Names> {
    let (_, request) = X509CertificationRequest::from_der(der).ok()?;
    let info = &request.certification_request_info;
    let extensions = info.iter_attributes().filter_map(|attribute| match attribute.parsed_attribute() {
        ParsedCriAttribute::ExtensionRequest(request) => Some(&request.extensions),
        _ => None,
    });
    in_fields(&info.subject, extensions.flatten())
}

/// The names in the first block that starts with `begin`. Go skips a malformed block, so that must not count as one
/// without names: it would hide the next.
fn in_pem(base64: &str, begin: &str, parse: fn(&[u8]) -> Option<Names>) -> Names {
    let bytes = BASE64_STANDARD.decode(base64).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let Some(start) = text.find(begin) else { return Names::new() };
    let (before, block) = text.split_at(start);
    let der = if before.is_empty() || before.ends_with('\n') { decode(block) } else { None };
    der.and_then(|der| parse(&der)).unwrap_or_else(|| Names::from([UNREADABLE.into()]))
}

/// The contents of the PEM block at the beginning of a text.
fn decode(block: &str) -> Option<Vec<u8>> {
    const BLANKS: [char; 2] = [' ', '\t'];
    let mut lines = block.lines().map(|line| line.trim_end_matches(BLANKS));
    let label = lines.next()?.strip_prefix("-----BEGIN ")?.strip_suffix("-----")?;
    let end = format!("-----END {label}-----");
    let length = lines.clone().position(|line| line == end)?;
    if label.contains('-') {
        return None;
    }
    BASE64_STANDARD.decode(lines.take(length).collect::<String>().replace(BLANKS, "")).ok()
}

/// Traefik also takes the common name, even if there are alternative names.
fn in_fields<'a>(
    subject: &X509Name<'_>,
    extensions: impl Iterator<Item = &'a X509Extension<'a>>,
) -> Option<Names> {
    let mut names = Names::new();
    for name in subject.iter_common_name() {
        names.extend(split(&text_of(name)));
    }
    for extension in extensions.filter(|one| one.oid == OID_X509_EXT_SUBJECT_ALT_NAME) {
        let ParsedExtension::SubjectAlternativeName(all) = extension.parsed_extension() else { return None };
        for name in &all.general_names {
            if let GeneralName::DNSName(name) = name {
                names.extend(split(name));
            }
        }
    }
    Some(names)
}

fn text_of(attribute: &AttributeTypeAndValue<'_>) -> String {
    let bytes = attribute.as_slice();
    if attribute.attr_value().tag() != Tag::BmpString {
        return String::from_utf8_lossy(bytes).into_owned();
    }
    let units: Vec<u16> = bytes.as_chunks::<2>().0.iter().map(|pair| u16::from_be_bytes(*pair)).collect();
    String::from_utf16_lossy(&units)
}

/// Traefik splits a name at commas, and ignores its case.
fn split(text: &str) -> impl Iterator<Item = String> {
    let names = text.split(',').map(|name| name.trim().trim_end_matches(['.', '\0']));
    let lower = |name: &str| name.chars().filter_map(|one| one.to_lowercase().next()).collect::<String>();
    names.filter(|name| !name.is_empty()).map(lower)
}
