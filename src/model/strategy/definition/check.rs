//! Validation of CustomResourceDefinitions, with Kubernetes' messages.
//!
//! Errors that the stored CRD already has (an older server was less strict) do not block other changes.
//! Errors in a part that all versions share are reported at the top of `spec`, where Kubernetes' internal
//! type has that part.

mod conversion;
mod version;

use api::{
    Object, Schema,
    meta::{
        field::{FieldError, Path},
        name,
    },
};
use serde_json::{Value, json};
use std::collections::HashSet;

type Errors = Vec<FieldError>;

const APPROVAL: &str = "api-approved.kubernetes.io";

/// Validates a CRD; `old` is set on update.
pub(super) fn definition(new: &Object, old: Option<&Object>) -> Errors {
    let mut errors = new_errors(new, old, approval);
    errors.extend(new_errors(new, old, accepted_names));
    if old.is_some_and(|old| old.0.get("spec") == new.0.get("spec")) {
        return errors;
    }
    errors.extend(new_errors(new, old, validate_all));
    errors.extend(old.map_or_else(|| validate_name(new), |old| validate_immutable(new, old)));
    errors.extend(validate_stored_versions(new));
    errors
}

/// The errors that a check finds in the new CRD but not in the old one.
fn new_errors(new: &Object, old: Option<&Object>, check: fn(&Object) -> Errors) -> Errors {
    let mut errors = check(new);
    if let Some(old) = old.filter(|_| !errors.is_empty()) {
        let before: HashSet<FieldError> = check(old).into_iter().collect();
        errors.retain(|error| !before.contains(error));
    }
    errors
}

fn validate_all(new: &Object) -> Errors {
    let spec = Path::new("spec");
    let mut errors = Vec::new();
    group(new, &spec, &mut errors);
    match new.str_at("spec.scope") {
        "" => errors.push(FieldError::required(&spec.child("scope"), "")),
        "Cluster" | "Namespaced" => {}
        scope => {
            errors.push(FieldError::not_supported(&spec.child("scope"), scope, &["Cluster", "Namespaced"]));
        }
    }
    for field in ["plural", "singular", "kind", "listKind"] {
        if new.str_at(&format!("spec.names.{field}")).is_empty() {
            errors.push(FieldError::required(&spec.child("names").child(field), ""));
        }
    }
    validate_names(new, "spec.names", &mut errors);
    api::pattern::with_shared_limit(|| versions(new, &spec, &mut errors));
    if new.bool_at("spec.preserveUnknownFields") {
        let text = "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in spec.versions[*].schema instead";
        errors.push(FieldError::invalid(&spec.child("preserveUnknownFields"), true, text));
        let strategy = new.str_at("spec.conversion.strategy");
        if strategy != "None" {
            let text = "must be None if spec.preserveUnknownFields is true";
            errors.push(FieldError::invalid(&spec.child("conversion").child("strategy"), strategy, text));
        }
    }
    conversion::check(new, &spec.child("conversion"), &mut errors);
    errors
}

/// Checks that a non-empty `value` is a DNS-1035 label.
fn label(value: &str, path: &Path, errors: &mut Errors) {
    let texts = name::dns1035_label(value);
    if !value.is_empty() && !texts.is_empty() {
        errors.push(FieldError::invalid(path, value, texts.join(",")));
    }
}

fn group(new: &Object, spec: &Path, errors: &mut Errors) {
    let (group, path) = (new.str_at("spec.group"), spec.child("group"));
    let texts = name::dns1123_subdomain(group);
    if group.is_empty() {
        errors.push(FieldError::required(&path, ""));
    } else if !texts.is_empty() {
        errors.push(FieldError::invalid(&path, group, texts.join(",")));
    } else if !group.contains('.') {
        errors.push(FieldError::invalid(&path, group, "should be a domain with at least one dot"));
    }
}

/// Checks that the CRD's name is `PLURAL.GROUP`.
fn validate_name(new: &Object) -> Errors {
    let expected = format!("{}.{}", new.str_at("spec.names.plural"), new.str_at("spec.group"));
    let text = "must be spec.names.plural+\".\"+spec.group";
    let names = [("generateName", new.generate_name()), ("name", new.name())].into_iter();
    let wrong = names.filter(|(_, name)| !name.is_empty() && *name != expected);
    wrong.map(|(field, name)| FieldError::invalid(&Path::new("metadata").child(field), name, text)).collect()
}

/// Groups under `k8s.io` and `kubernetes.io` need the API approval annotation.
fn approval(new: &Object) -> Errors {
    let group = new.str_at("spec.group");
    let protected = ["k8s.io", "kubernetes.io"].iter().any(|domain| {
        group.strip_suffix(domain).is_some_and(|before| before.is_empty() || before.ends_with('.'))
    });
    if !protected {
        return Vec::new();
    }
    let path = Path::new("metadata").child("annotations").key(APPROVAL);
    let more = "see https://github.com/kubernetes/enhancements/pull/1111";
    match new.annotation(APPROVAL).unwrap_or_default() {
        "" => {
            let text = format!("protected groups must have approval annotation {APPROVAL:?}, {more}");
            vec![FieldError::required(&path, text)]
        }
        note if ["unapproved", "https://", "http://"].iter().any(|start| note.starts_with(start)) => {
            Vec::new()
        }
        note => {
            let text = format!(
                "protected groups must have approval annotation {APPROVAL:?} with either a URL or a reason starting \
                 with \"unapproved\", {more}"
            );
            vec![FieldError::invalid(&path, note, text)]
        }
    }
}

fn accepted_names(new: &Object) -> Errors {
    let mut errors = Vec::new();
    validate_names(new, "status.acceptedNames", &mut errors);
    errors
}

/// Validates the requested or the accepted names, which are in the field `names`.
fn validate_names(new: &Object, names: &str, errors: &mut Errors) {
    let (path, get) = (Path::new(names), |field: &str| new.str_at(&format!("{names}.{field}")));
    label(get("plural"), &path.child("plural"), errors);
    label(get("singular"), &path.child("singular"), errors);
    for field in ["kind", "listKind"] {
        let (value, texts) = (get(field), name::dns1035_label(&get(field).to_lowercase()));
        if !value.is_empty() && !texts.is_empty() {
            let text = format!("may have mixed case, but should otherwise match: {}", texts.join(","));
            errors.push(FieldError::invalid(&path.child(field), value, text));
        }
    }
    if !get("kind").is_empty() && get("kind") == get("listKind") {
        let text = "kind and listKind may not be the same";
        errors.push(FieldError::invalid(&path.child("listKind"), get("kind"), text));
    }
    for field in ["shortNames", "categories"] {
        for (i, value) in new.list_at(&format!("{names}.{field}")).iter().enumerate() {
            let texts = name::dns1035_label(value.as_str().unwrap_or_default());
            if !texts.is_empty() {
                errors.push(FieldError::invalid(&path.child(field).index(i), value.clone(), texts.join(",")));
            }
        }
    }
}

fn versions(new: &Object, spec: &Path, errors: &mut Errors) {
    let versions = new.list_at("spec.versions");
    let names: Vec<&str> = versions.iter().map(|v| v["name"].as_str().unwrap_or_default()).collect();
    let path = spec.child("versions");
    let storage: Vec<&str> =
        versions.iter().zip(&names).filter(|(v, _)| v["storage"] == true).map(|(_, name)| *name).collect();
    if storage.len() != 1 {
        let text = "must have exactly one version marked as storage version";
        errors.push(FieldError::invalid(&path, json!(names), text));
    }
    if names.iter().collect::<HashSet<_>>().len() < names.len() {
        errors.push(FieldError::invalid(&path, json!(names), "must contain unique version names"));
    }
    // Kubernetes also validates the first version's name as `spec.version`.
    label(names.first().unwrap_or(&""), &spec.child("version"), errors);
    for (i, version) in versions.iter().enumerate() {
        version::check(version, &path.index(i), errors);
    }
    // A part that is identical in all versions is checked once.
    let parts: [(&str, &str, version::Part); 4] = [
        ("schema", "validation", version::schema),
        ("subresources", "subresources", version::subresources),
        ("additionalPrinterColumns", "additionalPrinterColumns", version::columns),
        ("selectableFields", "selectableFields", version::selectable),
    ];
    let is_shared = |field: &str| versions.iter().all(|version| version[field] == versions[0][field]);
    let shares_schema = is_shared("schema");
    for (field, common, check) in parts {
        let same = is_shared(field);
        for (i, version) in versions.iter().enumerate().take(if same { 1 } else { usize::MAX }) {
            let at = if same { spec.child(common) } else { path.index(i).child(field) };
            let has_schema = same == shares_schema && open_api(version).is_some();
            if field == "selectableFields" && !has_schema && version[field].is_array() {
                errors.push(version::without_schema(same, &at));
                continue;
            }
            check(version, &at, errors);
            let status = version::has_status(version) || same && versions.iter().any(version::has_status);
            if field == "schema" && status {
                version::root(version, &at, errors);
            }
        }
    }
}

/// Immutable fields: the group and plural, which form the CRD's name, and the scope and kind once the CRD is
/// established and may have objects.
fn validate_immutable(new: &Object, old: &Object) -> Errors {
    let established = api::meta::condition::holds(old, "Established");
    let fields =
        [("group", true), ("names.plural", true), ("scope", established), ("names.kind", established)];
    let changed = fields.into_iter().filter(|(field, fixed)| {
        let path = format!("spec.{field}");
        *fixed && new.str_at(&path) != old.str_at(&path)
    });
    let error = |(field, _): (&str, bool)| {
        let path = format!("spec.{field}");
        FieldError::invalid(&Path::new(&path), new.str_at(&path), "field is immutable")
    };
    changed.map(error).chain(established.then(|| conversion::bundle(new, old)).flatten()).collect()
}

/// Validates `status.storedVersions`: it must include the storage version, and each entry must remain in
/// `spec.versions`.
fn validate_stored_versions(new: &Object) -> Errors {
    let (versions, stored) = (new.list_at("spec.versions"), new.list_at("status.storedVersions"));
    let path = Path::new("status").child("storedVersions");
    if stored.is_empty() {
        return vec![FieldError::invalid(&path, Value::Null, "must have at least one stored version")];
    }
    let name = |name: &Value| name.as_str().unwrap_or_default().to_owned();
    let listed: HashSet<&Value> = stored.iter().collect();
    let defined: HashSet<&Value> = versions.iter().map(|version| &version["name"]).collect();
    let unknown = versions.iter().filter(|v| v["storage"] == true && !listed.contains(&v["name"]));
    let unknown = unknown.map(|version| {
        let text = format!("must have the storage version {}", name(&version["name"]));
        FieldError::invalid(&path, json!(stored), text)
    });
    let missing = stored.iter().enumerate().filter(|(_, name)| !defined.contains(*name));
    let missing = missing.map(|(i, version)| {
        let v = name(version);
        let text = format!(
            "missing from spec.versions; {v} was previously a storage version, and must remain in spec.versions until a \
             storage migration ensures no data remains persisted in {v} and removes {v} from status.storedVersions"
        );
        FieldError::invalid(&path.index(i), v, text)
    });
    unknown.chain(missing).collect()
}

/// The schema of a version, when it has one.
fn open_api(version: &Value) -> Option<&Value> {
    version["schema"].get("openAPIV3Schema").filter(|schema| schema.is_object())
}

fn compile(schema: &Value, path: &Path) -> Errors {
    Schema::from_open_api(schema, path).err().unwrap_or_default()
}

#[cfg(test)]
mod tests;
