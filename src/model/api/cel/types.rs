//! CEL types for the type checker, such as `map(string, int)`, and their assignability.

use std::{collections::BTreeMap, fmt, sync::Arc};

/// A CEL type. The size limits for cost estimates are in `Field`.
#[derive(Clone, Debug, PartialEq)]
pub enum Type {
    /// Known only when the expression is evaluated.
    Dyn,
    /// The type of an expression with an error, which suppresses follow-up errors.
    Error,
    /// The type of `null`.
    Null,
    /// `true` and `false`.
    Bool,
    /// Signed 64-bit integers.
    Int,
    /// Unsigned 64-bit integers.
    Uint,
    /// 64-bit floating-point numbers.
    Double,
    /// Unicode strings.
    String,
    /// Bytes.
    Bytes,
    /// Points in time.
    Timestamp,
    /// Durations.
    Duration,
    /// The type of types.
    Type,
    /// A type of a library, such as `kubernetes.Quantity`.
    Opaque(Arc<str>),
    /// An optional value.
    Optional(Box<Type>),
    /// Lists by the type of their items.
    List(Box<Type>),
    /// Maps by the types of their keys and values.
    Map(Box<Type>, Box<Type>),
    /// Objects of a schema.
    Object(Arc<Object>),
    /// A type parameter.
    Any(usize),
}

/// An object with known fields.
#[derive(Debug)]
pub struct Object {
    /// Its name in messages.
    pub name: String,
    /// The fields, by escaped name.
    pub fields: BTreeMap<String, Field>,
}

/// The type and size limits of a schema node.
#[derive(Clone, Debug)]
pub struct Field {
    /// Its type.
    pub kind: Type,
    /// The maximum size in characters, bytes, items or entries; 0 for types without a size.
    pub most: u64,
    /// The minimum size of its JSON, in bytes.
    pub shortest: u64,
    /// The items of a list, or the values of a map.
    pub values: Option<Arc<Field>>,
    /// The keys of a map.
    pub keys: Option<Arc<Field>>,
}

impl Field {
    /// A field without size limits, for expressions whose cost is not estimated.
    pub fn new(kind: Type) -> Self {
        Self::sized(kind, 0, 0)
    }

    /// A value with these sizes.
    pub fn sized(kind: Type, most: u64, shortest: u64) -> Self {
        Self { kind, most, shortest, values: None, keys: None }
    }

    /// A field of an object.
    pub(super) fn field(&self, name: &str) -> Option<&Self> {
        match &self.kind {
            Type::Object(object) => object.fields.get(name),
            _ => None,
        }
    }
}

impl PartialEq for Object {
    /// Object types from different schema paths are distinct, as in Kubernetes.
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl Type {
    /// A map from strings to `value`.
    #[must_use]
    pub fn map_of(value: Self) -> Self {
        Self::Map(Box::new(Self::String), Box::new(value))
    }

    /// Parses a type in the syntax of [`functions.txt`](super::overloads), and returns it with the remaining
    /// text. Capital letters are type parameters.
    pub(super) fn parse(text: &str) -> Option<(Self, &str)> {
        let end = text.find(|c: char| !c.is_alphanumeric() && c != '.' && c != '_').unwrap_or(text.len());
        let (name, mut rest) = text.split_at(end);
        let mut inner = Vec::new();
        if let Some(mut inside) = rest.strip_prefix('(') {
            loop {
                let (kind, behind) = Self::parse(inside.trim_start())?;
                inner.push(kind);
                if let Some(behind) = behind.strip_prefix(')') {
                    rest = behind;
                    break;
                }
                inside = behind.strip_prefix(',')?;
            }
        }
        let mut inner = inner.into_iter().map(Box::new);
        let kind = match name {
            "" => return None,
            "dyn" => Self::Dyn,
            "null" => Self::Null,
            "bool" => Self::Bool,
            "int" => Self::Int,
            "uint" => Self::Uint,
            "double" => Self::Double,
            "string" => Self::String,
            "bytes" => Self::Bytes,
            "timestamp" => Self::Timestamp,
            "duration" => Self::Duration,
            "type" => Self::Type,
            "optional_type" => Self::Optional(inner.next()?),
            "list" => Self::List(inner.next()?),
            "map" => Self::Map(inner.next()?, inner.next()?),
            name => match name.as_bytes() {
                [letter @ b'A'..=b'Z'] => Self::Any(usize::from(letter - b'A')),
                _ => Self::Opaque(name.into()),
            },
        };
        Some((kind, rest))
    }

    pub(super) fn is_dyn(&self) -> bool {
        matches!(self, Self::Dyn | Self::Error)
    }

    /// Whether `null` is assignable to this type. As upstream, it is for object-like types, not for strings
    /// or numbers.
    fn is_nullable(&self) -> bool {
        matches!(
            self,
            Self::Null
                | Self::Opaque(_)
                | Self::Optional(_)
                | Self::Object(_)
                | Self::Timestamp
                | Self::Duration
        )
    }

    /// Whether this type is at least as general as the compatible type `other`.
    fn is_as_general_as(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Dyn | Self::Any(_), _) => true,
            (_, Self::Dyn | Self::Any(_)) => false,
            (Self::List(a), Self::List(b)) | (Self::Optional(a), Self::Optional(b)) => a.is_as_general_as(b),
            (Self::Map(k, v), Self::Map(l, w)) => k.is_as_general_as(l) && v.is_as_general_as(w),
            _ => self == other,
        }
    }
}

impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match self {
            Self::Dyn => "dyn",
            Self::Error => "!error!",
            Self::Null => "null",
            Self::Bool => "bool",
            Self::Int => "int",
            Self::Uint => "uint",
            Self::Double => "double",
            Self::String => "string",
            Self::Bytes => "bytes",
            Self::Timestamp => "timestamp",
            Self::Duration => "duration",
            Self::Type => "type",
            Self::Opaque(name) => name,
            Self::Object(object) => &object.name,
            Self::Optional(of) => return write!(f, "optional_type({of})"),
            Self::List(of) => return write!(f, "list({of})"),
            Self::Map(key, value) => return write!(f, "map({key}, {value})"),
            Self::Any(number) => return write!(f, "_var{number}"),
        };
        f.write_str(name)
    }
}

/// Substitutions for type parameters.
#[derive(Debug, Default)]
pub(super) struct Substitutions {
    types: Vec<Option<Type>>,
    /// Former substitutions, to undo them.
    before: Vec<(usize, Option<Type>)>,
}

impl Substitutions {
    /// Allocates an unbound type parameter.
    pub(super) fn fresh(&mut self) -> Type {
        self.types.push(None);
        Type::Any(self.types.len() - 1)
    }

    /// Allocates `count` unbound type parameters, and returns the number of the first.
    pub(super) fn fresh_range(&mut self, count: usize) -> usize {
        self.types.resize(self.types.len() + count, None);
        self.types.len() - count
    }

    /// Unifies all pairs of types. On failure, the substitutions are rolled back.
    pub(super) fn unify_all(&mut self, pairs: &[(Type, Type)]) -> bool {
        self.before.clear();
        let fit = pairs.iter().all(|(a, b)| self.unify(a, b));
        if !fit {
            while let Some((number, before)) = self.before.pop() {
                self.types[number] = before;
            }
        }
        fit
    }

    fn bind(&mut self, number: usize, kind: Type) {
        let before = self.types[number].replace(kind);
        self.before.push((number, before));
    }

    fn unify(&mut self, a: &Type, b: &Type) -> bool {
        match (a, b) {
            (Type::Any(a), Type::Any(b)) if a == b => true,
            (other, Type::Any(number)) | (Type::Any(number), other) => match self.types[*number].clone() {
                Some(known) => {
                    let fits = self.unify(other, &known);
                    if fits && !known.is_as_general_as(other) && !self.contains(other, *number) {
                        self.bind(*number, other.clone());
                    }
                    fits
                }
                None if self.contains(other, *number) => false,
                None => {
                    self.bind(*number, other.clone());
                    true
                }
            },
            _ if a.is_dyn() || b.is_dyn() => true,
            (Type::Null, other) | (other, Type::Null) => other.is_nullable(),
            (Type::List(a), Type::List(b)) | (Type::Optional(a), Type::Optional(b)) => self.unify(a, b),
            (Type::Map(k, v), Type::Map(l, w)) => self.unify(k, l) && self.unify(v, w),
            _ => a == b,
        }
    }

    fn contains(&self, kind: &Type, number: usize) -> bool {
        match kind {
            Type::Any(other) if *other == number => true,
            Type::Any(other) => self.types[*other].as_ref().is_some_and(|kind| self.contains(kind, number)),
            Type::List(of) | Type::Optional(of) => self.contains(of, number),
            Type::Map(key, value) => self.contains(key, number) || self.contains(value, number),
            _ => false,
        }
    }

    /// Applies the current substitutions to a type.
    pub(super) fn resolve(&self, kind: &Type) -> Type {
        let inner = |of: &Type| Box::new(self.resolve(of));
        match kind {
            Type::Any(number) => match &self.types[*number] {
                Some(known) => self.resolve(known),
                None => kind.clone(),
            },
            Type::List(of) => Type::List(inner(of)),
            Type::Optional(of) => Type::Optional(inner(of)),
            Type::Map(key, value) => Type::Map(inner(key), inner(value)),
            _ => kind.clone(),
        }
    }
}
