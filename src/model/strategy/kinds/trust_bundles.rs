//! ClusterTrustBundles: CA certificates, under a name that starts with their signer's.

use super::certificates::signer;
use crate::{
    rules::{Check, IMMUTABLE, Rule, text},
    simple::{Kind, PLAIN, Simple},
};
use api::{
    Object,
    meta::{
        field::{FieldError, Path},
        name,
    },
};
use serde_json::{Map, Value};
use std::collections::HashSet;
use x509_parser::pem::Pem;

pub(super) const KINDS: &[Kind] =
    &[("certificates.k8s.io", "ClusterTrustBundle", Simple { name: |_| Vec::new(), rules: BUNDLE, ..PLAIN })];

const MAX_BYTES: usize = 1 << 20;

const BUNDLE: &[Check] = &[
    ("", Rule::Create(named_after_the_signer)),
    ("spec.signerName", Rule::Like(signer)),
    ("spec.signerName", IMMUTABLE),
    ("spec.trustBundle", Rule::AtMost(MAX_BYTES)),
    ("spec", Rule::Code(anchors)),
];

/// The name is a DNS subdomain. With the signer `DOMAIN/NAME`, it has the prefix `DOMAIN:NAME:`.
fn named_after_the_signer(bundle: &Object, errors: &mut Vec<FieldError>) {
    let prefix = match bundle.str_at("spec.signerName") {
        "" => String::new(),
        signer => format!("{}:", signer.replace('/', ":")),
    };
    let mistakes = match bundle.name().strip_prefix(&prefix) {
        Some(rest) => name::dns1123_subdomain(rest),
        None => vec![format!("must have the prefix {prefix:?}, after the signer")],
    };
    errors.extend(
        mistakes.into_iter().map(|why| FieldError::invalid(&Path::new("metadata.name"), bundle.name(), why)),
    );
}

fn anchors(spec: &Map<String, Value>, path: &Path, errors: &mut Vec<FieldError>) {
    let bundle = text(spec, "trustBundle");
    if bundle.len() <= MAX_BYTES
        && let Err(why) = check_anchors(bundle)
    {
        errors.push(FieldError::invalid(&path.child("trustBundle"), "<value omitted>", why));
    }
}

fn check_anchors(bundle: &str) -> Result<(), String> {
    let mut seen = HashSet::new();
    for (i, block) in Pem::iter_from_buffer(bundle.trim_start_matches('\u{feff}').as_bytes()).enumerate() {
        let block = block.map_err(|_| format!("entry {i} is not a PEM block without headers"))?;
        if block.label != "CERTIFICATE" {
            return Err(format!("entry {i} has the block type {:?}, not CERTIFICATE", block.label));
        }
        let certificate = block.parse_x509().map_err(|_| format!("entry {i} is not an X.509 certificate"))?;
        if !certificate.is_ca() {
            return Err(format!("entry {i} does not have the CA bit set"));
        }
        if !seen.insert(block.contents.clone()) {
            return Err(format!("entry {i} is a duplicate"));
        }
    }
    if seen.is_empty() { Err("at least one trust anchor must be provided".into()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
    use serde_json::json;

    use super::*;

    fn certificate(is_ca: IsCa) -> String {
        let mut params = CertificateParams::default();
        params.is_ca = is_ca;
        params.self_signed(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()).unwrap().pem()
    }

    #[test]
    fn bundles_have_distinct_cas_and_their_signers_name() {
        let [a, b] = [(); 2].map(|()| certificate(IsCa::Ca(BasicConstraints::Unconstrained)));
        let check = |name: &str, signer: Option<&str>, bundle: &str, expect: &str| {
            let object =
                json!({"metadata": {"name": name}, "spec": {"signerName": signer, "trustBundle": bundle}});
            let errors = crate::rules::validate(BUNDLE, &Object::try_from(object).unwrap(), None);
            let found = errors.iter().map(|error| error.detail.as_str()).collect::<String>();
            assert!(found.starts_with(expect) && found.is_empty() == expect.is_empty(), "{name}: {found}");
        };
        check("a", None, &format!("# first\n{a}second\n{b}"), "");
        check("a", None, &format!("\u{feff}{}", a.replace('\n', "\r\n")), "");
        check("a.io:b:c", Some("a.io/b"), &a, "");
        check("a.io:b:c", None, &a, "a lowercase RFC 1123 subdomain");
        check("c", Some("a.io/b"), &a, "must have the prefix \"a.io:b:\"");
        check("a", None, "text", "at least one trust anchor");
        check("a", None, &format!("{a}{b}{a}"), "entry 2 is a duplicate");
        check("a", None, &certificate(IsCa::NoCa), "entry 0 does not have the CA bit");
        check(
            "a",
            None,
            &(a.clone() + &KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().serialize_pem()),
            "entry 1 has the block type",
        );
    }
}
