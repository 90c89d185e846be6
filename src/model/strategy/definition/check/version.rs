//! Validation of one CRD version: its schema, subresources, printer columns and selectable fields.

use super::{Errors, compile, open_api};
use api::meta::{
    field::{FieldError, Path},
    name,
};
use serde_json::Value;
use std::collections::HashSet;

/// A function that validates one part of a CRD version, such as its schema, and reports errors under the
/// given path.
pub(super) type Part = fn(&Value, &Path, &mut Errors);

const COLUMN_TYPES: [&str; 5] = ["boolean", "date", "integer", "number", "string"];
const COLUMN_FORMATS: [&str; 8] =
    ["byte", "date", "date-time", "double", "float", "int32", "int64", "password"];
/// Maximum length of a deprecation warning in bytes.
const MAX_WARNING_BYTES: usize = 256;
/// Maximum number of selectable fields per version.
const MAX_SELECTABLE_FIELDS: usize = 8;
/// The keywords, in Kubernetes' spelling, that the root of a schema may have with the status subresource.
const AT_THE_ROOT: &str = "Description Type Format Title Maximum ExclusiveMaximum Minimum ExclusiveMinimum MaxLength \
    MinLength Pattern MaxItems MinItems UniqueItems MultipleOf Required Items Properties ExternalDocs Example \
    XPreserveUnknownFields XValidations";
const SIMPLE: &str = "must be a simple json path starting with .";

/// Validates the fields that are never shared between versions.
pub(super) fn check(version: &Value, path: &Path, errors: &mut Errors) {
    let name = version["name"].as_str().unwrap_or_default();
    let texts = name::dns1035_label(name);
    if !texts.is_empty() {
        errors.push(FieldError::invalid(&path.child("name"), name, texts.join(",")));
    }
    if open_api(version).is_none() {
        errors.push(FieldError::required(&path.child("schema").child("openAPIV3Schema"), ""));
    }
    if let Some(warning) = version["deprecationWarning"].as_str() {
        let mistakes = validate_deprecation_warning(warning, version["deprecated"] == true);
        let at = path.child("deprecationWarning");
        errors.extend(mistakes.into_iter().map(|why| FieldError::invalid(&at, warning, why)));
    }
}

/// Validates a deprecation warning, which must fit into an HTTP header.
fn validate_deprecation_warning(text: &str, deprecated: bool) -> Vec<String> {
    if !deprecated {
        return vec!["can only be set for deprecated versions".to_owned()];
    }
    let mut mistakes = Vec::new();
    if text.len() > MAX_WARNING_BYTES {
        mistakes.push(format!("must be <= {MAX_WARNING_BYTES} characters long"));
    }
    if text.is_empty() {
        mistakes.push("must not be an empty string".to_owned());
    }
    let printable = |c: char| !c.is_control() && (c == ' ' || !c.is_whitespace());
    if let Some((at, _)) = text.char_indices().find(|(_, c)| !printable(*c)) {
        let why = "must only contain printable UTF-8 characters; non-printable character found at index";
        mistakes.push(format!("{why} {at}"));
    }
    mistakes
}

pub(super) fn schema(version: &Value, path: &Path, errors: &mut Errors) {
    if let Some(schema) = open_api(version) {
        errors.extend(compile(schema, &path.child("openAPIV3Schema")));
    }
}

pub(super) fn has_status(version: &Value) -> bool {
    version["subresources"]["status"].is_object()
}

/// With the status subresource, rejects root keywords that constrain the whole object: they could not be
/// checked for the status alone.
pub(super) fn root(version: &Value, path: &Path, errors: &mut Errors) {
    let Some(Value::Object(schema)) = open_api(version) else { return };
    let is_allowed = |word: &str| {
        let word = word.replace("x-kubernetes-", "x").replace('-', "");
        AT_THE_ROOT.split(' ').any(|known| known.eq_ignore_ascii_case(&word))
    };
    let (at, so) =
        (path.child("openAPIV3Schema"), "at the root of the schema if the status subresource is enabled");
    if let Some(kind) = schema.get("type").filter(|kind| *kind != "object") {
        let text = format!("only \"object\" is allowed as the type {so}");
        errors.push(FieldError::invalid(&at.child("type"), kind.clone(), text));
    } else if let Some(word) = schema.keys().find(|word| !is_allowed(word)) {
        errors.push(FieldError::invalid(
            &at,
            word.as_str(),
            format!("only [{AT_THE_ROOT}] fields are allowed {so}"),
        ));
    }
}

/// The error for selectable fields that Kubernetes finds no schema for. Versions with equal selectable fields
/// (`shared`) must have equal schemas, and the reverse.
pub(super) fn without_schema(shared: bool, path: &Path) -> FieldError {
    let text = if shared {
        "may only be set when validations.schema is included"
    } else {
        "may only be set when `version.schema.openAPIV3Schema` is not included"
    };
    FieldError::invalid(path, "", text)
}

pub(super) fn subresources(version: &Value, path: &Path, errors: &mut Errors) {
    let scale = &version["subresources"]["scale"];
    if !scale.is_object() {
        return;
    }
    let fields = [("specReplicasPath", ".spec.", true), ("statusReplicasPath", ".status.", true)];
    for (field, below, required) in fields.into_iter().chain([("labelSelectorPath", "", false)]) {
        let (at, value) = (path.child("scale").child(field), scale[field].as_str().unwrap_or_default());
        let either = value.starts_with(".spec.") || value.starts_with(".status.");
        match value {
            "" if required => errors.push(FieldError::required(&at, "")),
            "" => {}
            _ if !value.starts_with('.') => errors.push(FieldError::invalid(&at, value, SIMPLE)),
            _ if below.is_empty() && !either => {
                let text = "should be a json path under either .spec or .status";
                errors.push(FieldError::invalid(&at, value, text));
            }
            _ if !value.starts_with(below) => {
                let text = format!("should be a json path under {}", below.trim_end_matches('.'));
                errors.push(FieldError::invalid(&at, value, text));
            }
            _ => {}
        }
    }
}

pub(super) fn columns(version: &Value, path: &Path, errors: &mut Errors) {
    for (i, column) in version["additionalPrinterColumns"].as_array().into_iter().flatten().enumerate() {
        let text = |field: &str| column[field].as_str().unwrap_or_default();
        let path = path.index(i);
        if text("name").is_empty() {
            errors.push(FieldError::required(&path.child("name"), ""));
        }
        let mut one_of = |field: &str, known: &[&str]| {
            let (at, why) = (path.child(field), format!("must be one of {}", known.join(",")));
            match text(field) {
                "" => errors.push(FieldError::required(&at, why)),
                value if !known.contains(&value) => errors.push(FieldError::invalid(&at, value, why)),
                _ => {}
            }
        };
        one_of("type", &COLUMN_TYPES);
        if !text("format").is_empty() {
            one_of("format", &COLUMN_FORMATS);
        }
        let at = path.child("JSONPath");
        match text("jsonPath") {
            "" => errors.push(FieldError::required(&at, "")),
            value if !value.starts_with('.') => errors.push(FieldError::invalid(&at, value, SIMPLE)),
            _ => {}
        }
    }
}

pub(super) fn selectable(version: &Value, path: &Path, errors: &mut Errors) {
    let mut seen = HashSet::new();
    for (i, field) in version["selectableFields"].as_array().into_iter().flatten().enumerate() {
        let (at, value) = (path.index(i).child("jsonPath"), field["jsonPath"].as_str().unwrap_or_default());
        if value.is_empty() {
            errors.push(FieldError::required(&at, ""));
            continue;
        }
        let mut wrong = |text: &str| errors.push(FieldError::invalid(&at, value, text));
        let kind = match field_type(version, value) {
            Ok(kind) => kind,
            Err(why) => {
                wrong(&format!("is an invalid path: {why}"));
                continue;
            }
        };
        if value.starts_with(".metadata.") {
            wrong("must not point to fields in metadata");
        }
        if !["string", "boolean", "integer"].contains(&kind) {
            wrong(
                "must point to a field of type string, boolean or integer. Enum string fields and strings with formats \
                 are allowed.",
            );
        }
        if !seen.insert(value) {
            errors.push(FieldError::duplicate(&at, value));
        }
    }
    if seen.len() > MAX_SELECTABLE_FIELDS {
        errors.push(FieldError::too_many(path, seen.len(), MAX_SELECTABLE_FIELDS));
    }
}

/// The type of the field at a path such as `.spec.size`, or the reason why the path is invalid.
fn field_type<'v>(version: &'v Value, path: &str) -> Result<&'v str, String> {
    if path.contains('[') {
        return Err("array notation is not allowed".to_owned());
    }
    let Some(fields) = path.strip_prefix('.') else {
        return Err(format!("expected [ or . but got: {}", path.split('.').next().unwrap_or_default()));
    };
    let field = |schema: &'v Value, name: &str| match schema.get("properties") {
        Some(properties) => properties.get(name),
        None => schema.get("additionalProperties").filter(|values| values.is_object()),
    };
    let found = open_api(version).and_then(|root| fields.split('.').try_fold(root, field));
    Ok(found.ok_or("does not refer to a valid field")?["type"].as_str().unwrap_or_default())
}
