//! A master's copy of the options of the cluster's bucket. They take the place of those in its `config.yaml`.
//!
//! The crate `backup` writes the copy. Its files of credentials, CAs and the password are beside it.

use std::path::{Path, PathBuf};

use serde_json::{Map, Value};

use crate::{backup::BackupOptions, paths::BUCKET_DIR};

/// The file in it that has the options, if the cluster has ever had a bucket.
pub const OPTIONS_FILE: &str = "options.json";

pub const BUCKET: &str = "s3-bucket";
pub const CREDENTIALS: &str = "s3-credentials-file";
pub const AUTHORITIES: &str = "s3-ca-file";
pub const PASSWORD: &str = "password-file";
/// The keys that name a file.
pub const FILE_KEYS: [&str; 3] = [CREDENTIALS, AUTHORITIES, PASSWORD];

/// Keys of the section `backup`, with their values.
pub type Values = Map<String, Value>;

/// Whether all masters share a key of the section `backup`.
fn is_shared(key: &str) -> bool {
    key.starts_with("s3-") || key.starts_with("volumes-") || key == PASSWORD
}

/// The copy of the file that a key names.
pub fn file(key: &str) -> PathBuf {
    Path::new(BUCKET_DIR).join(key)
}

impl BackupOptions {
    fn values(&self) -> Values {
        let Ok(Value::Object(mut values)) = serde_json::to_value(self) else { return Values::new() };
        values.retain(|_, value| !value.is_null() && value.as_array().is_none_or(|items| !items.is_empty()));
        values
    }

    /// The keys that are set, and that all masters share.
    pub fn shared(&self) -> Values {
        self.values().into_iter().filter(|(key, _)| is_shared(key)).collect()
    }

    /// These options with the cluster's value for each shared key, unless that `stays`.
    pub fn with(&self, cluster: Values, stays: impl Fn(&str) -> bool) -> Option<Self> {
        let mut values = self.values();
        let known = serde_json::to_value(Self::default()).ok()?;
        values.retain(|key, _| !is_shared(key) || stays(key));
        // A later release may have added keys.
        values.extend(cluster.into_iter().filter(|(key, _)| !stays(key) && known.get(key).is_some()));
        serde_json::from_value(values.into()).ok()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_cluster_decides_only_the_shared_keys() {
        let own: BackupOptions = serde_saphyr::from_str("{keep: 3, s3-bucket: old, s3-region: r}").unwrap();
        let cluster: Values =
            serde_saphyr::from_str("{s3-bucket: new, volumes-interval: 2h, s3-later: 1}").unwrap();
        let check =
            |stays: &str| Value::from(own.with(cluster.clone(), |key| key == stays).unwrap().values());
        assert_eq!(check(""), json!({"keep": 3, "s3-bucket": "new", "volumes-interval": "2h"}));
        assert_eq!(check(BUCKET), json!({"keep": 3, "s3-bucket": "old", "volumes-interval": "2h"}));
    }
}
