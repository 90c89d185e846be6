//! Roles and their bindings, certificate signing requests.

use crate::strategy::{
    rules::{Check, Rule, has, text, texts},
    simple::{Kind, PLAIN, Simple},
};
use api::{
    Object,
    meta::{
        field::{FieldError, Path},
        name,
    },
    schema::defaults::visit,
};
use base64::{Engine, prelude::BASE64_STANDARD};
use rustls::pki_types::{CertificateSigningRequestDer, pem::PemObject};
use serde_json::{Map, Value};
use x509_parser::prelude::{FromDer, X509CertificationRequest};

type Json = Map<String, Value>;

const RBAC: &str = "rbac.authorization.k8s.io";

pub(super) const KINDS: &[Kind] = &[
    (RBAC, "Role", Simple { name: name::path_segment, rules: ROLE, ..PLAIN }),
    (RBAC, "ClusterRole", Simple { name: name::path_segment, rules: CLUSTER_ROLE, ..PLAIN }),
    (RBAC, "RoleBinding", Simple { rules: ROLE_BINDING, ..BINDING }),
    (RBAC, "ClusterRoleBinding", Simple { rules: CLUSTER_ROLE_BINDING, ..BINDING }),
    (
        "certificates.k8s.io",
        "CertificateSigningRequest",
        Simple { status: true, kept: &["spec"], name: |_| Vec::new(), rules: REQUEST, ..PLAIN },
    ),
];

const BINDING: Simple = Simple {
    defaults: &[("roleRef.apiGroup", "\"rbac.authorization.k8s.io\"")],
    complete: subject_groups,
    name: name::path_segment,
    ..PLAIN
};

const ROLE: &[Check] = &[("rules[]", Rule::Code(|rule, path, errors| policy_rule(rule, true, path, errors)))];

const CLUSTER_ROLE: &[Check] = &[
    ("rules[]", Rule::Code(|rule, path, errors| policy_rule(rule, false, path, errors))),
    (
        "aggregationRule.clusterRoleSelectors",
        Rule::Required("at least one clusterRoleSelector required if aggregationRule is non-nil"),
    ),
    ("aggregationRule.clusterRoleSelectors[]", Rule::Selector),
];

const ROLE_BINDING: &[Check] = &[
    ("roleRef", Rule::All(ROLE_REFERENCE)),
    ("roleRef.kind", Rule::OneOf(&["Role", "ClusterRole"])),
    ("roleRef", Rule::Fixed("cannot change roleRef")),
    ("subjects[]", Rule::Code(subject)),
];

const CLUSTER_ROLE_BINDING: &[Check] = &[
    ("roleRef", Rule::All(ROLE_REFERENCE)),
    ("roleRef.kind", Rule::OneOf(&["ClusterRole"])),
    ("roleRef", Rule::Fixed("cannot change roleRef")),
    ("subjects[]", Rule::Code(subject)),
    ("subjects[]", Rule::Code(account_with_namespace)),
];

const ROLE_REFERENCE: &[Check] = &[
    ("apiGroup", Rule::OneOf(&[RBAC])),
    ("name", Rule::Required("")),
    ("name", Rule::Like(name::path_segment)),
];

/// Validates a role's rule. It applies to resources or to non-resource URLs, never both.
fn policy_rule(rule: &Json, namespaced: bool, path: &Path, errors: &mut Vec<FieldError>) {
    let mut demand = |field: &str, why: &str| {
        if texts(rule, field).is_empty() {
            errors.push(FieldError::required(&path.child(field), why));
        }
    };
    demand("verbs", "verbs must contain at least one value");
    let urls = texts(rule, "nonResourceURLs");
    if urls.is_empty() {
        demand("apiGroups", "resource rules must supply at least one api group");
        demand("resources", "resource rules must supply at least one resource");
        return;
    }
    let mut refuse = |why: &str| {
        errors.push(FieldError::invalid(&path.child("nonResourceURLs"), urls.clone(), why));
    };
    if namespaced {
        refuse("namespaced rules cannot apply to non-resource URLs");
    }
    if ["apiGroups", "resources", "resourceNames"].iter().any(|field| !texts(rule, field).is_empty()) {
        refuse("rules cannot apply to both regular resources and non-resource URLs");
    }
}

/// Defaults the `apiGroup` of User and Group subjects to RBAC's. ServiceAccounts are in the core group.
fn subject_groups(binding: &mut Object) {
    visit(binding, "subjects[]", &mut |subject| {
        if text(subject, "apiGroup").is_empty() && matches!(text(subject, "kind"), "User" | "Group") {
            subject.insert("apiGroup".into(), RBAC.into());
        }
    });
}

fn subject(subject: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let (kind, name, group) = (text(subject, "kind"), text(subject, "name"), text(subject, "apiGroup"));
    if name.is_empty() {
        errors.push(FieldError::required(&path.child("name"), ""));
    }
    let own_group = match kind {
        "ServiceAccount" => "",
        "User" | "Group" => RBAC,
        other => {
            let kinds = ["ServiceAccount", "User", "Group"];
            return errors.push(FieldError::not_supported(&path.child("kind"), other, &kinds));
        }
    };
    if kind == "ServiceAccount" && !name.is_empty() {
        let mistakes = name::dns1123_subdomain(name).into_iter();
        errors.extend(mistakes.map(|why| FieldError::invalid(&path.child("name"), name, why)));
    }
    if group != own_group {
        errors.push(FieldError::not_supported(&path.child("apiGroup"), group, &[own_group]));
    }
}

fn account_with_namespace(subject: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    if text(subject, "kind") == "ServiceAccount" && !has(subject, "namespace") {
        errors.push(FieldError::required(&path.child("namespace"), ""));
    }
}

const REQUEST: &[Check] = &[
    ("spec.request", Rule::Like(certificate_request)),
    ("spec.usages", Rule::Required("")),
    ("spec.usages[]", Rule::OneOf(USAGES)),
    ("spec.usages", Rule::Unique("")),
    ("spec.signerName", Rule::Like(signer)),
    (
        "spec.expirationSeconds",
        Rule::Within(600, i64::MAX, "may not specify a duration less than 600 seconds (10 minutes)"),
    ),
    ("status.conditions[].type", Rule::Required("")),
    ("status.conditions[].status", Rule::Required("")),
    ("status.conditions[].status", Rule::OneOf(&["False", "True", "Unknown"])),
    ("status.conditions", Rule::Unique("type")),
    ("status", Rule::Code(one_decision)),
    ("", Rule::Change(decisions_stay)),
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

/// A PKCS#10 request as PEM, in base64.
fn certificate_request(value: &str) -> Vec<String> {
    let pem = BASE64_STANDARD.decode(value).unwrap_or_default();
    let why = match CertificateSigningRequestDer::from_pem_slice(&pem) {
        Err(_) => "PEM block type must be CERTIFICATE REQUEST",
        Ok(der) if X509CertificationRequest::from_der(&der).is_err() => "not a PKCS#10 certificate request",
        Ok(_) => return Vec::new(),
    };
    vec![why.to_owned()]
}

/// `DOMAIN/NAME`, where the domain has at least two labels.
fn signer(value: &str) -> Vec<String> {
    if value == "kubernetes.io/legacy-unknown" {
        return vec!["the legacy signerName is not allowed via this API version".to_owned()];
    }
    let Some((domain, rest)) = value.split_once('/').filter(|(_, rest)| !rest.contains('/')) else {
        return vec![
            "must be a fully qualified domain and path of the form 'example.com/signer-name'".to_owned(),
        ];
    };
    let mut errors = name::dns1123_subdomain(domain);
    if errors.is_empty() && !domain.contains('.') {
        errors.push("should be a domain with at least two segments separated by dots".to_owned());
    }
    errors.extend(name::dns1123_subdomain(rest));
    errors
}

fn one_decision(status: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let conditions = status.get("conditions").and_then(Value::as_array).into_iter().flatten();
    let types: Vec<&str> = conditions.filter_map(|c| c.get("type")?.as_str()).collect();
    if types.contains(&"Approved") && types.contains(&"Denied") {
        let why = "Approved and Denied conditions are mutually exclusive";
        errors.push(FieldError::invalid(&path.child("conditions"), types.last().copied(), why));
    }
}

/// An update may not remove an Approved, Denied or Failed condition, or change an issued certificate.
fn decisions_stay(new: &Object, old: &Object, errors: &mut Vec<FieldError>) {
    let status = Path::new("status");
    let count = |request: &Object, kind: &str| {
        request.list_at("status.conditions").iter().filter(|condition| condition["type"] == kind).count()
    };
    for kind in ["Approved", "Denied", "Failed"] {
        if count(new, kind) < count(old, kind) {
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
