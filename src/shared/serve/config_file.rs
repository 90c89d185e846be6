//! Loads the configuration files named by flags. Each holds one YAML object; unknown fields are errors.

use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;
use std::path::{Path, PathBuf};

/// Why a configuration file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// The file cannot be read.
    #[error("--{flag}: cannot read {}", path.display())]
    Read {
        /// The flag that names the file.
        flag: &'static str,
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
    /// The file does not contain a valid object of the expected kind.
    #[error("--{flag}: {} is not a valid {kind}: {why}", path.display())]
    Invalid {
        /// The flag that names the file.
        flag: &'static str,
        /// The file.
        path: PathBuf,
        /// The expected kind.
        kind: &'static str,
        /// The field, and what is wrong with it.
        why: String,
    },
}

/// The kind of a configuration file.
pub struct FileKind {
    /// The flag that names the file.
    pub flag: &'static str,
    /// The supported apiVersions, the preferred one first.
    pub versions: &'static [&'static str],
    /// The value of the field `kind`.
    pub name: &'static str,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Type {
    api_version: String,
    kind: String,
}

impl FileKind {
    /// Reads a file and passes its text to `parse`.
    pub fn load<T>(
        &self,
        path: &Path,
        parse: impl FnOnce(&str) -> Result<T, String>,
    ) -> Result<T, FileError> {
        let text = std::fs::read_to_string(path).map_err(|source| FileError::Read {
            flag: self.flag,
            path: path.to_owned(),
            source,
        })?;
        parse(&text).map_err(|why| self.invalid(path, why))
    }

    /// The error for a file with invalid content.
    #[must_use]
    pub fn invalid(&self, path: &Path, why: String) -> FileError {
        FileError::Invalid { flag: self.flag, path: path.to_owned(), kind: self.name, why }
    }

    /// Checks apiVersion and kind, then deserializes the other fields except metadata.
    pub fn parse<T: DeserializeOwned>(&self, text: &str) -> Result<T, String> {
        // Errors must not quote the file, which may contain secret keys.
        let parsed = serde_saphyr::from_str(text);
        let mut file: Value = parsed.map_err(|error| error.without_snippet().to_string())?;
        let found: Type = fields(file.clone())?;
        if !self.versions.contains(&found.api_version.as_str()) || found.kind != self.name {
            return Err(format!(
                "expected apiVersion {} and kind {}, got {:?} and {:?}",
                self.versions[0], self.name, found.api_version, found.kind
            ));
        }
        if let Some(fields) = file.as_object_mut() {
            fields.retain(|name, _| !matches!(name.as_str(), "apiVersion" | "kind" | "metadata"));
        }
        fields(file)
    }
}

/// Deserializes a value, treating `null` fields as absent. The error omits the offending value.
pub fn fields<T: DeserializeOwned>(mut value: Value) -> Result<T, String> {
    if let Some(fields) = value.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
    serde_json::from_value(value).map_err(|error| without_value(&error.to_string()))
}

/// Removes the quoted value from an error such as `invalid type: string "secret", expected a map`.
fn without_value(error: &str) -> String {
    match (error.find(" \""), error.rfind("\", expected")) {
        (Some(begin), Some(end)) if begin < end => format!("{}{}", &error[..begin], &error[end + 1..]),
        _ => error.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_omit_values() {
        const FILE: FileKind = FileKind { flag: "--file", name: "Thing", versions: &["v1"] };
        let check = |rest: &str, expect: &str| {
            let text = format!("apiVersion: v1\nkind: Thing\n{rest}");
            let error = FILE.parse::<std::collections::BTreeMap<String, Vec<String>>>(&text).unwrap_err();
            assert!(error.contains(expect) && !error.contains("treasure"), "{error}");
        };
        check("keys: treasure", "invalid type: string, expected a sequence");
        check("keys:\n- secret: treasure\n  secret: treasure", "duplicate");
        check("keys: [\"treasure", "");
    }
}
