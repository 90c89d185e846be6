//! Emulates Go's typed decoding of built-in kinds, driven by the type table.
//!
//! Unknown and null fields are dropped, and quantities, times and bytes are canonicalized. Defaults that
//! depend on other fields are left to the API server's strategies.

use meta::{
    field::{FieldError, Path},
    object, quantity, time,
};
use serde_json::{Map, Value};

use super::types::{Field, Shape, Type, Zero};
use crate::{format, lazy_path::LazyPath};

/// Required fields that are not enforced here: they are defaulted later, optional upstream, or checked by
/// metadata validation.
const NOT_REQUIRED: &[(&str, &str)] = &[
    ("OwnerReference", "apiVersion"),
    ("OwnerReference", "kind"),
    ("OwnerReference", "name"),
    ("OwnerReference", "uid"),
    ("ScaleIOPersistentVolumeSource", "secretRef"),
    ("ScaleIOVolumeSource", "secretRef"),
    ("Event", "involvedObject"),
    ("Event", "metadata"),
    ("ContainerStateTerminated", "exitCode"),
    ("CustomResourceDefinitionNames", "kind"),
    ("TokenReviewSpec", "token"),
    ("GroupResource", "group"),
    ("HTTPHeader", "value"),
    ("Sysctl", "value"),
    ("TokenRequest", "audience"),
];

/// Required numbers that must not be zero, with Kubernetes' error message.
const NOT_ZERO: &[(&str, &str, &str)] =
    &[("ResourcePool", "resourceSliceCount", "must be greater than zero")];

/// Removes unknown and null fields; reports the unknown ones.
pub(super) fn prune(t: &Type, value: &mut Value, removed: &mut Vec<String>) {
    prune_type(t, value, &LazyPath::Root(&Path::root()), removed);
}

fn prune_type(t: &Type, value: &mut Value, at: &LazyPath<'_>, removed: &mut Vec<String>) {
    let Some(map) = value.as_object_mut() else { return };
    map.retain(|name, value| {
        let Some(field) = t.field(name) else {
            LazyPath::Field(at, name).report(removed);
            return false;
        };
        prune_shape(&field.shape, value, &LazyPath::Field(at, name), removed);
        !value.is_null()
    });
}

fn prune_shape(shape: &Shape, value: &mut Value, at: &LazyPath<'_>, removed: &mut Vec<String>) {
    match (shape.resolve(), value) {
        (Shape::List(item), Value::Array(items)) => {
            for (i, value) in items.iter_mut().enumerate() {
                prune_shape(item, value, &LazyPath::Index(at, i), removed);
            }
        }
        (Shape::Map(inner), Value::Object(map))
            if matches!(**inner, Shape::Ref(_) | Shape::List(_) | Shape::Map(_)) =>
        {
            for (key, value) in map.iter_mut() {
                prune_shape(inner, value, &LazyPath::Field(at, key), removed);
            }
        }
        (shape @ Shape::Ref(_), value) => {
            if let Some(t) = shape.target() {
                prune_type(t, value, at, removed);
            }
        }
        _ => {}
    }
}

/// Fills in the table's defaults and writes quantities and times canonically.
pub(super) fn default(t: &Type, value: &mut Value) {
    let Some(map) = value.as_object_mut() else { return };
    for (name, value) in map.iter_mut() {
        match (t.field(name).map(|field| field.shape.resolve()), value) {
            // The only list of resources that Kubernetes does not round to thousandths.
            (Some(Shape::Map(inner)), Value::Object(amounts)) if name == "podFixed" => {
                amounts.values_mut().for_each(|amount| normalize(inner, amount));
            }
            (Some(shape), value) => normalize(shape, value),
            (None, _) => {}
        }
    }
    // Skip empty-string defaults, which Go omits when serializing.
    for field in t.fields.iter().filter(|field| !matches!(field.default, "" | "\"\"")) {
        if !map.contains_key(field.name)
            && let Ok(default) = serde_json::from_str(field.default)
        {
            map.insert(field.name.to_owned(), default);
        }
    }
}

fn normalize(shape: &Shape, value: &mut Value) {
    match (shape.resolve(), value) {
        (Shape::String("quantity"), value) => {
            if let Ok(text) = quantity::canonical(value) {
                *value = text.into();
            }
        }
        (Shape::String("date-time"), Value::String(text)) => {
            if let Some(at) = time::parse(text) {
                *text = time::format(at);
            }
        }
        (Shape::String("micro-time"), Value::String(text)) => {
            if let Some(at) = time::parse(text) {
                *text = time::format_micro(at);
            }
        }
        (Shape::String("byte"), Value::String(text)) => format::canonicalize_base64(text),
        (Shape::List(item), Value::Array(items)) => items.iter_mut().for_each(|v| normalize(item, v)),
        (Shape::Map(inner), Value::Object(map)) if *inner.resolve() == Shape::String("quantity") => {
            for value in map.values_mut() {
                if let Ok(text) = quantity::resource(value) {
                    *value = text.into();
                }
            }
        }
        (Shape::Map(inner), Value::Object(map)) => map.values_mut().for_each(|v| normalize(inner, v)),
        (shape @ Shape::Ref(_), value) => {
            if let Some(t) = shape.target() {
                default(t, value);
            }
        }
        _ => {}
    }
}

/// Values of wrong types, and missing required fields outside `status`.
pub(super) fn validate(t: &Type, object: &Map<String, Value>, path: &Path) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let _ = walk_type(t, object, &LazyPath::Root(path), &mut |problem| {
        errors.push(problem.field_error());
        Ok(())
    });
    errors
}

/// The error of Go's decoder for the first value of a wrong type.
pub(super) fn decode_error(t: &Type, value: &Value) -> Option<String> {
    let mut visit = |problem: Problem<'_>| problem.go_error().map_or(Ok(()), Err);
    walk_type(t, value.as_object()?, &LazyPath::Root(&Path::root()), &mut visit).err()
}

/// An invalid or missing field.
struct Problem<'a> {
    owner: &'a Type,
    shape: &'a Shape,
    value: Option<&'a Value>,
    /// The violated rule, if the value has the right type.
    rule: Option<&'static str>,
    at: LazyPath<'a>,
}

/// Handles a problem. An error ends the walk.
type Visit<'v> = dyn FnMut(Problem<'_>) -> Result<(), String> + 'v;

impl Problem<'_> {
    fn field_error(&self) -> FieldError {
        let path = self.at.path();
        let Some(value) = self.value else { return FieldError::required(&path, "") };
        if let Some(rule) = self.rule {
            return FieldError::invalid(&path, value.clone(), rule);
        }
        let expected = match self.shape {
            Shape::String("quantity") => {
                return FieldError::invalid(&path, value.clone(), quantity_error(value));
            }
            Shape::String("byte") if value.is_string() => "must be base64",
            Shape::String("date-time" | "micro-time") if value.is_string() => "must be an RFC 3339 timestamp",
            Shape::String("int-or-string") => "must be an integer or a string",
            other => {
                let text = format!("must be of type {}: {:?}", json_type(other), object::type_name(value));
                return FieldError::type_invalid(&path, object::type_name(value), text);
            }
        };
        FieldError::invalid(&path, value.clone(), expected)
    }

    /// The error of Go's decoder; `None` for missing fields and rule violations, which it accepts.
    fn go_error(&self) -> Option<String> {
        let value = self.value.filter(|_| self.rule.is_none())?;
        let text = value.as_str().unwrap_or_default();
        Some(match self.shape {
            Shape::String("quantity") => quantity_error(value),
            Shape::String("byte") if value.is_string() => {
                format!(
                    "illegal base64 data at input byte {}",
                    format::base64_error_offset(text).unwrap_or_default()
                )
            }
            Shape::String("date-time") if value.is_string() => time_error(text, "2006-01-02T15:04:05Z07:00"),
            Shape::String("micro-time") if value.is_string() => {
                time_error(text, "2006-01-02T15:04:05.000000Z07:00")
            }
            shape => {
                let got = match value {
                    Value::Number(n) if matches!(shape, Shape::Integer(_)) => format!("number {n}"),
                    other => go_name(other).to_owned(),
                };
                let (owner, names) = (self.owner.short, self.at.names());
                let expected = go_type(shape);
                format!(
                    "json: cannot unmarshal {got} into Go struct field {owner}.{names} of type {expected}"
                )
            }
        })
    }
}

/// The JSON type of a value, as Go's decoder names it.
pub(super) fn go_name(value: &Value) -> &'static str {
    match value {
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        other => object::type_name(other),
    }
}

fn quantity_error(value: &Value) -> String {
    quantity::canonical(value).err().map(|error| error.to_string()).unwrap_or_default()
}

fn time_error(text: &str, layout: &str) -> String {
    format!("parsing time {text:?} as {layout:?}: cannot parse {text:?} as \"2006\"")
}

fn json_type(shape: &Shape) -> &'static str {
    match shape {
        Shape::String(_) => "string",
        Shape::Integer(_) => "integer",
        Shape::Number => "number",
        Shape::Boolean => "boolean",
        Shape::List(_) => "array",
        Shape::Any => "any",
        Shape::Object | Shape::Map(_) | Shape::Ref(_) => "object",
    }
}

fn go_type(shape: &Shape) -> String {
    match shape {
        Shape::String("byte") => "[]uint8".to_owned(),
        Shape::String(_) => "string".to_owned(),
        Shape::Integer("") => "int".to_owned(),
        Shape::Integer(format) => (*format).to_owned(),
        Shape::Number => "float64".to_owned(),
        Shape::Boolean => "bool".to_owned(),
        Shape::List(item) => format!("[]{}", go_type(item)),
        Shape::Map(value) => format!("map[string]{}", go_type(value)),
        Shape::Object | Shape::Any => "interface {}".to_owned(),
        Shape::Ref(_) => {
            let name = shape.target().map_or("", |t| t.name);
            let mut parts: Vec<_> = name.rsplitn(3, '.').take(2).collect();
            parts.reverse();
            parts.join(".")
        }
    }
}

fn walk_type(
    t: &Type,
    map: &Map<String, Value>,
    at: &LazyPath<'_>,
    visit: &mut Visit<'_>,
) -> Result<(), String> {
    let status = at.is_below("status");
    // Both are sorted by name, and most of a type's fields are absent.
    let mut present = map.iter().filter_map(|(name, value)| Some((t.field(name)?, value))).peekable();
    for field in &t.fields {
        let value = present.next_if(|(next, _)| std::ptr::eq(*next, field)).map(|(_, value)| value);
        let value = value.filter(|value| !value.is_null());
        if value.is_none() && !field.required {
            continue;
        }
        let at = LazyPath::Field(at, field.name);
        let problem = |value, rule| Problem { owner: t, shape: &field.shape, value, rule, at };
        if let Some(value) = value {
            walk(t, &field.shape, value, &at, visit)?;
        }
        let is_zero = !status && value.is_some_and(|value| *value == 0);
        let rule = NOT_ZERO.iter().find(|row| is_zero && (row.0, row.1) == (t.short, field.name));
        match (value, rule) {
            _ if status => {}
            (Some(_), Some((_, _, rule))) => visit(problem(value, Some(rule)))?,
            (Some(text), _) if *text != "" || field.zero == Zero::Kept => {}
            _ if is_required(t, field) => visit(problem(None, None))?,
            _ => {}
        }
    }
    Ok(())
}

/// Lists, maps and times may be missing even where OpenAPI says required: Go writes null for empty ones.
fn is_required(t: &Type, field: &Field) -> bool {
    let plain = match field.shape.resolve() {
        Shape::List(_) | Shape::Map(_) | Shape::Any | Shape::Object => false,
        Shape::String(format) => format.is_empty(),
        _ => true,
    };
    field.required && plain && field.name != "status" && !NOT_REQUIRED.contains(&(t.short, field.name))
}

fn walk(
    owner: &Type,
    shape: &Shape,
    value: &Value,
    at: &LazyPath<'_>,
    visit: &mut Visit<'_>,
) -> Result<(), String> {
    let shape = shape.resolve();
    match (shape, value) {
        (_, Value::Null) => Ok(()),
        (Shape::List(item), Value::Array(items)) => {
            let mut items = items.iter().enumerate();
            items.try_for_each(|(i, v)| walk(owner, item, v, &LazyPath::Index(at, i), visit))
        }
        (Shape::Map(inner), Value::Object(map)) => {
            map.iter().try_for_each(|(k, v)| walk(owner, inner, v, &LazyPath::Key(at, k), visit))
        }
        (Shape::Ref(_), Value::Object(map)) => match shape.target() {
            Some(t) => walk_type(t, map, at, visit),
            None => Ok(()),
        },
        _ if is_valid_scalar(shape, value) => Ok(()),
        _ => visit(Problem { owner, shape, value: Some(value), rule: None, at: *at }),
    }
}

/// Whether a scalar is of the right type and form.
fn is_valid_scalar(shape: &Shape, value: &Value) -> bool {
    match (shape, value) {
        // Free-form objects are raw extensions, which take any JSON.
        (Shape::Any | Shape::Object, _)
        | (Shape::Boolean, Value::Bool(_))
        | (Shape::Number, Value::Number(_)) => true,
        (Shape::Integer("int32"), Value::Number(n)) => n.as_i64().is_some_and(|n| i32::try_from(n).is_ok()),
        (Shape::Integer(_), Value::Number(n)) => n.is_i64(),
        (Shape::String("int-or-string"), Value::Number(n)) => {
            n.as_i64().is_some_and(|n| i32::try_from(n).is_ok())
        }
        (Shape::String("quantity"), value) => quantity::canonical(value).is_ok(),
        (Shape::String("byte"), Value::String(text)) => format::base64_error_offset(text).is_none(),
        (Shape::String("date-time"), Value::String(text)) => time::parse(text).is_some(),
        (Shape::String("micro-time"), Value::String(text)) => {
            let digits = |fraction: &str| fraction.bytes().take_while(u8::is_ascii_digit).count();
            time::parse(text).is_some() && text.split_once('.').is_some_and(|(_, rest)| digits(rest) == 6)
        }
        (Shape::String(_), Value::String(_)) => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::schema::{Schema, Source, types::table};

    fn decode(t: &'static Type, value: &Value) -> meta::Result<()> {
        Schema(Source::Builtin(t)).decode(value)
    }

    fn kind(kind: &str) -> &'static Type {
        let group = if kind == "Deployment" { "apps" } else { "" };
        table().kind(group, "v1", kind).unwrap()
    }

    #[test]
    fn unknown_and_null_fields_are_pruned() {
        let mut pod = json!({"metadata": {"creationTimestamp": null, "labels": {"x": "y"}}, "spek": 1,
            "spec": {"containers": [{"name": "a", "imagePullPolice": "Always", "resources": {"limits": {"x/y": 1}}}]}});
        let mut removed = Vec::new();
        prune(kind("Pod"), &mut pod, &mut removed);
        assert_eq!(removed, ["spec.containers[0].imagePullPolice", "spek"]);
        let limits = json!({"limits": {"x/y": 1}});
        let expect = json!({"metadata": {"labels": {"x": "y"}}, "spec": {"containers": [{"name": "a", "resources": limits}]}});
        assert_eq!(pod, expect);
    }

    #[test]
    fn defaults_and_canonical_forms() {
        let mut pod = json!({"metadata": {"creationTimestamp": "2026-01-01T01:00:00+01:00"}, "spec": {"containers": [
            {"ports": [{"containerPort": 1}], "resources": {"requests": {"cpu": 0.5, "memory": "1024Mi"}}}]}});
        default(kind("Pod"), &mut pod);
        let container = json!({"ports": [{"containerPort": 1, "protocol": "TCP"}],
            "resources": {"requests": {"cpu": "500m", "memory": "1Gi"}}});
        let expect = json!({"metadata": {"creationTimestamp": "2026-01-01T00:00:00Z"}, "spec": {"containers": [container]}});
        assert_eq!(pod, expect);
    }

    #[test]
    fn decoding_errors_are_those_of_go() {
        fn check(name: &str, value: Value, expect: &str) {
            let status = decode(kind(name), &value).unwrap_err();
            assert_eq!(status.code(), 400);
            assert!(status.message().ends_with(expect), "{status}");
        }
        check(
            "Deployment",
            json!({"spec": {"replicas": "3"}}),
            "Deployment in version \"v1\" cannot be handled as a Deployment: json: cannot unmarshal string into Go \
             struct field DeploymentSpec.spec.replicas of type int32",
        );
        check(
            "Deployment",
            json!({"spec": {"template": {"spec": {"containers": [{"env": [{"value": 1}]}]}}}}),
            "json: cannot unmarshal number into Go struct field EnvVar.spec.template.spec.containers.env.value of type string",
        );
        check(
            "Pod",
            json!({"metadata": {"labels": ["x"]}}),
            "ObjectMeta.metadata.labels of type map[string]string",
        );
        check("Pod", json!({"spec": "x"}), "Pod.spec of type v1.PodSpec");
        check(
            "ConfigMap",
            json!({"data": {"a": true}}),
            "cannot unmarshal bool into Go struct field ConfigMap.data of type string",
        );
        check("Secret", json!({"data": {"a": "%"}}), "illegal base64 data at input byte 0");
        let limits = json!({"resources": {"limits": {"cpu": "lots"}}});
        check("Pod", json!({"spec": {"containers": [limits]}}), "[eEinumkKMGTP]*[-+]?[0-9]*)$'");
        check("Event", json!({"eventTime": "2026-01-01T00:00:00Z"}), "as \"2006\"");
        decode(kind("Event"), &json!({"eventTime": "2026-01-01T00:00:00.000001+01:00"})).unwrap();
        decode(kind("Pod"), &json!({"spec": {"containers": null}, "status": {}})).unwrap();
    }

    #[test]
    fn free_form_fields_accept_any_json() {
        let crd = table().kind("apiextensions.k8s.io", "v1", "CustomResourceDefinition").unwrap();
        let property = json!({"type": "string", "default": "x", "example": 1, "enum": ["a", 1, null],
            "items": [{"type": "string"}], "additionalProperties": true, "maximum": 3});
        let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"a": property}}});
        let mut value = json!({"spec": {"versions": [{"name": "v1", "schema": schema}]}});
        decode(crd, &value).unwrap();
        let (before, mut removed) = (value.clone(), Vec::new());
        prune(crd, &mut value, &mut removed);
        assert_eq!((value, removed), (before, Vec::new()));
        let revision = table().kind("apps", "v1", "ControllerRevision").unwrap();
        decode(revision, &json!({"data": "anything"})).unwrap();
        let slice = table().kind("discovery.k8s.io", "v1", "EndpointSlice").unwrap();
        decode(slice, &json!({"endpoints": null, "ports": null})).unwrap();
    }

    #[test]
    fn required_fields() {
        fn check(name: &str, value: Value, expect: &[&str]) {
            let errors = validate(kind(name), value.as_object().unwrap(), &Path::root());
            assert_eq!(errors.iter().map(ToString::to_string).collect::<Vec<_>>(), expect);
        }
        check("Pod", json!({"spec": {"containers": [{}]}}), &["spec.containers[0].name: Required value"]);
        check("Pod", json!({"status": {"containerStatuses": [{}]}}), &[]);
        let text = "spec.replicas: Invalid value: \"string\": must be of type integer: \"string\"";
        check("Deployment", json!({"spec": {"selector": {}, "template": {}, "replicas": "1"}}), &[text]);
        check("Pod", json!({}), &[]);
    }
}
