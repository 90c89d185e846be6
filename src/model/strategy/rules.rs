//! Declarative validation: tables of field paths and rules, with Kubernetes' messages.
//!
//! A path is field names joined by dots. `items[]` visits every item of a list, and the empty path is the
//! value itself. Fields under an absent parent are not checked. Update rules compare with the old object, so
//! their paths contain no lists. Objects are normalized first, so a zero or "" that is present was set in Go.

use super::{meta, values::same};
use api::{
    Object,
    meta::{
        field::{ErrorType, FieldError, Path},
        name,
        object::first_field,
        quantity::Quantity,
    },
};
use serde_json::{Map, Value};
use std::collections::HashSet;

type Json = Map<String, Value>;

/// A path and its rule.
pub(super) type Check = (&'static str, Rule);

/// The rule for an immutable field, with Kubernetes' usual message.
pub(super) const IMMUTABLE: Rule = Rule::Fixed("field is immutable");

/// A rule for the value at a path. All rules except `Required` and `Given` accept an absent value.
pub(super) enum Rule {
    /// A non-empty value. Holds the error detail, which may be empty.
    Required(&'static str),
    /// A value that is present, even if empty. Holds the error detail, which may be empty.
    Given(&'static str),
    /// One of these strings.
    OneOf(&'static [&'static str]),
    /// This boolean, with a custom error message.
    Is(bool, &'static str),
    /// A string for which this function returns no errors.
    Like(fn(&str) -> Vec<String>),
    /// A number in this inclusive range.
    Between(i64, i64),
    /// A number in this inclusive range, with a custom error message.
    Within(i64, i64, &'static str),
    /// A non-negative number or quantity.
    NotNegative,
    /// A number above zero.
    Positive,
    /// A port number.
    Port,
    /// A zero value, or one that follows this rule.
    OrEmpty(&'static Rule),
    /// A label selector.
    Selector,
    /// The maximum number of items in a list, or of bytes in a string.
    AtMost(usize),
    /// A list whose items are unique in this field. With an empty field name, a list of unique strings.
    Unique(&'static str),
    /// A rule for each item of a list. Errors name the list, not the item.
    Each(&'static Rule),
    /// A rule whose errors name the field differently, because Kubernetes' errors do.
    As(&'static str, &'static Rule),
    /// Nested rules for a map, with paths relative to it.
    All(&'static [Check]),
    /// A combination of fields that a map may not have: a test of the map, and the error for the map's path.
    Never(fn(&Json) -> bool, fn(&Path) -> FieldError),
    /// A validation function for a map.
    Code(fn(&Json, &Path, &mut Vec<FieldError>)),
    /// An immutable field. A change gives an `Invalid` error with this message.
    Fixed(&'static str),
    /// An immutable field. A change gives a `Forbidden` error with this message.
    Kept(&'static str),
    /// A validation function that applies only to a new object.
    Create(fn(&Object, &mut Vec<FieldError>)),
    /// A validation function for an update. It gets the new object, then the old one.
    Change(fn(&Object, &Object, &mut Vec<FieldError>)),
}

/// Validates an object. An update is rejected only for new errors, so a stored object that breaks a rule
/// can still be updated and lose its last finalizer.
pub(super) fn validate(rules: &[Check], new: &Object, old: Option<&Object>) -> Vec<FieldError> {
    let find = |object: &Object| {
        let mut errors = Vec::new();
        api::pattern::with_shared_limit(|| check(&object.0, &Path::root(), rules, &mut errors));
        errors
    };
    let mut errors = find(new);
    let Some(old) = old else {
        for (_, rule) in rules {
            if let Rule::Create(find) = rule {
                find(new, &mut errors);
            }
        }
        return errors;
    };
    if !errors.is_empty() {
        drop_preexisting(&mut errors, &find(old));
    }
    for (path, rule) in rules {
        let changed = || !same(new.get(path), old.get(path));
        match rule {
            Rule::Fixed(why) if changed() => {
                let value = new.get(path).cloned().unwrap_or_default();
                errors.push(FieldError::invalid(&Path::new(path), value, *why));
            }
            Rule::Kept(why) if changed() => errors.push(FieldError::forbidden(&Path::new(path), *why)),
            Rule::Change(find) => find(new, old, &mut errors),
            _ => {}
        }
    }
    errors
}

/// Checks a map against a table of rules.
pub(super) fn check(map: &Json, at: &Path, rules: &[Check], errors: &mut Vec<FieldError>) {
    for (path, rule) in rules {
        match (*path, rule) {
            ("", Rule::Code(find)) => find(map, at, errors),
            ("", Rule::Never(found, error)) => errors.extend(found(map).then(|| error(at))),
            (path, rule) => walk(map, path, &LazyPath::Root(at), rule, errors),
        }
    }
}

/// Drops the errors that are also in `before`, ignoring list indices.
pub(super) fn drop_preexisting(errors: &mut Vec<FieldError>, before: &[FieldError]) {
    let anywhere = |error: &FieldError| {
        let mut error = error.clone();
        error.field.retain(|c| !c.is_ascii_digit());
        error
    };
    let known: HashSet<FieldError> = before.iter().map(anywhere).collect();
    errors.retain(|error| !known.contains(&anywhere(error)));
}

/// The steps from the root to a value. They become a `Path` only when there is an error.
enum LazyPath<'a> {
    Root(&'a Path),
    Field(&'a LazyPath<'a>, &'a str),
    Item(&'a LazyPath<'a>, usize),
}

impl LazyPath<'_> {
    fn path(&self) -> Path {
        match self {
            LazyPath::Root(path) => (*path).clone(),
            LazyPath::Field(parent, field) => parent.path().child(field),
            LazyPath::Item(parent, index) => parent.path().index(*index),
        }
    }
}

fn walk(map: &Json, path: &str, location: &LazyPath<'_>, rule: &Rule, errors: &mut Vec<FieldError>) {
    let (step, rest) = first_field(path).unwrap_or((path, ""));
    let field = step.strip_suffix("[]").unwrap_or(step);
    let (value, at) = (map.get(field).filter(|value| !value.is_null()), LazyPath::Field(location, field));
    let mut visit = |value: Option<&Value>, at: &LazyPath<'_>| match (rest, value) {
        ("", value) => rule.check(value, at, errors),
        (rest, Some(Value::Object(map))) => walk(map, rest, at, rule, errors),
        _ => {}
    };
    match (field.len() == step.len(), value) {
        (true, value) => visit(value, &at),
        (false, Some(Value::Array(items))) => {
            items.iter().enumerate().for_each(|(i, item)| visit(Some(item), &LazyPath::Item(&at, i)));
        }
        _ => {}
    }
}

impl Rule {
    fn check(&self, value: Option<&Value>, at: &LazyPath<'_>, errors: &mut Vec<FieldError>) {
        match (self, value) {
            (Rule::Required(detail), value) if value.is_none_or(is_empty) => {
                errors.push(FieldError::required(&at.path(), *detail));
            }
            (Rule::Given(detail), None) => errors.push(FieldError::required(&at.path(), *detail)),
            (Rule::OrEmpty(rule), Some(value)) if !is_empty(value) => rule.check(Some(value), at, errors),
            (Rule::OneOf(_) | Rule::Like(_) | Rule::Port, Some(value))
                if is_empty(value) && is_reported_missing(&at.path(), errors) => {}
            (Rule::OneOf(allowed), Some(value))
                if !value.as_str().is_some_and(|text| allowed.contains(&text)) =>
            {
                errors.push(FieldError::not_supported(&at.path(), value.clone(), allowed));
            }
            (Rule::Like(mistakes), Some(Value::String(text))) => {
                let texts = mistakes(text).into_iter();
                errors.extend(texts.map(|why| FieldError::invalid(&at.path(), text.as_str(), why)));
            }
            (Rule::Is(expected, why), Some(Value::Bool(given))) if given != expected => {
                errors.push(FieldError::invalid(&at.path(), *given, *why));
            }
            (Rule::Never(found, error), Some(Value::Object(map))) if found(map) => {
                errors.push(error(&at.path()))
            }
            (Rule::All(rules), Some(Value::Object(map))) => check(map, &at.path(), rules, errors),
            (Rule::Code(find), Some(Value::Object(map))) => find(map, &at.path(), errors),
            (Rule::Selector, Some(Value::Object(selector))) => label_selector(selector, &at.path(), errors),
            (Rule::AtMost(most), Some(Value::Array(items))) if items.len() > *most => {
                errors.push(FieldError::too_many(&at.path(), items.len(), *most));
            }
            (Rule::AtMost(most), Some(Value::String(text))) if text.len() > *most => {
                errors.push(FieldError::too_long(&at.path(), *most));
            }
            (Rule::Each(rule), Some(Value::Array(items))) => {
                items.iter().for_each(|item| rule.check(Some(item), at, errors));
            }
            (Rule::As(name, rule), value) => {
                if let LazyPath::Field(parent, _) = at {
                    rule.check(value, &LazyPath::Field(parent, name), errors);
                }
            }
            (Rule::Unique(field), Some(Value::Array(items))) => unique(items, field, &at.path(), errors),
            (rule, Some(value)) => {
                if let Some(why) = rule.amount(value) {
                    errors.push(FieldError::invalid(&at.path(), value.clone(), why));
                }
            }
            _ => {}
        }
    }

    /// The error message for a number or quantity that violates the rule.
    fn amount(&self, value: &Value) -> Option<String> {
        let outside = |low: i64, high: i64| value.as_i64().is_some_and(|n| !(low..=high).contains(&n));
        let negative = || quantity(value).is_some_and(|amount| amount.sign() < 0);
        let range = |low: i64, high: i64| format!("must be between {low} and {high}, inclusive");
        match self {
            Rule::Between(low, high) if outside(*low, *high) => Some(range(*low, *high)),
            Rule::Within(low, high, why) if outside(*low, *high) => Some((*why).to_owned()),
            Rule::Port if outside(1, 65535) => Some(range(1, 65535)),
            Rule::NotNegative if negative() => Some("must be greater than or equal to 0".to_owned()),
            Rule::Positive if outside(1, i64::MAX) => Some("must be greater than zero".to_owned()),
            _ => None,
        }
    }
}

/// Whether a recent error says that the field is required.
fn is_reported_missing(path: &Path, errors: &[FieldError]) -> bool {
    /// Keeps validation linear in the size of the object.
    const MAX_LINEAR_SEARCH: usize = 100;
    errors
        .iter()
        .rev()
        .take(MAX_LINEAR_SEARCH)
        .any(|e| e.kind == ErrorType::Required && e.field == path.as_str())
}

fn unique(items: &[Value], field: &str, path: &Path, errors: &mut Vec<FieldError>) {
    let mut seen = HashSet::new();
    for (i, item) in items.iter().enumerate() {
        let key = if field.is_empty() { item } else { &item[field] };
        if !is_empty(key) && !seen.insert(key) {
            let at = if field.is_empty() { path.index(i) } else { path.index(i).child(field) };
            errors.push(FieldError::duplicate(&at, key.clone()));
        }
    }
}

/// The violations of `rules` as warnings of the form `PATH: MESSAGE`.
pub(super) fn warnings(object: &Object, rules: &[Check]) -> Vec<String> {
    let mut found = Vec::new();
    check(&object.0, &Path::root(), rules, &mut found);
    found.iter().map(|error| format!("{}: {}", error.field, error.detail)).collect()
}

/// Validates the `conditions` of a status that uses the standard condition type.
pub(super) fn conditions(status: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    const CONDITION: &[Check] = &[
        ("type", Rule::Like(name::qualified_name)),
        ("status", Rule::OneOf(&["False", "True", "Unknown"])),
        ("observedGeneration", Rule::Within(0, i64::MAX, "must be greater than or equal to zero")),
        ("lastTransitionTime", Rule::Required("")),
        ("reason", Rule::Required("")),
        ("reason", Rule::Like(reason)),
        ("reason", Rule::AtMost(1024)),
        ("message", Rule::AtMost(32 << 10)),
    ];
    check(
        status,
        path,
        &[("conditions", Rule::Unique("type")), ("conditions[]", Rule::All(CONDITION))],
        errors,
    );
}

fn reason(value: &str) -> Vec<String> {
    const WHY: &str = "a condition reason must start with alphabetic character, optionally followed by a string of alphanumeric characters or '_,:', and must end with an alphanumeric character or '_' (e.g. 'my_name',  or 'MY_NAME',  or 'MyName',  or 'ReasonA,ReasonB',  or 'ReasonA:ReasonB', regex used for validation is '[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?')";
    let good = value.starts_with(|c: char| c.is_ascii_alphabetic())
        && !value.ends_with([',', ':'])
        && value.bytes().all(|b| b.is_ascii_alphanumeric() || b"_,:".contains(&b));
    (!good).then(|| WHY.to_owned()).into_iter().collect()
}

/// Validates a label selector.
pub(super) fn label_selector(selector: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let labels = selector.get("matchLabels").and_then(Value::as_object);
    errors.extend(meta::labels(labels, &path.child("matchLabels")));
    check(selector, path, &[("matchExpressions[]", Rule::Code(expression))], errors);
}

fn expression(term: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let values = path.child("values");
    let given = texts(term, "values");
    match text(term, "operator") {
        "In" | "NotIn" if given.is_empty() => {
            errors
                .push(FieldError::required(&values, "must be specified when `operator` is 'In' or 'NotIn'"));
        }
        "Exists" | "DoesNotExist" if !given.is_empty() => {
            let why = "may not be specified when `operator` is 'Exists' or 'DoesNotExist'";
            errors.push(FieldError::forbidden(&values, why));
        }
        "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
        other => {
            errors.push(FieldError::invalid(&path.child("operator"), other, "not a valid selector operator"));
        }
    }
    let key = text(term, "key");
    let mistakes = name::qualified_name(key).into_iter();
    errors.extend(mistakes.map(|why| FieldError::invalid(&path.child("key"), key, why)));
    check(term, path, &[("values[]", Rule::Like(name::label_value))], errors);
}

/// Whether a value is a Go zero value.
pub(super) fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(b) => !b,
        Value::Number(n) => n.as_i64() == Some(0),
        Value::String(s) => s.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(map) => map.is_empty(),
    }
}

/// Whether a field is present and not null.
pub(super) fn has(map: &Json, field: &str) -> bool {
    map.get(field).is_some_and(|value| !value.is_null())
}

/// A string field, or "" if absent.
pub(super) fn text<'a>(map: &'a Json, field: &str) -> &'a str {
    map.get(field).and_then(Value::as_str).unwrap_or_default()
}

/// The strings in a list field.
pub(super) fn texts<'a>(map: &'a Json, field: &str) -> Vec<&'a str> {
    map.get(field).and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str).collect()
}

/// Parses a resource quantity.
pub(super) fn quantity(value: &Value) -> Option<Quantity> {
    Quantity::read(value)
}
