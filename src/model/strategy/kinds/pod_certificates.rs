//! PodCertificateRequests: a pod's identity and public key, and the signer's one answer.

use super::{certificates::signer, pod_keys};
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
use serde_json::{Map, Value};
use x509_parser::pem::Pem;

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
    ("spec", Rule::Code(pod_keys::check)),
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
            request.map_at("spec").is_some_and(|spec| pod_keys::requested(spec) == leaf.public_key().raw),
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

#[cfg(test)]
mod tests {
    use base64::{Engine, prelude::BASE64_STANDARD};
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};
    use serde_json::json;

    use super::{pod_keys::tests::stub_of, *};

    #[test]
    fn an_answer_fits_its_request_and_stays() {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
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
            (
                "certificateChain",
                json!(chain(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(), 1)),
            ),
            ("notBefore", json!("2030-01-01T00:00:01Z")),
            ("notAfter", Value::Null),
            ("beginRefreshAt", json!("2030-01-03T00:00:00Z")),
        ] {
            assert_eq!(refused(&json!({}), field, value), format!("status.{field}"));
        }
    }
}
