//! Finds the encryption-at-rest keys for reading the cluster's data as of a past time. That data may need
//! keys that have since been retired; the backups from around that time contain them.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::folder::Backup;

/// The last backup before `time` and the first one after it. A master makes a backup whenever its keys
/// change.
pub(crate) fn backups_around<'a>(backups: &'a [Backup<'a>], time: Timestamp) -> &'a [Backup<'a>] {
    let after = backups.partition_point(|backup| backup.created_at <= time);
    &backups[after.saturating_sub(1)..backups.len().min(after + 1)]
}

/// Merges two EncryptionConfigurations. The result encrypts as `newest` does, and can also decrypt with the
/// providers of `older`.
pub(crate) fn merge_configs(newest: &str, older: &str) -> String {
    let (mut config, old) = (parse(newest), parse(older));
    let before = config.clone();
    for rule in config.get_mut("resources").and_then(Value::as_array_mut).into_iter().flatten() {
        let resources = Vec::from_iter(list(&rule["resources"]).cloned());
        let shares = |other: &&Value| list(&other["resources"]).any(|one| resources.contains(one));
        let Some(providers) = rule.get_mut("providers").and_then(Value::as_array_mut) else { continue };
        for other in rules(&old).filter(shares) {
            let missing: Vec<Value> =
                list(&other["providers"]).filter(|one| !providers.contains(one)).cloned().collect();
            providers.extend(missing);
        }
    }
    if config == before {
        newest.into()
    } else {
        serde_saphyr::to_string(&config).expect("JSON becomes YAML")
    }
}

/// Whether the EncryptionConfiguration `one` has the key of a later rotation than `other`. Such a key is named by its time.
pub fn is_newer(one: &str, other: &str) -> bool {
    let last_rotation = |text: &str| {
        let config = parse(text);
        let names = rules(&config).flat_map(keys).filter_map(|key| key["name"].as_str());
        names.filter_map(|name| name.strip_prefix("key-")?.parse::<u64>().ok()).max()
    };
    last_rotation(one) > last_rotation(other)
}

/// An EncryptionConfiguration that encrypts as `present` does, and reads a store that was saved with `saved`. `None` if no
/// such merge is certain to read everything.
pub fn with_present_keys(present: &str, saved: Option<&str>) -> Option<String> {
    let (new, old) = (parse(present), parse(saved.unwrap_or_default()));
    let names = |config: &Value| -> Vec<Value> {
        rules(config).flat_map(|rule| list(&rule["resources"])).cloned().collect()
    };
    let (new_names, old_names) = (names(&new), names(&old));
    let is_covered =
        old_names == new_names || old_names.iter().all(|name| new_names.contains(name) && !is_wildcard(name));
    let is_renewed =
        |key: &Value| rules(&new).flat_map(keys).any(|other| other["name"] == key["name"] && other != key);
    if new_names.is_empty() || !is_covered || rules(&old).flat_map(keys).any(is_renewed) {
        return None;
    }
    let plain = Vec::from_iter(new_names.iter().filter(|name| !old_names.contains(name)));
    let plain = json!({"resources": plain, "providers": [{"identity": {}}]});
    Some(merge_configs(
        present,
        &json!({"resources": Vec::from_iter(rules(&old).chain([&plain]))}).to_string(),
    ))
}

/// The resources whose saved objects may not have the key with which `restored` encrypts, as `PLURAL.GROUP`.
pub fn resources_to_rewrite(restored: &str, saved: Option<&str>) -> Vec<String> {
    let (restored, saved) = (parse(restored), parse(saved.unwrap_or_default()));
    // The newest backup's configuration may be from after the restored moment, at which there was no key at all.
    let is_added = |key: &Value| key["name"].as_str().is_some_and(|name| name.starts_with("key-"));
    let is_stale = |rule: &&Value| {
        list(&rule["providers"]).count() > 1 && keys(rule).any(is_added)
            || keys(rule).count() > 1
            || rules(&saved).all(|other| other != *rule)
    };
    let names = rules(&restored).filter(is_stale).flat_map(|rule| list(&rule["resources"]));
    names.filter(|name| !is_wildcard(name)).filter_map(Value::as_str).map(str::to_owned).collect()
}

fn parse(text: &str) -> Value {
    serde_saphyr::from_str(text).unwrap_or_default()
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn rules(config: &Value) -> impl Iterator<Item = &Value> {
    list(&config["resources"])
}

fn keys(rule: &Value) -> impl Iterator<Item = &Value> {
    let providers =
        list(&rule["providers"]).filter_map(Value::as_object).flat_map(|provider| provider.values());
    providers.flat_map(|provider| list(&provider["keys"]))
}

fn is_wildcard(resource: &Value) -> bool {
    resource.as_str().is_some_and(|name| name.contains('*'))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A configuration with one rule. A key is `NAME` or `NAME=SECRET`.
    fn config(resources: &[&str], keys: &[&str]) -> String {
        let provider = |key: &&str| match key.split_once('=').unwrap_or((key, "s")) {
            ("identity", _) => json!({"identity": {}}),
            (name, secret) => json!({"secretbox": {"keys": [{"name": name, "secret": secret}]}}),
        };
        json!({"resources": [{"resources": resources, "providers": Vec::from_iter(keys.iter().map(provider))}]}).to_string()
    }

    #[test]
    fn a_restore_encrypts_with_the_present_key_unless_that_could_leave_objects_unreadable() {
        let present = config(&["secrets"], &["key-2"]);
        let restored = |saved: Option<String>| {
            let merged = with_present_keys(&present, saved.as_deref())?;
            Some((parse(&merged), resources_to_rewrite(&merged, saved.as_deref()).concat()))
        };
        let expect =
            |keys: &[&str], rewritten: &str| Some((parse(&config(&["secrets"], keys)), rewritten.into()));
        assert_eq!(restored(Some(config(&["secrets"], &["key1"]))), expect(&["key-2", "key1"], "secrets"));
        assert_eq!(restored(None), expect(&["key-2", "identity"], "secrets"));
        assert_eq!(restored(Some(present.clone())), expect(&["key-2"], ""));
        let rewritten = |keys: &[&str]| {
            let same = config(&["secrets"], keys);
            resources_to_rewrite(&same, Some(&same)).concat()
        };
        assert_eq!([rewritten(&["key1", "identity"]), rewritten(&["key-2", "identity"])], ["", "secrets"]);
        for saved in [
            config(&["secrets", "configmaps"], &["key1"]),
            config(&["*.*"], &["key1"]),
            config(&["secrets"], &["key-2=t"]),
        ] {
            assert_eq!(restored(Some(saved)), None);
        }
        assert_eq!(with_present_keys("damaged: [", Some(&present)), None);
        assert!(is_newer(&present, &config(&["secrets"], &["key1"])) && !is_newer(&present, &present));
    }

    #[test]
    fn retired_keys_are_added_for_reading() {
        let config = |resource: &str, keys: &[&str]| {
            let providers: Vec<Value> =
                keys.iter().map(|key| json!({"secretbox": {"keys": [key]}})).collect();
            json!({"resources": [{"resources": [resource], "providers": providers}]})
        };
        let newest = config("secrets", &["new"]).to_string();
        let with = |older: Value| merge_configs(&newest, &older.to_string());
        let both: Value = serde_saphyr::from_str(&with(config("secrets", &["old", "new"]))).unwrap();
        assert_eq!(both, config("secrets", &["new", "old"]));
        assert_eq!(with(config("secrets", &["new"])), newest, "the text stays as it is written");
        assert_eq!(with(config("configmaps", &["old"])), newest);
    }
}
