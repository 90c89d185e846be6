//! Conversion between the versions of the few built-in kinds that are served in two versions.
//!
//! Versions with the same shape only change `apiVersion`.

mod autoscaler;

use meta::{GroupVersionKind, Object, Result, Status};

/// The Event fields whose names differ between API groups: (name in core, name in events.k8s.io).
const EVENT_FIELDS: &[(&str, &str)] = &[
    ("involvedObject", "regarding"),
    ("message", "note"),
    ("source", "deprecatedSource"),
    ("firstTimestamp", "deprecatedFirstTimestamp"),
    ("lastTimestamp", "deprecatedLastTimestamp"),
    ("count", "deprecatedCount"),
    ("reportingComponent", "reportingController"),
];

/// The object as another version of its kind.
///
/// # Errors
/// 500 when there is no such conversion.
pub fn convert(object: &Object, from: &GroupVersionKind, to: &GroupVersionKind) -> Result<Object> {
    let mut out = object.clone();
    let pair = |g: &GroupVersionKind| (g.group.clone(), g.version.clone());
    let ((from_group, from_version), (to_group, to_version)) = (pair(from), pair(to));
    match (
        from_group.as_str(),
        from_version.as_str(),
        to_group.as_str(),
        to_version.as_str(),
        to.kind.as_str(),
    ) {
        _ if from.kind != to.kind => return Err(no_conversion(from, to)),
        ("", "v1", "events.k8s.io", "v1", "Event") => rename(&mut out, |(core, event)| (*core, *event)),
        ("events.k8s.io", "v1", "", "v1", "Event") => rename(&mut out, |(core, event)| (*event, *core)),
        ("autoscaling", "v2", "autoscaling", "v1", "HorizontalPodAutoscaler") => autoscaler::to_v1(&mut out),
        ("autoscaling", "v1", "autoscaling", "v2", "HorizontalPodAutoscaler") => autoscaler::to_v2(&mut out),
        (_, "v1beta1", _, "v1", "PodCertificateRequest") => {
            out.remove("spec.pkixPublicKey");
            out.remove("spec.proofOfPossession");
        }
        (a, _, b, _, _) if a == b => {}
        _ => return Err(no_conversion(from, to)),
    }
    out.0.insert("apiVersion".into(), to.api_version().into());
    out.0.insert("kind".into(), to.kind.as_str().into());
    Ok(out)
}

fn no_conversion(from: &GroupVersionKind, to: &GroupVersionKind) -> Status {
    Status::internal(format!("there is no conversion from {from} to {to}"))
}

fn rename(
    event: &mut Object,
    direction: impl Fn(&(&'static str, &'static str)) -> (&'static str, &'static str),
) {
    for (from, to) in EVENT_FIELDS.iter().map(direction) {
        if let Some(value) = event.0.remove(from) {
            event.0.insert(to.to_owned(), value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn conversions_round_trip() {
        fn check(from: (&str, &str), to: (&str, &str), object: Value, expect: Value) {
            let object = Object::try_from(object).unwrap();
            let gvk =
                |(api_version, kind): (&str, &str)| GroupVersionKind::from_api_version(api_version, kind);
            let there = convert(&object, &gvk(from), &gvk(to)).unwrap();
            assert_eq!(there.clone().into_value(), expect);
            assert_eq!(convert(&there, &gvk(to), &gvk(from)).unwrap(), object);
        }
        check(
            ("v1", "Event"),
            ("events.k8s.io/v1", "Event"),
            json!({"apiVersion": "v1", "kind": "Event", "involvedObject": {"kind": "Pod"}, "message": "m", "count": 2,
                "reason": "r", "source": {"component": "c"}, "reportingComponent": "c"}),
            json!({"apiVersion": "events.k8s.io/v1", "kind": "Event", "regarding": {"kind": "Pod"}, "note": "m",
                "deprecatedCount": 2, "reason": "r", "deprecatedSource": {"component": "c"}, "reportingController": "c"}),
        );
        check(
            ("networking.k8s.io/v1", "IPAddress"),
            ("networking.k8s.io/v1beta1", "IPAddress"),
            json!({"apiVersion": "networking.k8s.io/v1", "kind": "IPAddress"}),
            json!({"apiVersion": "networking.k8s.io/v1beta1", "kind": "IPAddress"}),
        );
    }

    #[test]
    fn unsupported_conversions_fail() {
        let gvk = GroupVersionKind::from_api_version;
        let error = convert(&Object::default(), &gvk("v1", "Pod"), &gvk("apps/v1", "Pod")).unwrap_err();
        assert_eq!(error.code(), 500);
    }
}
