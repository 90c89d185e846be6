//! The nodes of a compiled schema.

use meta::field::ErrorType;
use serde_json::Value;

use crate::{cel::Program, pattern::Pattern};

/// The keyword of CEL rules.
pub(super) const VALIDATIONS: &str = "x-kubernetes-validations";

/// A schema, or a part of one.
#[derive(Debug, Default)]
pub(crate) struct Node {
    /// The `type` keyword; empty if any type is allowed.
    pub(crate) kind: &'static str,
    pub(super) nullable: bool,
    pub(crate) int_or_string: bool,
    pub(crate) preserve: bool,
    pub(crate) embedded: bool,
    /// Whether objects are atomic: replaced as a whole.
    pub(crate) atomic: bool,
    pub(crate) list: List,
    /// Sorted by name.
    pub(super) properties: Box<[(Box<str>, Node)]>,
    pub(crate) additional: Option<Box<Additional>>,
    pub(crate) items: Option<Box<Node>>,
    pub(super) required: Box<[Box<str>]>,
    pub(crate) map_keys: Box<[Box<str>]>,
    pub(crate) default: Option<Box<Value>>,
    pub(super) rules: Option<Box<Rules>>,
    /// Whether this node or a descendant has CEL rules.
    pub(super) has_cel_rules: bool,
}

/// How a list is merged.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) enum List {
    #[default]
    Atomic,
    Set,
    Map,
}

#[derive(Debug)]
pub(crate) enum Additional {
    Anything,
    Values(Node),
}

/// The value constraints of a node. Most nodes have none.
#[derive(Debug, Default)]
pub(super) struct Rules {
    pub(super) options: Box<[Value]>,
    pub(super) pattern: Option<Pattern>,
    pub(super) format: Box<str>,
    pub(super) minimum: Option<f64>,
    pub(super) maximum: Option<f64>,
    pub(super) exclusive_minimum: bool,
    pub(super) exclusive_maximum: bool,
    pub(super) multiple_of: Option<f64>,
    /// The limits on the number of characters, items and properties.
    pub(super) length: Range,
    pub(super) count: Range,
    pub(super) size: Range,
    pub(super) all_of: Box<[Node]>,
    pub(super) any_of: Box<[Node]>,
    pub(super) one_of: Box<[Node]>,
    pub(super) not: Option<Box<Node>>,
    pub(super) validations: Box<[Validation]>,
}

/// A rule in CEL, one of `x-kubernetes-validations`.
#[derive(Debug)]
pub(super) struct Validation {
    pub(super) text: Box<str>,
    pub(super) program: Program,
    /// Whether the rule uses `oldSelf`. With `optional`, it also runs when there is no old value.
    pub(super) transition: bool,
    pub(super) optional: bool,
    pub(super) message: Box<str>,
    pub(super) expression: Option<Program>,
    pub(super) reason: ErrorType,
    /// The `fieldPath` at which a failure is reported, relative to the value.
    pub(super) field: Box<str>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Range {
    pub(super) min: Option<usize>,
    pub(super) max: Option<usize>,
}

impl Node {
    pub(crate) fn property(&self, name: &str) -> Option<&Node> {
        let found = self.properties.binary_search_by(|(known, _)| (**known).cmp(name)).ok()?;
        Some(&self.properties[found].1)
    }

    /// The schema of a field, from `properties` or else `additionalProperties`.
    pub(super) fn field(&self, name: &str) -> Option<&Node> {
        match (self.property(name), self.additional.as_deref()) {
            (Some(node), _) | (None, Some(Additional::Values(node))) => Some(node),
            _ => None,
        }
    }
}
