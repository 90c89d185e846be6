//! Warnings about overlapping file paths in a volume, such as `a` and `a`, or `a` and `a/b`. The kubelet
//! writes only one of them, or fails.

use crate::{
    MAX_WARNINGS,
    rules::{has, text},
    values::{items, map},
};
use serde_json::{Map, Value};
use std::rc::Rc;

type Json = Map<String, Value>;

/// A file path and, in a projected volume, the source that it comes from.
type File<'a> = (&'a str, Rc<str>);

/// Returns the warnings about overlapping paths in a pod's volumes. The number of overlapping pairs can be
/// quadratic, so only as many are reported as a response can show.
pub(super) fn overlaps(spec: &Json) -> Vec<String> {
    let mut found = Vec::new();
    for volume in items(spec, "volumes") {
        let name = text(volume, "name");
        for (kind, what, named) in [
            ("configMap", "ConfigMap", "name"),
            ("secret", "Secret", "secretName"),
            ("downwardAPI", "DownwardAPI", ""),
        ] {
            let Some(source) = map(volume, kind) else { continue };
            let what = titled(what, text(source, named));
            let pairs = collisions(files(source, ""), MAX_WARNINGS.saturating_sub(found.len()));
            found.extend(pairs.iter().map(|both| overlap_warning(name, &what, both)));
        }
        let sources = map(volume, "projected").map(|all| items(all, "sources")).unwrap_or_default();
        if sources.iter().any(|source| source.keys().all(|kind| !has(source, kind))) {
            found.push(format!("volume {name:?} (Projected) has no sources provided"));
        }
        let all = sources.into_iter().flat_map(projected).collect();
        let pairs = collisions(all, MAX_WARNINGS.saturating_sub(found.len()));
        found.extend(pairs.iter().map(|both| overlap_warning(name, "Projected", both)));
    }
    found
}

fn overlap_warning(volume: &str, what: &str, both: &str) -> String {
    format!("volume {volume:?} ({what}): overlapping paths: {both}")
}

fn titled(what: &str, name: &str) -> String {
    if what == "DownwardAPI" { what.to_owned() } else { format!("{what} {name:?}") }
}

fn files<'a>(source: &'a Json, from: &str) -> Vec<File<'a>> {
    let from: Rc<str> = from.into();
    items(source, "items").into_iter().map(|item| (text(item, "path"), from.clone())).collect()
}

/// The files of one source of a projected volume.
fn projected(source: &Json) -> Vec<File<'_>> {
    for (kind, what) in [("configMap", "ConfigMap"), ("secret", "Secret"), ("downwardAPI", "DownwardAPI")] {
        if let Some(source) = map(source, kind) {
            return files(source, &titled(what, text(source, "name")));
        }
    }
    let one = |kind: &str, field: &str, from: String| {
        let path = map(source, kind).map_or("", |source| text(source, field));
        (path, Rc::<str>::from(from))
    };
    let bundle = map(source, "clusterTrustBundle");
    let named = |field: &'static str| bundle.map_or("", |bundle| text(bundle, field));
    let bundle = if named("name").is_empty() { named("signerName") } else { named("name") };
    vec![
        one("serviceAccountToken", "path", "ServiceAccountToken".to_owned()),
        one("clusterTrustBundle", "path", format!("ClusterTrustBundle {bundle:?}")),
        one("podCertificate", "certificateChainPath", "PodCertificate chain".to_owned()),
        one("podCertificate", "keyPath", "PodCertificate key".to_owned()),
        one("podCertificate", "credentialBundlePath", "PodCertificate credential bundle".to_owned()),
    ]
}

/// Finds pairs of files whose paths overlap, and describes up to `most` of them as `LATER with EARLIER`.
fn collisions(mut files: Vec<File<'_>>, most: usize) -> Vec<String> {
    files.iter_mut().for_each(|(path, _)| *path = path.trim_end_matches('/'));
    let path = |i: usize| files[i].0;
    let mut order: Vec<usize> = (0..files.len()).filter(|i| !path(*i).is_empty()).collect();
    // Sort by segments, so that a path's descendants directly follow it. As strings, `a.b` sorts between `a`
    // and `a/b`.
    order.sort_by(|a, b| path(*a).split('/').cmp(path(*b).split('/')));
    let (mut pairs, mut above) = (Vec::new(), Vec::<usize>::new());
    for i in order {
        while above.last().is_some_and(|last| !is_within(path(i), path(*last))) {
            above.pop();
        }
        let room = most - pairs.len();
        pairs.extend(above.iter().take(room).map(|other| (i.max(*other), i.min(*other))));
        above.push(i);
    }
    pairs.sort_unstable();
    let shown = |i: usize| match &*files[i].1 {
        "" => format!("{:?}", path(i)),
        from => format!("{:?} ({from})", path(i)),
    };
    pairs.into_iter().map(|(later, earlier)| format!("{} with {}", shown(later), shown(earlier))).collect()
}

/// Whether `path` is `other` or one of its descendants.
fn is_within(path: &str, other: &str) -> bool {
    path.strip_prefix(other).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn overlapping_volume_paths_are_reported() {
        let check = |volume: Value, expect: &[&str]| {
            let mut volume = volume;
            volume["name"] = json!("v");
            let spec = json!({"volumes": [volume]});
            assert_eq!(overlaps(spec.as_object().unwrap()), expect, "{spec}");
        };
        let files = |paths: &[&str]| -> Value { paths.iter().map(|path| json!({"path": path})).collect() };
        check(json!({"configMap": {"name": "m", "items": files(&["a", "ab", "c/d"])}}), &[]);
        check(
            json!({"configMap": {"name": "m", "items": files(&["a", "a/b", "a/"])}}),
            &[
                r#"volume "v" (ConfigMap "m"): overlapping paths: "a/b" with "a""#,
                r#"volume "v" (ConfigMap "m"): overlapping paths: "a" with "a""#,
                r#"volume "v" (ConfigMap "m"): overlapping paths: "a" with "a/b""#,
            ],
        );
        check(
            json!({"secret": {"secretName": "s", "items": files(&["a/b", "a.b", "a/c", "a"])}}),
            &[
                r#"volume "v" (Secret "s"): overlapping paths: "a" with "a/b""#,
                r#"volume "v" (Secret "s"): overlapping paths: "a" with "a/c""#,
            ],
        );
        check(
            json!({"downwardAPI": {"items": files(&["a", "a"])}}),
            &[r#"volume "v" (DownwardAPI): overlapping paths: "a" with "a""#],
        );
        check(
            json!({"projected": {"sources": [{"secret": {"name": "s", "items": files(&["token"])}},
                {"serviceAccountToken": {"path": "token"}}, {}]}}),
            &[
                r#"volume "v" (Projected) has no sources provided"#,
                r#"volume "v" (Projected): overlapping paths: "token" (ServiceAccountToken) with "token" (Secret "s")"#,
            ],
        );
    }
}
