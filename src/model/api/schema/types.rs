//! The table of built-in types: fields, protobuf tags, list keys, patch strategies, defaults and
//! descriptions.
//!
//! It is parsed once from embedded text, without copying strings. `examples/generate` generates the text, and
//! `tests/integration/table.rs` compares it with a real API server's OpenAPI document.

use std::{collections::HashMap, sync::OnceLock};

/// Kubernetes' generated types, followed by metrics-server's, which are not generated.
const TEXT: &str = concat!(include_str!("k8s.tsv"), include_str!("metrics.tsv"));

/// A type: a definition of Kubernetes' OpenAPI, without `io.k8s.` before its name.
#[derive(Debug)]
pub struct Type {
    /// `api.core.v1.Pod`.
    pub name: &'static str,
    /// The name after the last dot: `Pod`.
    pub short: &'static str,
    /// Group, version and kind, for a type that is a kind.
    pub kinds: Vec<(&'static str, &'static str, &'static str)>,
    /// Whether values are replaced as a whole (`x-kubernetes-map-type: atomic`).
    pub atomic: bool,
    /// The shape of a type without fields.
    pub underlying: Option<Shape>,
    /// Escaped, see [`text`].
    pub description: &'static str,
    /// Sorted by name.
    pub fields: Vec<Field>,
    /// Indices of the fields that every object has.
    always: Vec<usize>,
    by_name: foldhash::HashMap<&'static str, usize>,
}

impl Type {
    /// The field of this JSON name.
    pub fn field(&self, name: &str) -> Option<&Field> {
        self.fields.get(*self.by_name.get(name)?)
    }

    /// The fields that every object has: structs without pointers, and values that are written even when
    /// zero.
    pub fn always(&self) -> impl Iterator<Item = &Field> {
        self.always.iter().map(|i| &self.fields[*i])
    }
}

/// A field of a type.
#[derive(Debug)]
pub struct Field {
    /// The JSON name.
    pub name: &'static str,
    /// The type of its values.
    pub shape: Shape,
    /// The protobuf tag; `1.3` for tag 3 in a message under tag 1.
    pub tag: &'static str,
    /// Whether the field is required.
    pub required: bool,
    /// `atomic`, `set`, `map`, `granular` or empty.
    pub list_type: &'static str,
    /// The keys of a list that is a map, separated by commas.
    pub map_keys: &'static str,
    /// `merge`, `replace`, `retainKeys`, separated by commas.
    pub patch_strategy: &'static str,
    /// The key by which strategic merge finds an item.
    pub patch_key: &'static str,
    /// The default as JSON; empty if there is none.
    pub default: &'static str,
    /// How a zero or empty value is treated.
    pub zero: Zero,
    /// Whether every object has the field: a struct without a pointer, or a value that is written even when
    /// it is zero or unset.
    pub always: bool,
    /// Whether the field is written as null while it is unset.
    pub nullable: bool,
    /// Escaped, see [`text`].
    pub description: &'static str,
}

/// How Kubernetes treats a zero or empty value of a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Zero {
    /// Equivalent to unset, and omitted.
    Omitted,
    /// Equivalent to unset, but serialized.
    Written,
    /// Distinct from unset, because the field is a pointer.
    Kept,
}

/// The type of a value.
#[derive(Clone, Debug, PartialEq)]
pub enum Shape {
    /// Any JSON value.
    Any,
    /// A free-form object.
    Object,
    /// A string; with its OpenAPI format, or empty.
    String(&'static str),
    /// An integer: `int32` or `int64`.
    Integer(&'static str),
    /// A floating-point number.
    Number,
    /// A boolean.
    Boolean,
    /// A list.
    List(Box<Shape>),
    /// A map with values of one type.
    Map(Box<Shape>),
    /// A type of the table.
    Ref(usize),
}

impl Shape {
    /// The type that is referred to.
    pub fn target(&self) -> Option<&'static Type> {
        match self {
            Self::Ref(i) => table().types.get(*i),
            _ => None,
        }
    }

    /// Resolves a reference to a type without fields to that type's shape. Other shapes are returned
    /// unchanged.
    pub(super) fn resolve(&self) -> &Shape {
        match self.target().and_then(|t| t.underlying.as_ref()) {
            Some(underlying) => underlying,
            None => self,
        }
    }
}

/// All types.
#[derive(Debug)]
pub struct Table {
    types: Vec<Type>,
    by_name: HashMap<&'static str, usize>,
    by_kind: HashMap<(&'static str, &'static str, &'static str), usize>,
}

impl Table {
    /// The type of this name (`api.core.v1.PodSpec`).
    pub fn named(&'static self, name: &str) -> Option<&'static Type> {
        self.by_name.get(name).map(|i| &self.types[*i])
    }

    /// The type of a kind. DeleteOptions exists in every group and version.
    pub fn kind(&'static self, group: &str, version: &str, kind: &str) -> Option<&'static Type> {
        if kind == "DeleteOptions" {
            return self.named("apimachinery.pkg.apis.meta.v1.DeleteOptions");
        }
        self.by_kind.get(&(group, version, kind)).map(|i| &self.types[*i])
    }

    /// All types, sorted by name.
    pub fn iter(&'static self) -> impl Iterator<Item = &'static Type> {
        self.types.iter()
    }
}

/// The table.
pub fn table() -> &'static Table {
    static TABLE: OnceLock<Table> = OnceLock::new();
    TABLE.get_or_init(parse)
}

/// Unescapes a description.
pub fn text(escaped: &str) -> String {
    let mut out = String::with_capacity(escaped.len());
    let mut chars = escaped.chars();
    while let Some(c) = chars.next() {
        match c {
            '\\' => match chars.next() {
                Some('n') => out.push('\n'),
                Some('t') => out.push('\t'),
                Some(c) => out.push(c),
                None => {}
            },
            c => out.push(c),
        }
    }
    out
}

fn parse() -> Table {
    let lines = || TEXT.lines().map(|l| l.split('\t').collect::<Vec<_>>());
    let names = lines().filter(|c| c[0] == "T").enumerate();
    let by_name: HashMap<_, _> = names.map(|(i, columns)| (columns[1], i)).collect();
    let mut types: Vec<Type> = Vec::with_capacity(by_name.len());
    for columns in lines() {
        match columns.as_slice() {
            ["T", name, kinds, atomic, underlying, description] => types.push(Type {
                name,
                short: name.rsplit('.').next().unwrap_or(name),
                kinds: kinds.split(',').filter_map(kind).collect(),
                atomic: *atomic == "atomic",
                underlying: underlying_shape(name, underlying, &by_name),
                description,
                fields: Vec::new(),
                always: Vec::new(),
                by_name: HashMap::default(),
            }),
            ["F", rest @ ..] => {
                let last = types.last_mut().expect("a field follows its type");
                last.fields.push(field(rest, &by_name));
            }
            _ => {}
        }
    }
    types.iter_mut().for_each(|t| t.fields.sort_by_key(|f| f.name));
    let forms: Vec<Vec<Unset>> =
        types.iter().map(|t| t.fields.iter().map(|field| unset(t, field, &types)).collect()).collect();
    for (t, forms) in types.iter_mut().zip(forms) {
        for (field, form) in t.fields.iter_mut().zip(forms) {
            (field.always, field.nullable) = (form != Unset::Absent, form == Unset::Null);
        }
        t.by_name = t.fields.iter().map(|field| field.name).zip(0..).collect();
        t.always = t.fields.iter().enumerate().filter_map(|(i, field)| field.always.then_some(i)).collect();
    }
    let mut by_kind = HashMap::new();
    for (i, t) in types.iter().enumerate() {
        by_kind.extend(t.kinds.iter().map(|kind| (*kind, i)));
    }
    Table { types, by_name, by_kind }
}

/// The JSON of a field that is not set.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Unset {
    Absent,
    Null,
    Zero,
}

/// How Go serializes a field that is not set. `omitempty` has no effect on structs, which include times and
/// raw extensions.
fn unset(owner: &Type, field: &Field, types: &[Type]) -> Unset {
    let shape = match field.shape {
        Shape::Ref(i) => types[i].underlying.as_ref().unwrap_or(&field.shape),
        _ => &field.shape,
    };
    match shape {
        _ if field.nullable => Unset::Null,
        // Go writes null here too, which makes `kubectl wait` fail for a new definition.
        _ if (owner.short, field.name) == ("CustomResourceDefinitionStatus", "conditions") => Unset::Zero,
        // The creation time is the only field with `omitzero`.
        _ if field.zero == Zero::Kept || field.name == "creationTimestamp" => Unset::Absent,
        Shape::Ref(_) | Shape::String("quantity" | "int-or-string") => Unset::Zero,
        Shape::String("date-time" | "micro-time") | Shape::Object => Unset::Null,
        _ if field.zero == Zero::Omitted => Unset::Absent,
        Shape::Any | Shape::List(_) | Shape::Map(_) | Shape::String("byte") => Unset::Null,
        Shape::String(_) | Shape::Integer(_) | Shape::Number | Shape::Boolean => Unset::Zero,
    }
}

fn kind(text: &'static str) -> Option<(&'static str, &'static str, &'static str)> {
    let mut parts = text.split('/');
    Some((parts.next()?, parts.next()?, parts.next()?))
}

/// The shape of a type without fields. Types with custom JSON, such as Quantity, get their own formats here.
fn underlying_shape(name: &str, text: &'static str, names: &HashMap<&str, usize>) -> Option<Shape> {
    match name.rsplit('.').next() {
        Some("Quantity") => Some(Shape::String("quantity")),
        Some("MicroTime") => Some(Shape::String("micro-time")),
        Some("IntOrString") => Some(Shape::String("int-or-string")),
        Some("JSON") => Some(Shape::Any),
        _ if text.is_empty() => None,
        _ => Some(shape(text, names)),
    }
}

fn field(columns: &[&'static str], names: &HashMap<&str, usize>) -> Field {
    let &[
        name,
        kind,
        tag,
        required,
        list_type,
        map_keys,
        patch_strategy,
        patch_key,
        default,
        zero,
        description,
    ] = columns
    else {
        panic!("schema/k8s.tsv: a field with {} columns", columns.len());
    };
    Field {
        name,
        shape: shape(kind, names),
        tag,
        required: !required.is_empty(),
        list_type,
        map_keys,
        patch_strategy,
        patch_key,
        default,
        zero: match zero {
            "pointer" | "nullable" => Zero::Kept,
            "always" => Zero::Written,
            _ => Zero::Omitted,
        },
        always: false,
        nullable: zero == "nullable",
        description,
    }
}

fn shape(text: &'static str, names: &HashMap<&str, usize>) -> Shape {
    if let Some(name) = text.strip_prefix('#') {
        return Shape::Ref(names[name]);
    }
    if let Some(item) = text.strip_prefix('[') {
        return Shape::List(Box::new(shape(item, names)));
    }
    if let Some(value) = text.strip_prefix('{') {
        return Shape::Map(Box::new(shape(value, names)));
    }
    match text.split_once(':').unwrap_or((text, "")) {
        ("string", format) => Shape::String(format),
        ("integer", format) => Shape::Integer(format),
        ("number", _) => Shape::Number,
        ("boolean", _) => Shape::Boolean,
        ("object", _) => Shape::Object,
        _ => Shape::Any,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn types_and_fields_are_found_by_name() {
        let pod = table().kind("", "v1", "Pod").unwrap();
        assert_eq!(pod.short, "Pod");
        let spec = pod.field("spec").unwrap().shape.target().unwrap();
        let containers = spec.field("containers").unwrap();
        assert_eq!((containers.patch_key, containers.map_keys, containers.required), ("name", "name", true));
        let Shape::List(item) = &containers.shape else { panic!("a list") };
        let ports = item.target().unwrap().field("ports").unwrap();
        assert_eq!((ports.patch_key, ports.map_keys), ("containerPort", "containerPort,protocol"));
        assert_eq!(table().named("api.core.v1.SecretKeySelector").unwrap().field("name").unwrap().tag, "1.1");
        assert_eq!(text("a\\nb\\\\n"), "a\nb\\n");
        let zero = |field: &str| (spec.field(field).unwrap().zero, spec.field(field).unwrap().always);
        assert_eq!(zero("hostNetwork"), (Zero::Omitted, false));
        assert_eq!(zero("hostUsers"), (Zero::Kept, false));
        assert_eq!(zero("containers"), (Zero::Written, true));
        assert_eq!(pod.field("status").map(|f| (f.zero, f.always)), Some((Zero::Omitted, true)));
    }

    #[test]
    fn every_builtin_kind_has_a_type() {
        for r in crate::Catalog::builtin().iter() {
            assert!(r.schema.is_some(), "{}", r.gvk());
        }
    }
}
