//! Compares the checks with the results of Kubernetes 1.35. In `testdata/pods.txt`, each pod is followed by
//! its expected results, one per line: a level, a range of versions `v1.N` that give the same result, and the
//! message of the violation, if any.

use super::{
    checks::violations,
    existing_pod_warnings, format_violations, pod_at,
    policy::{Level, LevelVersion, Version},
};
use api::Object;
use serde_json::json;

const PODS: &str = include_str!("testdata/pods.txt");

fn demand(text: &str) -> LevelVersion {
    let (level, version) = text.split_once(':').expect("LEVEL:VERSION");
    LevelVersion { level: Level::parse(level).unwrap(), version: Version::parse(version).unwrap() }
}

fn judge(demand: LevelVersion, pod: &Object) -> String {
    format_violations(&violations(pod_at(pod, "").expect("a pod has a spec"), demand))
}

#[test]
fn pods_are_judged_as_kubernetes_judges_them() {
    let (mut pod, mut refused) = (Object::default(), 0);
    for line in PODS.lines() {
        let Some(verdict) = line.strip_prefix("  ") else {
            pod = Object::from_slice(line.as_bytes()).expect("a pod");
            continue;
        };
        let mut parts = verdict.splitn(3, ' ');
        let (level, versions) = (parts.next().unwrap(), parts.next().unwrap());
        let expect = parts.next().unwrap_or_default();
        let (first, last) = versions.split_once('-').unwrap();
        let last = if last.is_empty() { "latest".to_owned() } else { format!("v1.{last}") };
        for version in [format!("v1.{first}"), last] {
            let found = judge(demand(&format!("{level}:{version}")), &pod);
            assert_eq!(found, expect, "{level}:{version} {}", pod.clone().into_value());
        }
        refused += usize::from(!expect.is_empty());
    }
    assert!(refused > 100, "only {refused} pods were refused");
}

#[test]
fn a_stricter_enforce_level_warns_about_existing_pods() {
    let pod = |name: &str, spec: serde_json::Value| {
        Object::try_from(json!({"metadata": {"name": name}, "spec": spec})).unwrap()
    };
    let pods = [
        pod("b", json!({"hostNetwork": true, "containers": []})),
        pod("c", json!({"containers": []})),
        pod("a", json!({"hostNetwork": true, "containers": []})),
        pod("d", json!({"hostNetwork": true, "volumes": [{"name": "v", "hostPath": {}}]})),
    ];
    let expect = [
        "existing pods in namespace \"shop\" violate the new PodSecurity enforce level \"baseline:latest\"",
        "a (and 1 other pod): host namespaces",
        "d: host namespaces, hostPath volumes",
    ];
    assert_eq!(existing_pod_warnings("shop", pods.iter().cloned(), demand("baseline:latest")), expect);
    assert!(existing_pod_warnings("shop", pods.into_iter(), demand("privileged:latest")).is_empty());
}
