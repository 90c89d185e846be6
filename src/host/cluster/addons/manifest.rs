//! Manifest files, parsed as `kubectl apply` does. An invalid document does not affect the others in its
//! file.

use kube::core::{GroupVersion, GroupVersionKind};
use serde_json::{Value, value::RawValue};
use sha2::{Digest, Sha256};

/// Metadata that the server owns. The output of `kubectl get` has it, and applying it would fail.
const SERVER_METADATA: [&str; 5] =
    ["creationTimestamp", "generation", "managedFields", "resourceVersion", "uid"];
/// The schemas of CustomResourceDefinitions nest deeper than the parser's default limit.
const MAX_DEPTH: usize = 120;

/// An object of a manifest.
#[derive(Debug)]
pub struct Object {
    pub kind: GroupVersionKind,
    pub namespace: String,
    pub name: String,
    /// Kept as JSON text, which needs a tenth of the memory of a `Value`.
    pub json: Box<RawValue>,
    /// A hash of the object. It does not depend on formatting, comments or the order of keys.
    pub digest: String,
}

impl Object {
    fn new(mut value: Value) -> Result<Self, String> {
        let text = |pointer| value.pointer(pointer).and_then(Value::as_str).filter(|text| !text.is_empty());
        let required = |pointer| {
            text(pointer).ok_or_else(|| format!("has no {} that is a string", pointer[1..].replace('/', ".")))
        };
        let version: GroupVersion =
            required("/apiVersion")?.parse().map_err(|_| "has an invalid apiVersion")?;
        let kind = version.with_kind(required("/kind")?);
        let name = required("/metadata/name")?.to_owned();
        let namespace = text("/metadata/namespace").unwrap_or("default").to_owned();
        if let Some(metadata) = value["metadata"].as_object_mut() {
            metadata.retain(|key, _| !SERVER_METADATA.contains(&key.as_str()));
        }
        value.sort_all_objects();
        let json = serde_json::value::to_raw_value(&value).map_err(|error| error.to_string())?;
        let digest = hex::encode(&Sha256::digest(json.get())[..16]);
        Ok(Self { kind, namespace, name, json, digest })
    }

    /// The object's identity across files, masters and API versions: `Deployment.apps shop/web`.
    pub fn key(&self, is_cluster_scoped: bool) -> String {
        let kind = format!("{}.{}", self.kind.kind, self.kind.group);
        let kind = kind.trim_end_matches('.');
        if is_cluster_scoped || self.namespace == "default" {
            format!("{kind} {}", self.name)
        } else {
            format!("{kind} {}/{}", self.namespace, self.name)
        }
    }

    /// The object's rank in the apply order, lowest first. Objects that others depend on come first, and
    /// objects that intercept API requests come last.
    pub fn rank(&self) -> u8 {
        match self.kind.kind.as_str() {
            "Namespace" => 0,
            "CustomResourceDefinition" => 1,
            "ServiceAccount" | "Secret" | "ConfigMap" | "PriorityClass" => 2,
            "MutatingWebhookConfiguration" | "ValidatingWebhookConfiguration" | "APIService" => 4,
            _ => 3,
        }
    }
}

/// The parsed contents of a manifest file.
#[derive(Debug, Default)]
pub struct Manifest {
    pub objects: Vec<Object>,
    /// One message for each invalid document. Messages never quote the file, which may contain secrets.
    pub errors: Vec<String>,
}

impl Manifest {
    pub fn parse(bytes: &[u8]) -> Self {
        let Ok(text) = std::str::from_utf8(bytes) else {
            return Self::unreadable("the file is not UTF-8 text".into());
        };
        let mut manifest = Self::default();
        // Concatenated files have byte-order marks in the middle.
        let text = text.trim_start_matches('\u{feff}').replace("\n\u{feff}", "\n");
        for (line, document) in documents(&text) {
            // On an error the document is parsed again after padding, so that line numbers count from the top
            // of the file.
            match yaml(document).or_else(|_| yaml(&format!("{}{document}", "\n".repeat(line - 1)))) {
                Ok(Value::Null) => {}
                Ok(value) => manifest.add(value, line),
                Err(error) => manifest.errors.push(error),
            }
        }
        manifest
    }

    pub fn unreadable(error: String) -> Self {
        Self { objects: Vec::new(), errors: vec![error] }
    }

    fn add(&mut self, mut value: Value, line: usize) {
        let is_list = value["kind"].as_str().is_some_and(|kind| kind.ends_with("List"));
        match value.get_mut("items") {
            Some(Value::Array(items)) if is_list => items.drain(..).for_each(|item| self.add(item, line)),
            Some(Value::Null) if is_list => {}
            _ => match Object::new(value) {
                Ok(object) => self.objects.push(object),
                Err(error) => self.errors.push(format!("an object in the document at line {line} {error}")),
            },
        }
    }
}

/// The documents of a YAML stream, each with the number of its first line.
fn documents(text: &str) -> Vec<(usize, &str)> {
    let (mut documents, mut first, mut start, mut end) = (Vec::new(), 1, 0, 0);
    for (index, line) in text.split_inclusive('\n').enumerate() {
        let rest = line.strip_prefix("---");
        if rest.is_some_and(|rest| rest.chars().next().is_none_or(char::is_whitespace)) {
            documents.push((first, &text[start..end]));
            (first, start) = (index + 1, end);
        }
        end += line.len();
    }
    documents.push((first, &text[start..]));
    documents
}

/// YAML 1.1, where `0644` is octal.
fn yaml(document: &str) -> Result<Value, String> {
    let options = serde_saphyr::options! {
        legacy_octal_numbers: true,
        budget: serde_saphyr::budget! { max_depth: MAX_DEPTH, enforce_alias_anchor_ratio: false },
    };
    serde_json::from_str(document)
        .or_else(|_| serde_saphyr::from_str_with_options(document, options))
        .map_err(|error| error.without_snippet().render_with_formatter(&serde_saphyr::UserMessageFormatter))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(name: &str) -> String {
        format!("apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: {name}\n")
    }

    #[track_caller]
    fn check(text: &str, names: &[&str], errors: &[&str]) {
        let manifest = Manifest::parse(text.as_bytes());
        let found: Vec<_> = manifest.objects.iter().map(|object| &object.name).collect();
        assert_eq!(found, names, "{:?}", manifest.errors);
        assert_eq!(manifest.errors.len(), errors.len(), "{:?}", manifest.errors);
        for (found, part) in manifest.errors.iter().zip(errors) {
            assert!(found.contains(part) && !found.contains("hunter2"), "{found}");
        }
    }

    #[test]
    fn files_are_read_as_people_write_them() {
        let (a, b) = (map("a"), map("b"));
        check("", &[], &[]);
        check("# nothing\n---\n\n--- # still nothing\n---", &[], &[]);
        check(&format!("---\n{a}...\n---\n---\n{b}---\n"), &["a", "b"], &[]);
        check(&format!("\u{feff}{a}\u{feff}---\n{b}").replace('\n', "\r\n"), &["a", "b"], &[]);
        check(&format!("{a}data:\n  text: |\n    ---\n    more\n"), &["a"], &[]);
        let item = |name| format!(r#"{{"apiVersion":"v1","kind":"Secret","metadata":{{"name":"{name}"}}}}"#);
        check(&format!("{{\n\t\"kind\": \"List\",\n\t\"items\": [{}]\n}}", item("a")), &["a"], &[]);
        check(&format!("kind: List\nitems:\n- {}\n- {}\n", item("a"), item("b")), &["a", "b"], &[]);
        check("kind: List\nitems:\n", &[], &[]);
        check("apiVersion: x.io/v1\nkind: AllowList\nmetadata: {name: a}\n", &["a"], &[]);
    }

    #[test]
    fn an_invalid_document_does_not_affect_the_others() {
        let between = |wrong: &str| format!("{}---\n{wrong}\n---\n{}", map("a"), map("b"));
        check(&between("password: hunter2\npassword: hunter2"), &["a", "b"], &["line 7"]);
        check(&between("password: \"hunter2"), &["a", "b"], &["line "]);
        check(&between("data:\n\tpassword: hunter2"), &["a", "b"], &["line 7"]);
        check(&between("hunter2"), &["a", "b"], &["line 5 has no apiVersion"]);
        check(&between("apiVersion: v1\nkind: Pod\nmetadata: 3"), &["a", "b"], &["has no metadata.name"]);
        assert_eq!(Manifest::parse(b"\xff\xfea\0").errors, ["the file is not UTF-8 text"]);
    }

    #[test]
    fn formatting_and_server_metadata_do_not_count() {
        let object = |text: &str| Manifest::parse(text.as_bytes()).objects.remove(0);
        let plain = object(&format!("{}mode: 0644\n", map("a")));
        let saved = object("mode: 420\nkind: ConfigMap\napiVersion: v1\nmetadata: {uid: x, name: a} # saved");
        assert_eq!((plain.json.get(), &plain.digest), (saved.json.get(), &saved.digest));
        assert_ne!(plain.digest, object(&map("a")).digest);
        let role = object("{apiVersion: rbac.io/v1, kind: Role, metadata: {name: a, namespace: b}}");
        assert_eq!([role.key(false), role.key(true)], ["Role.rbac.io b/a", "Role.rbac.io a"]);
        assert_eq!(plain.key(false), "ConfigMap a");
    }

    #[test]
    fn fuzz_manifests() {
        let seeds = [format!("\u{feff}{}--- # two\r\n{}  uid: x\ndata: &a\n  b: |\n    c\nd: {{<<: *a, e: [0644, !!str 1.5, ~]}}\n...\n", map("a"), map("b")),
r#"{"kind":"List","items":[{"apiVersion":"a/v1","kind":"B","metadata":{"name":"c","namespace":"d"}},1]}"#.into()];
        support::fuzz::bytes(seeds, |input| {
            for object in Manifest::parse(input).objects {
                let again = Manifest::parse(object.json.get().as_bytes());
                assert_eq!(again.objects[0].key(false), object.key(false));
            }
        });
    }
}
