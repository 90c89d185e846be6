//! Decides which of a master's own values change the cluster's. Pure.
//!
//! An own value is `null` if its file is missing. That changes nothing, because the files are needed only once.

use host_config::{
    backup::NONE,
    bucket::{AUTHORITIES, BUCKET, PASSWORD, Values},
};
use serde_json::Value;

/// The keys that say how a bucket is reached. They come with its name, whereas the intervals and retentions stay.
const SERVICE_KEYS: [&str; 4] = ["s3-endpoint", "s3-region", "s3-url-style", AUTHORITIES];

/// The own values that replace the cluster's.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Take {
    /// Those that have changed since the last sync.
    Edited,
    All,
}

pub(super) fn has_bucket(values: &Values) -> bool {
    values.get(BUCKET).is_some_and(|name| name != NONE)
}

/// The cluster's values after a master's edits. `seen` has its own values at the last sync, if there was one.
pub(super) fn apply(cluster: &Values, seen: Option<&Values>, own: &Values, take: Take) -> Values {
    // The file of a master that joins or is upgraded may be older than the cluster's values.
    let seen = seen.unwrap_or(own);
    let takes_all = take == Take::All || !cluster.contains_key(BUCKET);
    let is_edited = |key: &str| takes_all || own.get(key) != seen.get(key);
    let names_bucket = own.contains_key(BUCKET);
    let is_other_bucket = names_bucket && is_edited(BUCKET) && own.get(BUCKET) != cluster.get(BUCKET);
    let mut values = cluster.clone();
    let is_taken_back =
        |key: &str| seen.contains_key(key) || (is_other_bucket || takes_all) && SERVICE_KEYS.contains(&key);
    // A file without the bucket's name takes nothing back, so that removing the section ends no backups.
    values.retain(|key, _| own.contains_key(key) || !names_bucket || !is_taken_back(key));
    let is_taken = |key: &str| {
        is_other_bucket || if key == PASSWORD { !cluster.contains_key(PASSWORD) } else { is_edited(key) }
    };
    values.extend(own.clone().into_iter().filter(|(key, value)| !value.is_null() && is_taken(key)));
    if !has_bucket(&values) {
        values.retain(|key, _| key == BUCKET);
    }
    values
}

/// The values to remember for the next sync. A file or a section that returns unchanged is no edit.
pub(super) fn seen(before: Option<&Values>, mut own: Values) -> Values {
    let lacks_section = !own.contains_key(BUCKET);
    for (key, value) in before.into_iter().flatten() {
        if own.get(key).map_or(lacks_section, Value::is_null) {
            own.insert(key.clone(), value.clone());
        }
    }
    own
}

/// The own keys whose values a cluster with a bucket does not have.
pub(super) fn differences<'a>(own: &'a Values, cluster: &Values) -> Vec<&'a str> {
    let differing = own.iter().filter(|(key, value)| !value.is_null() && cluster.get(*key) != Some(value));
    differing.map(|(key, _)| key.as_str()).filter(|key| has_bucket(cluster) || *key == BUCKET).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: &str = "s3-bucket: a, s3-endpoint: e, s3-credentials-file: c, password-file: p";

    fn values(text: &str) -> Values {
        serde_saphyr::from_str(&format!("{{{text}}}")).unwrap()
    }

    /// The values of a master, which always has a path for the password.
    fn own(text: &str) -> Values {
        values("password-file: null").into_iter().chain(values(text)).collect()
    }

    #[test]
    fn only_edits_change_the_cluster() {
        let changed = |from: &str, to: &str| CLUSTER.replace(from, to);
        let stale = "s3-bucket: old, s3-credentials-file: old, password-file: old";
        for (what, cluster, before, now, expect) in [
            ("the first bucket", "", None, CLUSTER, CLUSTER),
            ("no bucket", "", None, "volumes-interval: 1h, password-file: p", ""),
            ("a plain join", CLUSTER, None, "", CLUSTER),
            ("a join with an old file", CLUSTER, None, stale, CLUSTER),
            ("that file stays", CLUSTER, Some(stale), stale, CLUSTER),
            ("the section is removed", CLUSTER, Some(CLUSTER), "", CLUSTER),
            ("a file is deleted", CLUSTER, Some(CLUSTER), &changed(": c", ": null"), CLUSTER),
            ("another password", CLUSTER, Some(CLUSTER), &changed(": p", ": q"), CLUSTER),
            ("a first password", &changed(", password-file: p", ""), None, "password-file: p", CLUSTER),
            (
                "new credentials on another master",
                CLUSTER,
                Some(""),
                "s3-credentials-file: d",
                &changed(": c", ": d"),
            ),
            (
                "a key is removed",
                CLUSTER,
                Some(CLUSTER),
                &changed("s3-endpoint: e,", ""),
                &changed("s3-endpoint: e,", ""),
            ),
            (
                "another bucket has another service, and keeps the files that are missing",
                CLUSTER,
                Some(""),
                "s3-bucket: b, s3-credentials-file: null",
                "s3-bucket: b, s3-credentials-file: c, password-file: p",
            ),
            ("and can have another password", CLUSTER, Some(""), stale, stale),
            ("none", CLUSTER, Some(""), "s3-bucket: none", "s3-bucket: none"),
            ("and stays off", "s3-bucket: none", Some(CLUSTER), CLUSTER, "s3-bucket: none"),
            ("until it is named again", "s3-bucket: none", Some("s3-bucket: none"), CLUSTER, CLUSTER),
        ] {
            let after = apply(&values(cluster), before.map(own).as_ref(), &own(now), Take::Edited);
            assert_eq!(after, values(expect), "{what}");
            let seen = seen(before.map(own).as_ref(), own(now));
            assert_eq!(apply(&after, Some(&seen), &own(now), Take::Edited), after, "{what}, again");
        }
    }

    #[test]
    fn taking_all_keeps_the_password_and_the_retention() {
        let file = own("s3-bucket: a, s3-credentials-file: d, password-file: q");
        let after = apply(&values(&format!("{CLUSTER}, volumes-retention: 9w")), None, &file, Take::All);
        assert_eq!(
            after,
            values("s3-bucket: a, s3-credentials-file: d, password-file: p, volumes-retention: 9w")
        );
        assert_eq!(differences(&file, &after), [PASSWORD]);
    }

    #[test]
    fn a_file_that_returns_is_no_edit() {
        let renewed = values(&CLUSTER.replace(": c", ": d"));
        for meanwhile in [&CLUSTER.replace(": c", ": null"), ""] {
            let away = seen(Some(&own(CLUSTER)), own(meanwhile));
            assert_eq!(apply(&renewed, Some(&away), &own(CLUSTER), Take::Edited), renewed);
        }
    }
}
