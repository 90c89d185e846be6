//! A common view of built-in and custom schemas for merging: atomic or granular, declared fields, and list
//! keys.

use serde_json::Value;

use super::{
    Schema, Source,
    custom::{Additional, FIELDS, List, Node},
    types::{Field, Shape, Type, Zero, table},
};

/// The type of a value.
#[derive(Clone, Copy, Debug)]
pub struct View<'s> {
    of: Of<'s>,
    /// Whether values are atomic: replaced as a whole.
    atomic: bool,
}

#[derive(Clone, Copy, Debug)]
enum Of<'s> {
    /// No declared type: maps merge, everything else is atomic.
    Anything,
    Scalar(Scalar),
    Struct(&'static Type),
    Map(&'static Shape),
    List(&'static Shape, Keys<'s>),
    /// A node of a custom schema, and whether it has `apiVersion`, `kind` and `metadata`.
    Custom(&'s Node, bool),
}

/// Type of a scalar.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scalar {
    /// A quantity or IntOrString.
    Any,
    /// A number.
    Number,
    /// A string.
    String,
    /// A boolean.
    Boolean,
}

/// Identity of list items.
#[derive(Clone, Copy, Debug)]
pub enum Keys<'s> {
    /// The whole value: the list is a set.
    Values,
    /// The key fields of a built-in type, separated by commas.
    Builtin(&'static str),
    /// The key fields of a custom schema.
    Custom(&'s [Box<str>]),
}

/// Kind of a value by its type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueKind {
    /// A scalar.
    Scalar(Scalar),
    /// A list.
    List,
    /// An object.
    Map,
    /// No declared type.
    Anything,
}

/// How a value merges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MergeStrategy {
    /// Atomic: replaced as a whole.
    None,
    /// Field by field.
    Fields,
    /// Item by item.
    Items,
}

impl<'s> View<'s> {
    /// The type of an object with this schema.
    pub fn new(schema: Option<&'s Schema>) -> Self {
        match schema.map(|schema| &schema.0) {
            None => Self::anything(),
            Some(Source::Builtin(t)) => Self { of: Of::Struct(t), atomic: false },
            Some(Source::Custom(root)) => Self { of: Of::Custom(&root.node, true), atomic: false },
        }
    }

    /// No declared type.
    fn anything() -> Self {
        Self { of: Of::Anything, atomic: false }
    }

    fn custom(node: &'s Node) -> Self {
        let atomic = match kind(node) {
            ValueKind::Anything => return Self::anything(),
            ValueKind::List => node.list == List::Atomic,
            ValueKind::Map => node.atomic,
            ValueKind::Scalar(_) => true,
        };
        Self { of: Of::Custom(node, node.embedded), atomic }
    }

    /// A field of a custom type.
    fn property(node: &'s Node, resource: bool, name: &str) -> Option<(Self, bool)> {
        if resource && FIELDS.contains(&name) {
            let text = Self { of: Of::Scalar(Scalar::String), atomic: true };
            return Some((if name == "metadata" { Self::metadata() } else { text }, true));
        }
        match (node.property(name), node.additional.as_deref()) {
            (Some(node), _) => Some((Self::custom(node), true)),
            (None, Some(Additional::Values(node))) => Some((Self::custom(node), false)),
            (None, Some(Additional::Anything)) => Some((Self::anything(), false)),
            (None, None) => node.preserve.then_some((Self::anything(), false)),
        }
    }

    fn shape(shape: &'static Shape, field: Option<&'static Field>) -> Self {
        let merged = field.map_or("", |field| field.list_type);
        let (of, atomic) = match shape.resolve() {
            Shape::Any | Shape::Object => (Of::Anything, true),
            Shape::String("quantity" | "int-or-string") => (Of::Scalar(Scalar::Any), true),
            Shape::String(_) => (Of::Scalar(Scalar::String), true),
            Shape::Integer(_) | Shape::Number => (Of::Scalar(Scalar::Number), true),
            Shape::Boolean => (Of::Scalar(Scalar::Boolean), true),
            Shape::Map(inner) => (Of::Map(inner), merged == "atomic"),
            Shape::List(item) => {
                let keys = field.map_or("", |field| field.map_keys);
                let keys = if merged == "map" { Keys::Builtin(keys) } else { Keys::Values };
                (Of::List(item, keys), !matches!(merged, "set" | "map"))
            }
            shape @ Shape::Ref(_) => match shape.target() {
                Some(t) => (Of::Struct(t), t.atomic && merged != "granular"),
                None => (Of::Anything, false),
            },
        };
        Self { of, atomic }
    }

    /// The metadata of any object.
    fn metadata() -> Self {
        match table().named("apimachinery.pkg.apis.meta.v1.ObjectMeta") {
            Some(t) => Self { of: Of::Struct(t), atomic: false },
            None => Self::anything(),
        }
    }

    /// The type of a field, and whether the schema declares its name; `None` if there can be no such field.
    pub fn field(&self, name: &str) -> Option<(View<'s>, bool)> {
        match self.of {
            Of::Anything => Some((*self, false)),
            Of::Struct(t) => t.field(name).map(|field| (Self::shape(&field.shape, Some(field)), true)),
            Of::Map(inner) => Some((Self::shape(inner, None), false)),
            Of::Custom(node, resource) => Self::property(node, resource, name),
            Of::Scalar(_) | Of::List(..) => None,
        }
    }

    /// The type of a list's items.
    pub fn item(&self) -> View<'s> {
        match self.of {
            Of::List(item, _) => Self::shape(item, None),
            Of::Custom(node, _) => node.items.as_deref().map_or_else(Self::anything, Self::custom),
            _ => Self::anything(),
        }
    }

    /// Identity of a list's items.
    pub fn keys(&self) -> Keys<'s> {
        match self.of {
            Of::List(_, keys) => keys,
            Of::Custom(node, _) if node.list == List::Map => Keys::Custom(&node.map_keys),
            _ => Keys::Values,
        }
    }

    /// Default of a field.
    pub fn default_of(&self, field: &str) -> Option<Value> {
        match self.of {
            Of::Struct(t) => {
                let field = t.field(field)?;
                serde_json::from_str(field.default).ok().or_else(|| match field.shape {
                    _ if field.zero != Zero::Written => None,
                    Shape::String(_) => Some("".into()),
                    Shape::Integer(_) => Some(0.into()),
                    _ => None,
                })
            }
            Of::Custom(node, _) => node.property(field)?.default.as_deref().cloned(),
            _ => None,
        }
    }

    /// Kind of the values.
    pub fn kind(&self) -> ValueKind {
        match self.of {
            Of::Anything => ValueKind::Anything,
            Of::Scalar(scalar) => ValueKind::Scalar(scalar),
            Of::Struct(_) | Of::Map(_) => ValueKind::Map,
            Of::List(..) => ValueKind::List,
            Of::Custom(node, _) => kind(node),
        }
    }

    /// Whether values are atomic: replaced as a whole.
    pub fn is_atomic(&self) -> bool {
        self.atomic
    }

    /// How a value merges.
    pub fn merge_strategy(&self, value: &Value) -> MergeStrategy {
        match (self.kind(), value) {
            _ if self.atomic => MergeStrategy::None,
            (ValueKind::Map | ValueKind::Anything, Value::Object(_)) => MergeStrategy::Fields,
            (ValueKind::List, Value::Array(_)) => MergeStrategy::Items,
            _ => MergeStrategy::None,
        }
    }
}

/// Kind of the values of a custom schema.
fn kind(node: &Node) -> ValueKind {
    match node.kind {
        _ if node.int_or_string => ValueKind::Scalar(Scalar::Any),
        "array" => ValueKind::List,
        "object" => ValueKind::Map,
        "boolean" => ValueKind::Scalar(Scalar::Boolean),
        "integer" | "number" => ValueKind::Scalar(Scalar::Number),
        "string" => ValueKind::Scalar(Scalar::String),
        _ => ValueKind::Anything,
    }
}
