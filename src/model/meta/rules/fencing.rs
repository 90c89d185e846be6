//! The contract of self-fencing between a kubelet and the controller manager (`docs/fencing.md`).
//!
//! By renewing its Lease with the annotation, a kubelet makes a promise: if the Lease is not written again
//! within the annotated time, then from that time on the node runs no container of a StatefulSet pod.

use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

/// The annotation of a node's Lease that holds the promised time, in whole seconds.
pub const ANNOTATION: &str = "trireme.io/self-fence-after-seconds";

/// The time that a Lease promises; `None` if the annotation is missing or invalid.
#[must_use]
pub fn promise(lease: &ObjectMeta) -> Option<Duration> {
    let seconds: u32 = lease.annotations.as_ref()?.get(ANNOTATION)?.parse().ok()?;
    (seconds > 0).then(|| Duration::from_secs(seconds.into()))
}

/// Sets the promised time of a Lease, rounded up to seconds, or withdraws the promise.
pub fn set_promise(lease: &mut ObjectMeta, after: Option<Duration>) {
    if let Some(after) = after {
        let seconds = after.as_nanos().div_ceil(1_000_000_000);
        lease.annotations.get_or_insert_default().insert(ANNOTATION.into(), seconds.to_string());
    } else if let Some(annotations) = &mut lease.annotations {
        annotations.remove(ANNOTATION);
    }
}

/// Whether a pod's controller is a StatefulSet. The promise applies to these pods.
#[must_use]
pub fn is_stateful(pod: &ObjectMeta) -> bool {
    pod.owner_references.iter().flatten().any(|owner| {
        owner.controller == Some(true)
            && owner.kind == "StatefulSet"
            && owner.api_version.starts_with("apps/")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_promise_is_rounded_up_and_can_be_withdrawn() {
        let mut lease = ObjectMeta::default();
        set_promise(&mut lease, None);
        assert_eq!(lease, ObjectMeta::default());
        set_promise(&mut lease, Some(Duration::from_millis(7500)));
        assert_eq!(promise(&lease), Some(Duration::from_secs(8)));
        set_promise(&mut lease, None);
        assert_eq!(promise(&lease), None);
    }

    #[test]
    fn an_invalid_annotation_promises_nothing() {
        for text in ["", "0", "-1", "20s", "99999999999999999999"] {
            let annotations = Some([(ANNOTATION.to_owned(), text.to_owned())].into());
            assert_eq!(promise(&ObjectMeta { annotations, ..ObjectMeta::default() }), None, "{text}");
        }
    }
}
