//! Validation of a CRD's `spec.conversion`. Errors use the paths of Kubernetes' internal type, which has no
//! `webhook` level.

use super::Errors;
use crate::formats::{certificate_chain, webhook_client};
use api::{
    Object,
    meta::{
        field::{FieldError, Path},
        name,
    },
};
use serde_json::{Value, json};
use std::collections::HashSet;

/// The supported versions of ConversionReview.
const REVIEW_VERSIONS: [&str; 2] = ["v1", "v1beta1"];

pub(super) fn check(new: &Object, path: &Path, errors: &mut Errors) {
    let strategy = new.str_at("spec.conversion.strategy");
    let client = new.map_at("spec.conversion.webhook.clientConfig");
    let reviews = new.list_at("spec.conversion.webhook.conversionReviewVersions");
    let (client_at, reviews_at) = (path.child("webhookClientConfig"), path.child("conversionReviewVersions"));
    match strategy {
        "Webhook" => {
            match client {
                None => {
                    let text = "required when strategy is set to Webhook";
                    errors.push(FieldError::required(&client_at, text));
                }
                Some(client) => webhook_client(client, &client_at, errors),
            }
            review_versions(reviews, &reviews_at, errors);
        }
        _ => {
            if strategy.is_empty() {
                errors.push(FieldError::required(&path.child("strategy"), ""));
            } else if strategy != "None" {
                errors.push(FieldError::not_supported(
                    &path.child("strategy"),
                    strategy,
                    &["None", "Webhook"],
                ));
            }
            let text = "should not be set when strategy is not set to Webhook";
            if client.is_some() {
                errors.push(FieldError::forbidden(&client_at, text));
            }
            if !reviews.is_empty() {
                errors.push(FieldError::forbidden(&reviews_at, text));
            }
        }
    }
}

/// The error for an update that breaks the CA bundle of an established CRD. A new CRD may have a placeholder.
pub(super) fn bundle(new: &Object, old: &Object) -> Option<FieldError> {
    const FIELD: &str = "spec.conversion.webhook.clientConfig.caBundle";
    let is_broken = |bundle: &str| !bundle.is_empty() && certificate_chain(bundle).is_some();
    let why = "unable to load root certificates: unable to parse bytes as PEM block";
    let at = Path::new("spec.conversion.webhookClientConfig.caBundle");
    (is_broken(new.str_at(FIELD)) && !is_broken(old.str_at(FIELD)))
        .then(|| FieldError::invalid(&at, new.str_at(FIELD), why))
}

fn review_versions(versions: &[Value], path: &Path, errors: &mut Errors) {
    if versions.is_empty() {
        errors.push(FieldError::required(path, ""));
        return;
    }
    let mut seen = HashSet::new();
    for (i, version) in versions.iter().enumerate() {
        let text = version.as_str().unwrap_or_default();
        let why = if seen.insert(version) {
            name::dns1035_label(text)
        } else {
            vec!["duplicate version".to_owned()]
        };
        errors.extend(why.into_iter().map(|why| FieldError::invalid(&path.index(i), text, why)));
    }
    if !versions.iter().any(|v| REVIEW_VERSIONS.iter().any(|known| v == known)) {
        let text = format!("must include at least one of {}", REVIEW_VERSIONS.join(", "));
        errors.push(FieldError::invalid(path, json!(versions), text));
    }
}
