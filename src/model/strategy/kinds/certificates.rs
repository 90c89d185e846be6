//! CertificateSigningRequests: the request, the decisions about it, and the issued certificate.

use crate::{
    formats,
    interface::Requester,
    rules::{Check, Rule, text},
    simple::{Kind, PLAIN, Simple},
    values::items,
};
use api::{
    Object,
    meta::{
        field::{FieldError, Path},
        name, time,
    },
    schema::defaults::visit,
};
use base64::{Engine, prelude::BASE64_STANDARD};
use rustls::pki_types::{CertificateSigningRequestDer, pem::PemObject};
use serde_json::{Map, Value};
use std::collections::HashMap;
use x509_parser::{
    error::X509Error,
    prelude::{FromDer, X509CertificationRequest},
    public_key::PublicKey,
};

type Json = Map<String, Value>;

pub(super) const KINDS: &[Kind] = &[(
    "certificates.k8s.io",
    "CertificateSigningRequest",
    Simple {
        status: true,
        kept: &["spec"],
        name: |_| Vec::new(),
        rules: REQUEST,
        prepare_status,
        set_requester,
        copy_subresource,
        ..PLAIN
    },
)];

const CONDITIONS: &str = "status.conditions";
/// The conditions that only the `approval` subresource writes.
const DECISIONS: [&str; 2] = ["Approved", "Denied"];
/// The conditions that can only be true, and are never removed.
const FINAL: [&str; 3] = ["Approved", "Denied", "Failed"];

const REQUEST: &[Check] = &[
    ("spec", Rule::Code(request)),
    ("spec.usages", Rule::Required("")),
    ("spec.usages[]", Rule::OneOf(USAGES)),
    ("spec.usages", Rule::Unique("")),
    ("spec.signerName", Rule::Required("")),
    ("spec.signerName", Rule::Like(signer)),
    (
        "spec.expirationSeconds",
        Rule::Within(600, i64::MAX, "may not specify a duration less than 600 seconds (10 minutes)"),
    ),
    ("status.conditions[].type", Rule::Required("")),
    ("status.conditions[]", Rule::Code(condition_status)),
    ("status.conditions", Rule::Unique("type")),
    ("status", Rule::Code(one_decision)),
    ("status", Rule::Code(certificate)),
    ("", Rule::Change(keeps_final_conditions)),
];

const USAGES: &[&str] = &[
    "any",
    "cert sign",
    "client auth",
    "code signing",
    "content commitment",
    "crl sign",
    "data encipherment",
    "decipher only",
    "digital signature",
    "email protection",
    "encipher only",
    "ipsec end system",
    "ipsec tunnel",
    "ipsec user",
    "key agreement",
    "key encipherment",
    "microsoft sgc",
    "netscape sgc",
    "ocsp signing",
    "s/mime",
    "server auth",
    "signing",
    "timestamping",
];

/// Overwrites the requester with the authenticated user, so that it cannot be forged.
fn set_requester(object: &mut Object, user: &Requester<'_>) {
    for field in ["username", "uid", "groups", "extra"] {
        object.remove(&format!("spec.{field}"));
    }
    object.set("spec.username", user.name);
    if !user.uid.is_empty() {
        object.set("spec.uid", user.uid);
    }
    object.set("spec.groups", user.groups.to_vec());
    if !user.extra.is_empty() {
        object.set("spec.extra", serde_json::to_value(user.extra).unwrap_or_default());
    }
}

/// The `approval` subresource changes only the conditions.
fn copy_subresource(subresource: &str, from: &Object, to: &mut Object) -> bool {
    let is_approval = subresource == "approval";
    if is_approval {
        to.set(CONDITIONS, from.list_at(CONDITIONS).to_vec());
    }
    is_approval
}

/// Fills in the missing times of the conditions. A condition whose status stays keeps its transition time.
pub fn set_condition_times(new: &mut Object, old: &Object) {
    let now = Value::from(time::now_text());
    // In reverse, so that the first of two equal conditions counts.
    let timed = old.list_at(CONDITIONS).iter().rev().filter(|was| was["lastTransitionTime"].is_string());
    let before: HashMap<(&str, &str), &Value> = timed
        .filter_map(|was| {
            Some(((was["type"].as_str()?, was["status"].as_str()?), &was["lastTransitionTime"]))
        })
        .collect();
    visit(new, "status.conditions[]", &mut |condition| {
        let key = (text(condition, "type"), text(condition, "status"));
        let since = before.get(&key).copied().unwrap_or(&now).clone();
        for (field, time) in [("lastUpdateTime", now.clone()), ("lastTransitionTime", since)] {
            if text(condition, field).is_empty() {
                condition.insert(field.into(), time);
            }
        }
    });
}

/// A status update cannot edit a decision: the stored one replaces it.
fn prepare_status(new: &mut Object, old: &Object) {
    set_condition_times(new, old);
    for kind in DECISIONS {
        let mut stored = of_type(old, kind);
        let conditions = new.get_mut(CONDITIONS).and_then(Value::as_array_mut).into_iter().flatten();
        for condition in conditions.filter(|condition| condition["type"] == kind) {
            if let Some(stored) = stored.next() {
                condition.clone_from(stored);
            }
        }
    }
}

fn of_type<'a>(request: &'a Object, kind: &'a str) -> impl Iterator<Item = &'a Value> {
    request.list_at(CONDITIONS).iter().filter(move |condition| condition["type"] == kind)
}

/// A self-signed PKCS#10 request as PEM, in base64.
fn request(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let value = text(spec, "request");
    let pem = BASE64_STANDARD.decode(value).unwrap_or_default();
    let why = match CertificateSigningRequestDer::from_pem_slice(&pem) {
        Err(_) => "PEM block type must be CERTIFICATE REQUEST",
        Ok(der) => match X509CertificationRequest::from_der(&der) {
            Err(_) => "not a PKCS#10 certificate request",
            Ok((_, request)) if has_bad_signature(&request) => "the signature does not match the public key",
            Ok(_) => return,
        },
    };
    errors.push(FieldError::invalid(&path.child("request"), value, why));
}

/// Whether the signature is wrong. Algorithms and short RSA keys that the library cannot verify are left to the
/// signer.
fn has_bad_signature(request: &X509CertificationRequest<'_>) -> bool {
    let key = request.certification_request_info.subject_pki.parsed();
    let is_short = matches!(key, Ok(PublicKey::RSA(key)) if key.key_size() < 2048);
    !is_short && request.verify_signature() == Err(X509Error::SignatureVerificationError)
}

fn certificate(status: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let chain = text(status, "certificate");
    if let Some(why) = formats::certificate_chain(chain).filter(|_| !chain.is_empty()) {
        errors.push(FieldError::invalid(&path.child("certificate"), "<certificate data>", why));
    }
}

/// `DOMAIN/NAME`, where the domain has at least two labels.
pub(crate) fn signer(value: &str) -> Vec<String> {
    const MAX_DOMAIN_LEN: usize = 253;
    const MAX_LEN: usize = 571;
    if value == "kubernetes.io/legacy-unknown" {
        return vec!["the legacy signerName is not allowed via this API version".to_owned()];
    }
    let Some((domain, rest)) = value.split_once('/').filter(|(_, rest)| !rest.contains('/')) else {
        return vec![
            "must be a fully qualified domain and path of the form 'example.com/signer-name'".to_owned(),
        ];
    };
    let first_wrong = |labels: &str, check: fn(&str) -> Vec<String>| {
        let mut all = labels.split('.').map(|label| (label, check(label)));
        let (label, mistakes) = all.find(|(_, mistakes)| !mistakes.is_empty()).unwrap_or_default();
        mistakes.into_iter().map(|why| format!("validating label {label:?}: {why}")).collect::<Vec<_>>()
    };
    let mut errors = first_wrong(domain, name::dns1123_label);
    if !domain.contains('.') {
        errors.push("should be a domain with at least two segments separated by dots".to_owned());
    }
    errors.extend(first_wrong(rest, name::dns1123_subdomain));
    let limits = [(domain, MAX_DOMAIN_LEN), (value, MAX_LEN)].into_iter();
    let long = limits.filter(|(text, most)| text.len() > *most);
    errors.extend(long.map(|(_, most)| format!("may not be more than {most} bytes")));
    errors
}

fn condition_status(condition: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let is_final = FINAL.contains(&text(condition, "type"));
    let allowed: &[&str] = if is_final { &["True"] } else { &["False", "True", "Unknown"] };
    match text(condition, "status") {
        "" => errors.push(FieldError::required(&path.child("status"), "")),
        status if !allowed.contains(&status) => {
            errors.push(FieldError::not_supported(&path.child("status"), status, allowed));
        }
        _ => {}
    }
}

fn one_decision(status: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let types = items(status, "conditions").into_iter().map(|condition| text(condition, "type"));
    let decisions: Vec<&str> = types.filter(|kind| DECISIONS.contains(kind)).collect();
    if DECISIONS.iter().all(|kind| decisions.contains(kind)) {
        let why = "Approved and Denied conditions are mutually exclusive";
        errors.push(FieldError::invalid(&path.child("conditions"), decisions.last().copied(), why));
    }
}

/// An update may not remove a final condition, or change an issued certificate.
fn keeps_final_conditions(new: &Object, old: &Object, errors: &mut Vec<FieldError>) {
    let status = Path::new("status");
    for kind in FINAL {
        if of_type(new, kind).count() < of_type(old, kind).count() {
            let why = format!("updates may not remove a condition of type {kind:?}");
            errors.push(FieldError::forbidden(&status.child("conditions"), why));
        }
    }
    let certificate = old.str_at("status.certificate");
    if !certificate.is_empty() && new.str_at("status.certificate") != certificate {
        let why = "updates may not modify existing certificate content";
        errors.push(FieldError::forbidden(&status.child("certificate"), why));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_condition_keeps_its_first_transition_time_while_its_status_stays() {
        let request =
            |conditions: Value| Object::try_from(json!({"status": {"conditions": conditions}})).unwrap();
        let at = |time: Value| json!({"type": "A", "status": "True", "lastTransitionTime": time});
        let old = request(json!([at(Value::Null), at(json!("first")), at(json!("second"))]));
        let mut new = request(json!([{"type": "A", "status": "True"}, {"type": "A", "status": "False"}]));
        set_condition_times(&mut new, &old);
        let conditions = new.list_at(CONDITIONS);
        assert_eq!(conditions[0]["lastTransitionTime"], "first");
        assert_eq!(conditions[1]["lastTransitionTime"], conditions[1]["lastUpdateTime"]);
    }
}
