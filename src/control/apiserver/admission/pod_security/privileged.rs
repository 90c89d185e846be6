//! AllowPrivileged: with `--allow-privileged=false`, no pod or pod template gets a privileged container, whoever writes it.

use api::meta::{
    field::{FieldError, Path},
    status::Status,
};
use serde_json::Value;

use super::{
    TEMPLATES,
    pod::{Pod, items, security},
    pod_at, written_pod,
};
use crate::admission::review::{Plugin, Review};

pub(crate) struct AllowPrivileged;

impl Plugin for AllowPrivileged {
    async fn validate(&self, review: &Review<'_>) -> api::Result<()> {
        if review.scope.server.config().flags.allow_privileged {
            return Ok(());
        }
        let errors = match TEMPLATES.iter().find(|row| review.is(row.0, row.1)) {
            Some((_, _, at)) => {
                let old = review.old.and_then(|old| pod_at(old, at));
                let new = review.object.as_deref().and_then(|new| pod_at(new, at));
                let changed = new.filter(|new| old.is_none_or(|old| old.spec != new.spec));
                changed.map(|pod| errors(pod, &Path::new(at).child("spec")))
            }
            None => written_pod(review).map(|pod| errors(pod, &Path::new("spec"))),
        };
        match errors.filter(|errors| !errors.is_empty()) {
            Some(errors) => {
                Err(Status::invalid(&review.scope.resource.group_kind(), review.object_name(), errors))
            }
            None => Ok(()),
        }
    }
}

fn errors(pod: Pod<'_>, spec: &Path) -> Vec<FieldError> {
    let mut found = Vec::new();
    for list in ["containers", "initContainers", "ephemeralContainers"] {
        for (index, container) in items(pod.spec, list).enumerate() {
            if security(container, "privileged") == Some(&Value::Bool(true)) {
                let path = spec.child(list).index(index).child("securityContext").child("privileged");
                found.push(FieldError::forbidden(&path, "disallowed by cluster policy"));
            }
        }
    }
    found
}
