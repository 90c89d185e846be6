//! Rules as a table: a path and what must hold there, with the texts of Kubernetes' validation.
//!
//! A path is fields joined by dots; `items[]` goes into every item of a list, the empty path is the value itself. An
//! absent parent has no mistakes. Rules about a change look at the old object, so their paths have no lists.

use super::meta;
use api::{
    Object,
    meta::{
        field::{FieldError, Path},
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

/// What Kubernetes says of most fields that may not change.
pub(super) const IMMUTABLE: Rule = Rule::Fixed("field is immutable");

/// What must hold at a path. All but `Required` and `Given` accept an absent value.
pub(super) enum Rule {
    /// Something that is not empty; the text may say more.
    Required(&'static str),
    /// Something, even if it is empty; the text may say more.
    Given(&'static str),
    /// One of these texts, or an empty one.
    OneOf(&'static [&'static str]),
    /// A text in which this function finds no mistakes, or an empty one.
    Like(fn(&str) -> Vec<String>),
    /// A number from one to another.
    Between(i64, i64),
    /// A number from one to another; others are refused in these words.
    Within(i64, i64, &'static str),
    /// A number or an amount that is not negative.
    NotNegative,
    /// A number above zero.
    Positive,
    /// The number of a port; 0 is none.
    Port,
    /// A label selector.
    Selector,
    /// A list of at most so many items, a text of at most so many bytes.
    AtMost(usize),
    /// A list whose items differ in this field; they are texts where it is empty.
    Unique(&'static str),
    /// The rules of a map of its own, with paths from there.
    All(&'static [Check]),
    /// What only code can say of a map.
    Code(fn(&Json, &Path, &mut Vec<FieldError>)),
    /// Stays what it was created as; a change is invalid in these words.
    Fixed(&'static str),
    /// Stays what it was created as; a change is forbidden in these words.
    Kept(&'static str),
    /// What only code can say of an update: the new object, the old one.
    Change(fn(&Object, &Object, &mut Vec<FieldError>)),
}

/// The mistakes of an object. An update is refused only for those that it brings: what was stored before a rule was
/// made stays updatable, and can lose its last finalizer.
pub(super) fn validate(rules: &[Check], new: &Object, old: Option<&Object>) -> Vec<FieldError> {
    let find = |object: &Object| {
        let mut errors = Vec::new();
        api::schema::pattern::together(|| check(&object.0, &Path::root(), rules, &mut errors));
        errors
    };
    let mut errors = find(new);
    let Some(old) = old else { return errors };
    if !errors.is_empty() {
        forgive(&mut errors, &find(old));
    }
    for (path, rule) in rules {
        let value = |object: &Object| object.get(path).filter(|v| !is_empty(v)).cloned().unwrap_or_default();
        let changed = || value(new) != value(old);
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

/// The mistakes that a table finds in a map.
pub(super) fn check(map: &Json, at: &Path, rules: &[Check], errors: &mut Vec<FieldError>) {
    for (path, rule) in rules {
        match (*path, rule) {
            ("", Rule::Code(find)) => find(map, at, errors),
            (path, rule) => walk(map, path, &Trail::Root(at), rule, errors),
        }
    }
}

/// Drops the mistakes that were there `before`, wherever in a list they stand.
pub(super) fn forgive(errors: &mut Vec<FieldError>, before: &[FieldError]) {
    let anywhere = |error: &FieldError| {
        let mut error = error.clone();
        error.field.retain(|c| !c.is_ascii_digit());
        error
    };
    let known: HashSet<FieldError> = before.iter().map(anywhere).collect();
    errors.retain(|error| !known.contains(&anywhere(error)));
}

/// The way from the root to a value; a path is only made of it for a mistake.
enum Trail<'a> {
    Root(&'a Path),
    Field(&'a Trail<'a>, &'a str),
    Item(&'a Trail<'a>, usize),
}

impl Trail<'_> {
    fn path(&self) -> Path {
        match self {
            Trail::Root(path) => (*path).clone(),
            Trail::Field(parent, field) => parent.path().child(field),
            Trail::Item(parent, index) => parent.path().index(*index),
        }
    }
}

fn walk(map: &Json, path: &str, trail: &Trail<'_>, rule: &Rule, errors: &mut Vec<FieldError>) {
    let (step, rest) = first_field(path).unwrap_or((path, ""));
    let field = step.strip_suffix("[]").unwrap_or(step);
    let (value, at) = (map.get(field).filter(|value| !value.is_null()), Trail::Field(trail, field));
    let mut visit = |value: Option<&Value>, at: &Trail<'_>| match (rest, value) {
        ("", value) => rule.check(value, at, errors),
        (rest, Some(Value::Object(map))) => walk(map, rest, at, rule, errors),
        _ => {}
    };
    match (field.len() == step.len(), value) {
        (true, value) => visit(value, &at),
        (false, Some(Value::Array(items))) => {
            items.iter().enumerate().for_each(|(i, item)| visit(Some(item), &Trail::Item(&at, i)));
        }
        _ => {}
    }
}

impl Rule {
    fn check(&self, value: Option<&Value>, at: &Trail<'_>, errors: &mut Vec<FieldError>) {
        match (self, value) {
            (Rule::Required(detail), value) if value.is_none_or(is_empty) => {
                errors.push(FieldError::required(&at.path(), *detail));
            }
            (Rule::Given(detail), None) => errors.push(FieldError::required(&at.path(), *detail)),
            (Rule::OneOf(allowed), Some(value))
                if !value.as_str().is_some_and(|text| text.is_empty() || allowed.contains(&text)) =>
            {
                errors.push(FieldError::not_supported(&at.path(), value.clone(), allowed));
            }
            (Rule::Like(mistakes), Some(Value::String(text))) if !text.is_empty() => {
                let texts = mistakes(text).into_iter();
                errors.extend(texts.map(|why| FieldError::invalid(&at.path(), text.as_str(), why)));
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
            (Rule::Unique(field), Some(Value::Array(items))) => unique(items, field, &at.path(), errors),
            (rule, Some(value)) => {
                if let Some(why) = rule.amount(value) {
                    errors.push(FieldError::invalid(&at.path(), value.clone(), why));
                }
            }
            _ => {}
        }
    }

    /// What is wrong with a number or an amount.
    fn amount(&self, value: &Value) -> Option<String> {
        let outside = |low: i64, high: i64| value.as_i64().is_some_and(|n| !(low..=high).contains(&n));
        let negative = || quantity(value).is_some_and(|amount| amount.sign() < 0);
        let range = |low: i64, high: i64| format!("must be between {low} and {high}, inclusive");
        match self {
            Rule::Between(low, high) if outside(*low, *high) => Some(range(*low, *high)),
            Rule::Within(low, high, why) if outside(*low, *high) => Some((*why).to_owned()),
            Rule::Port if outside(0, 65535) => Some(range(1, 65535)),
            Rule::NotNegative if negative() => Some("must be greater than or equal to 0".to_owned()),
            Rule::Positive if outside(1, i64::MAX) => Some("must be greater than zero".to_owned()),
            _ => None,
        }
    }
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

/// The mistakes in a label selector.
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

/// Whether a value is what Go's types make of an absent one.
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

/// Whether a field is there, whatever it holds.
pub(super) fn has(map: &Json, field: &str) -> bool {
    map.get(field).is_some_and(|value| !value.is_null())
}

/// A field's text, "" when absent.
pub(super) fn text<'a>(map: &'a Json, field: &str) -> &'a str {
    map.get(field).and_then(Value::as_str).unwrap_or_default()
}

/// The texts in a list.
pub(super) fn texts<'a>(map: &'a Json, field: &str) -> Vec<&'a str> {
    map.get(field).and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str).collect()
}

/// An amount of a resource.
pub(super) fn quantity(value: &Value) -> Option<Quantity> {
    Quantity::read(value)
}
