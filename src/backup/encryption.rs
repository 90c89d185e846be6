//! Finds the encryption-at-rest keys for reading the cluster's data as of a past time. That data may need
//! keys that have since been retired; the backups from around that time contain them.

use jiff::Timestamp;
use serde_json::Value;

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
    let parse = |text: &str| serde_saphyr::from_str::<Value>(text).ok();
    let (Some(mut config), Some(old)) = (parse(newest), parse(older)) else { return newest.into() };
    let before = config.clone();
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    for rule in config.get_mut("resources").and_then(Value::as_array_mut).into_iter().flatten() {
        let resources = list(&rule["resources"]);
        let shares = |other: &Value| list(&other["resources"]).iter().any(|one| resources.contains(one));
        let Some(providers) = rule.get_mut("providers").and_then(Value::as_array_mut) else { continue };
        for other in list(&old["resources"]).into_iter().filter(shares) {
            let missing: Vec<Value> =
                list(&other["providers"]).into_iter().filter(|one| !providers.contains(one)).collect();
            providers.extend(missing);
        }
    }
    if config == before {
        newest.into()
    } else {
        serde_saphyr::to_string(&config).expect("JSON becomes YAML")
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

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
