//! Admission plugins for certificate requests and trust bundles. Approving, signing or attesting requires permission on
//! the signer.
//!
//! `Requester` keeps `spec.username`, `uid`, `groups` and `extra` immutable: the create verb sets them from
//! the requesting user, and the controllers rely on them. It also sets the times of an approval. The other
//! plugins are upstream's.

use api::meta::field::{FieldError, Path};
use api::{Object, Status};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use rustls::pki_types::CertificateSigningRequestDer;
use rustls::pki_types::pem::PemObject;
use serde_json::Value;
use x509_parser::prelude::{FromDer, X509CertificationRequest};

use super::review::{Operation, Plugin, Review};
use crate::{attributes::Attributes, user::MASTERS};
use strategy::set_condition_times;

const GROUP: &str = "certificates.k8s.io";
const PLURAL: &str = "certificatesigningrequests";
const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";
const REQUESTER_FIELDS: [&str; 4] = ["spec.username", "spec.uid", "spec.groups", "spec.extra"];

pub(crate) struct Requester;
pub(crate) struct Approval;
pub(crate) struct Signing;
pub(crate) struct PodSigning;
pub(crate) struct Attestation;
pub(crate) struct SubjectRestriction;

impl Plugin for Requester {
    async fn admit(&self, review: &mut Review<'_>) -> api::Result<()> {
        if !review.is_any(GROUP, PLURAL) {
            return Ok(());
        }
        let old = review.old;
        if let (Operation::Update, Some(request)) = (review.operation, review.object.as_deref_mut()) {
            keep_requester(request, old);
            if let Some(old) = old.filter(|_| review.scope.subresource == "approval") {
                set_condition_times(request, old);
            }
        }
        Ok(())
    }
}

fn keep_requester(request: &mut Object, old: Option<&Object>) {
    for field in REQUESTER_FIELDS {
        match old.and_then(|old| old.get(field)) {
            Some(value) => request.set(field, value.clone()),
            None => {
                request.remove(field);
            }
        }
    }
}

impl Plugin for Approval {
    async fn validate(&self, review: &Review<'_>) -> api::Result<()> {
        let updates = review.is_any(GROUP, PLURAL) && review.operation == Operation::Update;
        let Some(old) = review.old.filter(|_| updates) else { return Ok(()) };
        match (review.scope.subresource, review.object.as_deref()) {
            ("approval", _) => authorize_signer(review, "approve", old.str_at("spec.signerName")).await,
            ("status", Some(new)) => check_decisions_unchanged(review, old, new),
            _ => Ok(()),
        }
    }
}

/// Rejects a status update that changes Approved or Denied, which requires the `approval` subresource.
fn check_decisions_unchanged(review: &Review<'_>, old: &Object, new: &Object) -> api::Result<()> {
    let Some(kind) = ["Approved", "Denied"].into_iter().find(|kind| of_type(old, kind) != of_type(new, kind))
    else {
        return Ok(());
    };
    let change = if of_type(old, kind).is_empty() { "add" } else { "modify" };
    let why = format!("updates may not {change} a condition of type {kind:?}");
    let error = FieldError::forbidden(&Path::new("status").child("conditions"), why);
    Err(Status::invalid(&review.scope.resource.group_kind(), new.name(), vec![error]))
}

fn of_type<'a>(request: &'a Object, kind: &str) -> Vec<&'a Value> {
    request.list_at("status.conditions").iter().filter(|condition| condition["type"] == kind).collect()
}

impl Plugin for Signing {
    async fn validate(&self, review: &Review<'_>) -> api::Result<()> {
        let applies = review.is_any(GROUP, PLURAL)
            && review.scope.subresource == "status"
            && review.operation == Operation::Update;
        match (review.old.filter(|_| applies), review.object.as_deref()) {
            (Some(old), Some(new)) if changes_certificate(old, new) => {
                authorize_signer(review, "sign", old.str_at("spec.signerName")).await
            }
            _ => Ok(()),
        }
    }
}

/// Whether an update changes the certificate or the Failed condition, which only a signer may do.
fn changes_certificate(old: &Object, new: &Object) -> bool {
    old.get("status.certificate") != new.get("status.certificate")
        || of_type(old, "Failed") != of_type(new, "Failed")
}

impl Plugin for PodSigning {
    async fn validate(&self, review: &Review<'_>) -> api::Result<()> {
        let answers = review.is_any(GROUP, "podcertificaterequests") && review.scope.subresource == "status";
        match review.old.filter(|_| answers).zip(review.object.as_deref()) {
            Some((old, new)) if old.get("status") != new.get("status") => {
                authorize_signer(review, "sign", old.str_at("spec.signerName")).await
            }
            _ => Ok(()),
        }
    }
}

impl Plugin for Attestation {
    async fn validate(&self, review: &Review<'_>) -> api::Result<()> {
        let Some(new) = review.object.as_deref().filter(|_| review.is(GROUP, "clustertrustbundles")) else {
            return Ok(());
        };
        // Pods select bundles by their labels.
        let is_same =
            review.old.is_some_and(|old| old.get("spec") == new.get("spec") && old.labels() == new.labels());
        match new.str_at("spec.signerName") {
            signer if is_same || signer.is_empty() => Ok(()),
            signer => authorize_signer(review, "attest", signer).await,
        }
    }
}

async fn authorize_signer(review: &Review<'_>, verb: &str, signer: &str) -> api::Result<()> {
    let domain = format!("{}/*", signer.split('/').next().unwrap_or_default());
    for name in [signer, &domain] {
        if review.allows(&Attributes { name, ..Attributes::resource(verb, GROUP, "signers") }).await {
            return Ok(());
        }
    }
    let what = if verb == "attest" { "for" } else { "requests with" };
    Err(review.forbidden(format!("user not permitted to {verb} {what} signerName {signer:?}")))
}

impl Plugin for SubjectRestriction {
    async fn validate(&self, review: &Review<'_>) -> api::Result<()> {
        let applies = review.is(GROUP, PLURAL) && review.operation == Operation::Create;
        let Some(request) = review.object.as_deref().filter(|_| applies) else { return Ok(()) };
        if request.str_at("spec.signerName") != CLIENT_SIGNER {
            return Ok(());
        }
        match subject(request) {
            None => Err(review.forbidden("unable to parse the PKCS#10 request")),
            Some((_, organizations)) if organizations.iter().any(|group| group == MASTERS) => Err(review
                .forbidden(format!("use of {CLIENT_SIGNER} signer with {MASTERS} group is not allowed"))),
            Some(_) => Ok(()),
        }
    }
}

/// The common name and organizations in a CertificateSigningRequest's subject.
pub(super) fn subject(request: &Object) -> Option<(String, Vec<String>)> {
    let pem = BASE64_STANDARD.decode(request.str_at("spec.request")).ok()?;
    let der = CertificateSigningRequestDer::from_pem_slice(&pem).ok()?;
    // Signers read the first block, whatever its label.
    if x509_parser::pem::parse_x509_pem(&pem).ok()?.1.contents != *der {
        return None;
    }
    let (_, parsed) = X509CertificationRequest::from_der(&der).ok()?;
    let subject = &parsed.certification_request_info.subject;
    let name = subject.iter_common_name().next().and_then(|name| name.as_str().ok()).unwrap_or_default();
    let organizations =
        subject.iter_organization().filter_map(|o| o.as_str().ok()).map(str::to_owned).collect();
    Some((name.to_owned(), organizations))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use rcgen::{CertificateParams, DnType, KeyPair};
    use serde_json::json;

    /// A CertificateSigningRequest with this subject.
    pub(crate) fn request(name: &str, organization: &str, signer: &str) -> Object {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.distinguished_name.push(DnType::OrganizationName, organization);
        let pem = params
            .serialize_request(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
            .unwrap()
            .pem()
            .unwrap();
        let mut request = Object::new("certificates.k8s.io/v1", "CertificateSigningRequest");
        request.set("spec.request", BASE64_STANDARD.encode(pem));
        request.set("spec.signerName", signer);
        request
    }

    #[test]
    fn subjects_are_read() {
        let found = subject(&request("system:node:w1", "system:nodes", "x/y"));
        assert_eq!(found, Some(("system:node:w1".into(), vec!["system:nodes".into()])));
        assert_eq!(subject(&Object::new("v1", "X")), None);
    }

    #[test]
    fn an_update_cannot_change_the_requester() {
        let mut request = request("a", "b", "x/y");
        request.set("spec.username", "bob");
        let mut changed = request.clone();
        changed.set("spec.username", "eve");
        changed.set("spec.uid", "1");
        keep_requester(&mut changed, Some(&request));
        assert_eq!(changed, request);
    }

    #[test]
    fn status_changes_that_count_as_signing_are_detected() {
        let old = request("a", "b", "x/y");
        let check = |field: &str, value: Value, expect: bool| {
            let mut new = old.clone();
            new.set(field, value);
            assert_eq!(changes_certificate(&old, &new), expect, "{field}");
        };
        check("status.certificate", json!("abc"), true);
        check("status.conditions", json!([{"type": "Failed", "status": "True"}]), true);
        check("status.conditions", json!([{"type": "Other", "status": "True"}]), false);
    }
}
