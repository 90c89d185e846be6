//! PodCertificateRequests: a pod's identity and public key, and the signer's one answer.

use super::certificates::signer;
use crate::{
    meta,
    rules::{self, Check, IMMUTABLE, Rule, text},
    simple::{Kind, PLAIN, Simple},
    values::{map, number, same},
};
use api::{
    Object,
    meta::{
        condition::holds,
        field::{FieldError, Path},
        name, time,
    },
};
use aws_lc_rs::signature::{ECDSA_P521_SHA512_ASN1, UnparsedPublicKey};
use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::{Map, Value};
use x509_parser::{
    oid_registry::{OID_EC_P256, OID_NIST_EC_P384, OID_NIST_EC_P521, OID_SIG_ED25519},
    pem::Pem,
    prelude::{FromDer, X509CertificationRequest},
    public_key::PublicKey,
};

type Json = Map<String, Value>;

pub(super) const KINDS: &[Kind] = &[(
    "certificates.k8s.io",
    "PodCertificateRequest",
    Simple {
        defaults: &[("spec.maxExpirationSeconds", "86400")],
        status: true,
        rules: REQUEST,
        status_rules: &[("status", Rule::Code(rules::conditions)), ("", Rule::Change(answer))],
        ..PLAIN
    },
)];

const HOUR: i64 = 3600;
/// The conditions that answer a request.
const ANSWERS: [&str; 3] = ["Issued", "Denied", "Failed"];
/// The fields of the status that come with the condition `Issued`.
const ISSUED_FIELDS: [&str; 4] = ["certificateChain", "notBefore", "beginRefreshAt", "notAfter"];

/// The fields that a request shares with the volume source from which it is made.
pub(crate) const SIGNING: &[Check] = &[
    ("signerName", Rule::Required("")),
    ("signerName", Rule::Like(signer)),
    ("maxExpirationSeconds", Rule::Between(HOUR, 91 * 24 * HOUR)),
    ("", Rule::Code(lifetime_of_reserved_signers)),
    ("", Rule::Code(annotations)),
];

const REQUEST: &[Check] = &[
    ("spec", Rule::All(SIGNING)),
    ("spec.podName", Rule::Like(name::dns1123_subdomain)),
    ("spec.serviceAccountName", Rule::Like(name::dns1123_subdomain)),
    ("spec.nodeName", Rule::Like(name::dns1123_subdomain)),
    ("spec", Rule::Code(stub)),
    ("spec", IMMUTABLE),
];

fn lifetime_of_reserved_signers(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let domain = text(spec, "signerName").split('/').next().unwrap_or_default();
    let is_reserved = domain == "kubernetes.io" || domain.ends_with(".kubernetes.io");
    if let Some(seconds) =
        number(spec, "maxExpirationSeconds").filter(|seconds| is_reserved && *seconds > 24 * HOUR)
    {
        let why = "may not be more than 86400 for a signer of kubernetes.io";
        errors.push(FieldError::invalid(&path.child("maxExpirationSeconds"), seconds, why));
    }
}

fn annotations(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    for field in ["userAnnotations", "unverifiedUserAnnotations"] {
        let (all, at) = (map(spec, field), path.child(field));
        errors.extend(meta::annotations(all, &at));
        let plain = all.into_iter().flat_map(Map::keys).filter(|key| !key.contains('/'));
        errors
            .extend(plain.map(|key| FieldError::invalid(&at, key.as_str(), "must be a domain-prefixed key")));
    }
}

/// A request in `v1beta1` may have `pkixPublicKey` instead of a stub.
fn stub(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let (at, der) =
        (path.child("stubPKCS10Request"), BASE64_STANDARD.decode(text(spec, "stubPKCS10Request")));
    match (der.unwrap_or_default(), text(spec, "pkixPublicKey")) {
        (der, "") if der.is_empty() => errors.push(FieldError::required(&at, "")),
        (der, "") => {
            errors.extend(check_stub(&der).err().map(|why| FieldError::invalid(&at, "<value omitted>", why)))
        }
        (der, _) if der.is_empty() => {}
        _ => errors.push(FieldError::forbidden(&at, "may not be set together with pkixPublicKey")),
    }
}

/// Checks the type of the key, and that the requester has its private key.
fn check_stub(der: &[u8]) -> Result<(), &'static str> {
    let (_, request) =
        X509CertificationRequest::from_der(der).map_err(|_| "not a PKCS#10 certificate request")?;
    let info = &request.certification_request_info;
    let key = &info.subject_pki;
    let curve = key.algorithm.parameters.as_ref().and_then(|any| any.as_oid().ok());
    let is_signed = match key.parsed() {
        // The parser cannot verify signatures on this curve.
        _ if curve == Some(OID_NIST_EC_P521) => {
            UnparsedPublicKey::new(&ECDSA_P521_SHA512_ASN1, &key.subject_public_key.data)
                .verify(info.raw, &request.signature_value.data)
                .is_ok()
        }
        Ok(PublicKey::RSA(rsa)) if matches!(rsa.key_size(), 3072 | 4096) => {
            request.verify_signature().is_ok()
        }
        _ if [Some(OID_EC_P256), Some(OID_NIST_EC_P384)].contains(&curve)
            || key.algorithm.algorithm == OID_SIG_ED25519 =>
        {
            request.verify_signature().is_ok()
        }
        _ => {
            return Err(
                "the key must be one of RSA3072, RSA4096, ECDSAP256, ECDSAP384, ECDSAP521 or ED25519",
            );
        }
    };
    is_signed.then_some(()).ok_or("the signature does not match the public key")
}

/// A request has at most one answer, which then stays as it is.
fn answer(new: &Object, old: &Object, errors: &mut Vec<FieldError>) {
    let status = Path::new("status");
    if ANSWERS.iter().any(|kind| holds(old, kind)) {
        let why = "immutable after the request is issued, denied or failed";
        return errors.extend(
            (!same(new.get("status"), old.get("status"))).then(|| FieldError::forbidden(&status, why)),
        );
    }
    let conditions = new.list_at("status.conditions").iter();
    let answers: Vec<&Value> =
        conditions.filter(|one| ANSWERS.iter().any(|kind| one["type"] == *kind)).collect();
    if answers.len() > 1 || answers.iter().any(|one| one["status"] != "True") {
        let why = "may have only one of Issued, Denied and Failed, with the status True";
        return errors.push(FieldError::forbidden(&status.child("conditions"), why));
    }
    let is_issued = holds(new, "Issued");
    let wrong =
        ISSUED_FIELDS.iter().filter(|field| new.str_at(&format!("status.{field}")).is_empty() == is_issued);
    let before = errors.len();
    errors.extend(wrong.map(|field| {
        if is_issued {
            FieldError::required(&status.child(field), "must be set with the condition Issued")
        } else {
            FieldError::forbidden(&status.child(field), "may be set only with the condition Issued")
        }
    }));
    if is_issued
        && errors.len() == before
        && let Err((field, why)) = check_certificate(new)
    {
        errors.push(FieldError::invalid(&status.child(field), "<value omitted>", why));
    }
}

/// Checks that the issued certificate fits the request. `Err` has a field of the status, and the reason.
fn check_certificate(request: &Object) -> Result<(), (&'static str, &'static str)> {
    let malformed = ("certificateChain", "must consist of PEM-encoded X.509 certificates");
    let chain = Pem::iter_from_buffer(request.str_at("status.certificateChain").as_bytes());
    let blocks: Vec<Pem> = chain.collect::<Result<_, _>>().map_err(|_| malformed)?;
    let parsed = blocks.iter().map(|block| block.parse_x509().ok().filter(|_| block.label == "CERTIFICATE"));
    let chain: Vec<_> = parsed.collect::<Option<_>>().ok_or(malformed)?;
    let leaf = chain.first().ok_or(malformed)?;
    let [from, until] = [leaf.validity().not_before, leaf.validity().not_after].map(|time| time.timestamp());
    let second = |field: &str| time::parse(request.str_at(field)).map(|time| time.as_second());
    let longest = request.i64_at("spec.maxExpirationSeconds").unwrap_or(24 * HOUR);
    let checks = [
        (
            requested_key(request).is_some_and(|key| key == leaf.public_key().raw),
            "certificateChain",
            "must be for the requested key",
        ),
        (
            (HOUR..=longest).contains(&(until - from)),
            "certificateChain",
            "must last from one hour to spec.maxExpirationSeconds",
        ),
        (second("status.notBefore") == Some(from), "notBefore", "must be that of the leaf certificate"),
        (second("status.notAfter") == Some(until), "notAfter", "must be that of the leaf certificate"),
        (
            second("status.beginRefreshAt").is_some_and(|at| (from..until).contains(&at)),
            "beginRefreshAt",
            "must be between notBefore and notAfter",
        ),
    ];
    checks.into_iter().find(|(holds, ..)| !holds).map_or(Ok(()), |(_, field, why)| Err((field, why)))
}

/// The public key of a request, as a SubjectPublicKeyInfo.
fn requested_key(request: &Object) -> Option<Vec<u8>> {
    let bytes =
        |field: &str| BASE64_STANDARD.decode(request.str_at(field)).ok().filter(|bytes| !bytes.is_empty());
    let Some(der) = bytes("spec.stubPKCS10Request") else { return bytes("spec.pkixPublicKey") };
    Some(X509CertificationRequest::from_der(&der).ok()?.1.certification_request_info.subject_pki.raw.to_vec())
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, RsaKeySize, date_time_ymd};
    use serde_json::json;

    use super::*;

    fn stub_of(key: &KeyPair) -> Vec<u8> {
        CertificateParams::default().serialize_request(key).unwrap().der().to_vec()
    }

    #[test]
    fn a_stub_proves_a_key_of_an_allowed_type() {
        let algorithms = [
            &rcgen::PKCS_ECDSA_P256_SHA256,
            &rcgen::PKCS_ECDSA_P384_SHA384,
            &rcgen::PKCS_ECDSA_P521_SHA512,
            &rcgen::PKCS_ED25519,
        ];
        let rsa = |size| KeyPair::generate_rsa_for(&rcgen::PKCS_RSA_SHA256, size).unwrap();
        for key in algorithms
            .map(|one| KeyPair::generate_for(one).unwrap())
            .into_iter()
            .chain([rsa(RsaKeySize::_3072)])
        {
            let mut der = stub_of(&key);
            assert_eq!(check_stub(&der), Ok(()), "{:?}", key.algorithm());
            *der.last_mut().unwrap() ^= 1;
            assert_eq!(check_stub(&der), Err("the signature does not match the public key"));
        }
        assert!(check_stub(&stub_of(&rsa(RsaKeySize::_2048))).unwrap_err().starts_with("the key must be"));
        assert!(check_stub(b"text").is_err());
    }

    #[test]
    fn an_answer_fits_its_request_and_stays() {
        let key = KeyPair::generate().unwrap();
        let chain = |key: &KeyPair, days: u8| {
            let mut params = CertificateParams::default();
            (params.not_before, params.not_after) =
                (date_time_ymd(2030, 1, 1), date_time_ymd(2030, 1, 1 + days));
            params.self_signed(key).unwrap().pem()
        };
        let request = |status: &Value| {
            let spec = json!({"stubPKCS10Request": BASE64_STANDARD.encode(stub_of(&key))});
            Object::try_from(json!({"spec": spec, "status": status})).unwrap()
        };
        let condition = |kind: &str| json!({"type": kind, "status": "True"});
        let issued = json!({"conditions": [condition("Issued")], "certificateChain": chain(&key, 1),
            "notBefore": "2030-01-01T00:00:00Z", "beginRefreshAt": "2030-01-01T12:00:00Z", "notAfter": "2030-01-02T00:00:00Z"});
        let refused = |old: &Value, field: &str, value: Value| {
            let (mut new, mut errors) = (issued.clone(), Vec::new());
            new[field] = value;
            answer(&request(&new), &request(old), &mut errors);
            errors.first().map(|error| error.field.clone()).unwrap_or_default()
        };
        assert_eq!(refused(&json!({}), "notAfter", issued["notAfter"].clone()), "");
        assert_eq!(refused(&issued, "beginRefreshAt", json!("2030-01-01T13:00:00Z")), "status");
        assert_eq!(
            refused(&json!({}), "conditions", json!([condition("Denied")])),
            "status.certificateChain"
        );
        for (field, value) in [
            ("conditions", json!([condition("Issued"), condition("Failed")])),
            ("certificateChain", json!("text")),
            ("certificateChain", json!(chain(&key, 2))),
            ("certificateChain", json!(chain(&KeyPair::generate().unwrap(), 1))),
            ("notBefore", json!("2030-01-01T00:00:01Z")),
            ("notAfter", Value::Null),
            ("beginRefreshAt", json!("2030-01-03T00:00:00Z")),
        ] {
            assert_eq!(refused(&json!({}), field, value), format!("status.{field}"));
        }
    }
}
