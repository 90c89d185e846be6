//! The compiled structural OpenAPI v3 schema of a custom kind, for pruning, defaulting and validation.
//!
//! Error messages are those of apiextensions-apiserver. Unused keywords take no memory, because each CRD may
//! have thousands of schema nodes.

use meta::{
    Status,
    field::{ErrorType, FieldError, Path},
};
use serde_json::Value;

use super::structural;
use crate::{lazy_path::LazyPath, pattern::Pattern};

mod check;
mod costs;
mod defaults;
mod embedded;
mod fill;
mod node;
mod prune;
mod typed;
mod validations;

use defaults::Level;
pub(super) use embedded::FIELDS;
pub(super) use node::{Additional, List, Node};
use node::{Range, Rules, VALIDATIONS};
pub(super) use prune::whole_numbers;

/// The schema of a kind.
#[derive(Debug)]
pub(super) struct Root {
    /// The schema's JSON from the CRD.
    source: Box<str>,
    /// Whether the schema may contain embedded resources.
    embeds: bool,
    /// The errors that were ignored in a stored schema.
    pub(super) ignored: Box<[FieldError]>,
    pub(super) node: Node,
}

/// The keywords stored in [`Rules`].
const RULES: [&str; 20] = [
    "enum",
    "pattern",
    "format",
    "minimum",
    "maximum",
    "exclusiveMinimum",
    "exclusiveMaximum",
    "multipleOf",
    "minLength",
    "maxLength",
    "minItems",
    "maxItems",
    "minProperties",
    "maxProperties",
    "allOf",
    "anyOf",
    "oneOf",
    "not",
    VALIDATIONS,
    "uniqueItems",
];

/// The state and errors of a schema compilation.
#[derive(Default)]
struct Compiler {
    errors: Vec<FieldError>,
    /// Errors in single keywords.
    keywords: Vec<FieldError>,
    /// Errors of validation rules, and their estimated costs.
    rules: Vec<validations::RuleError>,
    costs: costs::Costs,
    /// Whether compilation has descended below the root.
    inside: bool,
    /// The outermost enclosing list whose items cannot be correlated with old values.
    uncorrelatable: Option<Path>,
    /// The size limits of the enclosing lists and maps.
    limits: Vec<Option<usize>>,
}

/// If an object has an error of one of these types, its CEL rules are skipped, because they would see
/// unexpected values.
const BLOCKING: [ErrorType; 5] = [
    ErrorType::NotSupported,
    ErrorType::Required,
    ErrorType::TooLong,
    ErrorType::TooMany,
    ErrorType::TypeInvalid,
];

impl Root {
    /// Compiles a stored schema. Invalid parts, which an older and less strict server may have accepted, are
    /// ignored.
    pub(super) fn new(schema: &Value) -> Self {
        let mut compiler = Compiler::default();
        let node = compiler.node(schema, &Path::root());
        let rules = compiler.rules.into_iter().map(|rule| rule.error).collect();
        Self {
            ignored: [compiler.keywords, compiler.errors, rules].concat().into(),
            ..Self::of(schema, node)
        }
    }

    fn of(schema: &Value, node: Node) -> Self {
        let source = schema.to_string();
        let embeds = source.contains("x-kubernetes-embedded-resource");
        Self { embeds, source: source.into(), ignored: Box::default(), node }
    }

    /// Validates and compiles a schema.
    ///
    /// # Errors
    /// When it is not structural, or has invalid patterns or defaults.
    pub(super) fn validated(schema: &Value, path: &Path) -> Result<Self, Vec<FieldError>> {
        let found = structural::check(schema, path);
        let mut compiler =
            Compiler { errors: found.structure, keywords: found.keywords, ..Compiler::default() };
        let node = compiler.node(schema, path);
        let Compiler { mut errors, keywords, rules, costs, .. } = compiler;
        // Each stage needs the one before: keywords, structure, defaults, CEL.
        if found.unsupported {
            return Err(keywords);
        }
        if errors.is_empty() {
            node.check_defaults(Level::Root, path, &rules, &mut errors);
        }
        if errors.is_empty() {
            let is_compiled = |error: &FieldError| {
                let node = error.field.rsplit_once(VALIDATIONS).map_or("", |(node, _)| node);
                !keywords.iter().any(|keyword| keyword.field.starts_with(node))
            };
            errors.extend(rules.into_iter().map(|rule| rule.error).filter(is_compiled));
            errors.extend(costs.errors(path));
        }
        let errors = [keywords, errors].concat();
        if errors.is_empty() { Ok(Self::of(schema, node)) } else { Err(errors) }
    }

    /// Whether it has rules in CEL.
    pub(super) fn has_rules(&self) -> bool {
        self.node.has_cel_rules
    }

    /// The schema that this was compiled from.
    pub(super) fn source(&self) -> &str {
        &self.source
    }

    /// As [`crate::Schema::decode`].
    pub(super) fn decode(&self, object: &Value) -> Result<(), Status> {
        let root = Path::root();
        let within = || self.node.decode_error(object, &LazyPath::Root(&root)).map(|error| error.to_string());
        let own = object.get("metadata").and_then(embedded::metadata_error);
        let Some(why) = own.or_else(|| self.embeds.then(within).flatten()) else { return Ok(()) };
        let text = |field: &str| object[field].as_str().unwrap_or_default();
        let (kind, version) = (text("kind"), text("apiVersion").rsplit('/').next().unwrap_or_default());
        Err(Status::undecodable(kind, version, kind, &why))
    }

    /// Removes unknown fields. `apiVersion`, `kind` and `metadata` are always known.
    pub(super) fn prune(&self, object: &mut Value, removed: &mut Vec<String>) {
        prune::whole_numbers(object);
        self.node.prune_fields(object, &LazyPath::Root(&Path::root()), true, removed);
    }

    /// Applies defaults and removes nulls from non-nullable fields. Returns whether anything changed.
    pub(super) fn default(&self, object: &mut Value) -> bool {
        self.node.fill(object)
    }

    /// See [`crate::Schema::refresh`]. Metadata is skipped, because the API server wrote it.
    pub(super) fn refresh(&self, object: &mut Value) -> bool {
        let metadata = object.as_object_mut().and_then(|map| map.remove("metadata"));
        let mut removed = Vec::new();
        self.node.prune_fields(object, &LazyPath::Root(&Path::root()), true, &mut removed);
        let changed = self.node.fill(object) | !removed.is_empty();
        if let (Some(metadata), Some(map)) = (metadata, object.as_object_mut()) {
            map.insert("metadata".to_owned(), metadata);
        }
        changed
    }

    /// Validates an object. Errors in unchanged values are ignored (ratcheting). Otherwise a stricter schema
    /// could block even the removal of a finalizer.
    pub(super) fn validate(&self, new: &Value, old: Option<&Value>, path: &Path) -> Vec<FieldError> {
        let mut errors = Vec::new();
        check::value(&self.node, new, old, &LazyPath::Root(path), &mut errors);
        let same = old.is_some_and(|old| same_body(new, old));
        if same {
            errors.clear();
        }
        if !self.node.has_cel_rules {
            return errors;
        }
        match skipped_rules(&errors) {
            Some(note) => errors.push(note),
            None => self.node.evaluate_rules(new, old, same, &LazyPath::Root(path), &mut errors),
        }
        errors
    }
}

/// The note that CEL rules are skipped, if one of `errors` is a reason to skip them.
pub fn skipped_rules(errors: &[FieldError]) -> Option<FieldError> {
    let why = "some validation rules were not checked because the object was invalid; correct the existing errors to \
               complete validation";
    let is_blocked = errors.iter().any(|error| BLOCKING.contains(&error.kind));
    is_blocked.then(|| FieldError::invalid(&Path::root(), Value::Null, why))
}

/// Whether two objects differ in nothing but metadata.
fn same_body(new: &Value, old: &Value) -> bool {
    fn body(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
        object.as_object().into_iter().flatten().filter(|(name, _)| *name != "metadata")
    }
    body(new).eq(body(old))
}

impl Compiler {
    fn node(&mut self, schema: &Value, path: &Path) -> Node {
        let root = !std::mem::replace(&mut self.inside, true);
        let flag = |keyword: &str| schema[keyword] == Value::Bool(true);
        let mut node = Node {
            kind: kind(schema),
            nullable: flag("nullable"),
            int_or_string: flag("x-kubernetes-int-or-string"),
            preserve: flag("x-kubernetes-preserve-unknown-fields"),
            embedded: flag("x-kubernetes-embedded-resource"),
            atomic: schema["x-kubernetes-map-type"] == "atomic",
            list: match schema["x-kubernetes-list-type"].as_str() {
                Some("set") => List::Set,
                Some("map") => List::Map,
                _ => List::Atomic,
            },
            required: strings(&schema["required"]),
            map_keys: strings(&schema["x-kubernetes-list-map-keys"]),
            default: schema.get("default").filter(|value| !value.is_null()).cloned().map(Box::new),
            ..Node::default()
        };
        let properties = schema["properties"].as_object().into_iter().flatten();
        node.properties = properties
            .map(|(name, part)| (name.as_str().into(), self.node(part, &path.child("properties").key(name))))
            .collect();
        node.additional = match &schema["additionalProperties"] {
            Value::Bool(true) => Some(Box::new(Additional::Anything)),
            values @ Value::Object(_) => {
                self.limits.push(size(&schema["maxProperties"]));
                let values = self.node(values, &path.child("additionalProperties"));
                self.limits.pop();
                Some(Box::new(Additional::Values(values)))
            }
            _ => None,
        };
        let around = self.uncorrelatable.clone();
        if node.list != List::Map && node.kind == "array" {
            self.uncorrelatable.get_or_insert_with(|| path.clone());
        }
        self.limits.push(size(&schema["maxItems"]));
        node.items = self.one(schema, "items", path);
        self.limits.pop();
        self.uncorrelatable = around;
        if schema.as_object().is_some_and(|map| map.keys().any(|keyword| RULES.contains(&keyword.as_str()))) {
            node.rules = Some(Box::new(self.rules(schema, path)));
        }
        self.validations(&mut node, &schema[VALIDATIONS], root, &path.child(VALIDATIONS));
        node
    }

    fn rules(&mut self, schema: &Value, path: &Path) -> Rules {
        let flag = |keyword: &str| schema[keyword] == Value::Bool(true);
        let range = |min: &str, max: &str| Range { min: size(&schema[min]), max: size(&schema[max]) };
        Rules {
            options: schema["enum"].as_array().cloned().unwrap_or_default().into(),
            pattern: schema["pattern"].as_str().and_then(|text| self.pattern(text, &path.child("pattern"))),
            format: schema["format"].as_str().unwrap_or_default().into(),
            minimum: schema["minimum"].as_f64(),
            maximum: schema["maximum"].as_f64(),
            exclusive_minimum: flag("exclusiveMinimum"),
            exclusive_maximum: flag("exclusiveMaximum"),
            multiple_of: schema["multipleOf"].as_f64(),
            length: range("minLength", "maxLength"),
            count: range("minItems", "maxItems"),
            size: range("minProperties", "maxProperties"),
            all_of: self.many(schema, "allOf", path),
            any_of: self.many(schema, "anyOf", path),
            one_of: self.many(schema, "oneOf", path),
            not: self.one(schema, "not", path),
            validations: Box::default(),
        }
    }

    /// Compiles a node's CEL rules. Its children must be compiled first.
    fn validations(&mut self, node: &mut Node, rules: &Value, root: bool, path: &Path) {
        let count =
            self.limits.iter().try_fold(1, |count: u64, limit| Some(count.saturating_mul((*limit)? as u64)));
        let around = validations::NodeContext { path, uncorrelatable: self.uncorrelatable.as_ref(), count };
        node.check_rule_fields(rules, path, &mut self.keywords);
        let found = node.compile(rules, root, around, &mut self.rules, &mut self.costs);
        let additional = node.additional.as_deref();
        node.has_cel_rules = !found.is_empty()
            || node.properties.iter().any(|(_, property)| property.has_cel_rules)
            || node.items.as_ref().is_some_and(|items| items.has_cel_rules)
            || additional
                .is_some_and(|other| matches!(other, Additional::Values(values) if values.has_cel_rules));
        if let Some(rules) = &mut node.rules {
            rules.validations = found;
        }
    }

    fn one(&mut self, schema: &Value, keyword: &str, path: &Path) -> Option<Box<Node>> {
        let part = schema.get(keyword).filter(|part| part.is_object())?;
        Some(Box::new(self.node(part, &path.child(keyword))))
    }

    fn many(&mut self, schema: &Value, keyword: &str, path: &Path) -> Box<[Node]> {
        let parts = schema[keyword].as_array().into_iter().flatten().enumerate();
        parts.map(|(i, part)| self.node(part, &path.child(keyword).index(i))).collect()
    }

    fn pattern(&mut self, text: &str, path: &Path) -> Option<Pattern> {
        match Pattern::new(text) {
            Ok(pattern) => Some(pattern),
            Err(why) => {
                let why = format!("must be a valid regular expression, but isn't: {why}");
                self.errors.push(FieldError::invalid(path, text, why));
                None
            }
        }
    }
}

fn kind(schema: &Value) -> &'static str {
    let name = schema["type"].as_str().unwrap_or_default();
    structural::TYPES.iter().find(|known| **known == name).copied().unwrap_or_default()
}

fn size(value: &Value) -> Option<usize> {
    value.as_u64().and_then(|n| usize::try_from(n).ok())
}

fn strings(value: &Value) -> Box<[Box<str>]> {
    value.as_array().into_iter().flatten().filter_map(Value::as_str).map(Box::from).collect()
}

#[cfg(test)]
mod tests;
