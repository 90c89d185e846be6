//! The types whose protobuf encoding differs from their JSON shape.

use crate::schema::types::{Shape, Type, table};

/// Types with a custom encoding that the type table does not describe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Special {
    /// Seconds and nanoseconds.
    Time { micro: bool },
    /// The quantity as a string.
    Quantity,
    /// A discriminator, the integer and the string.
    IntOrString,
    /// Any JSON.
    Json,
    /// Either one JSONSchemaProps in field 1, or a list of them in field 2.
    SchemaOrArray,
    /// A boolean in field 1, a JSONSchemaProps in field 2.
    SchemaOrBool,
    /// A JSONSchemaProps in field 1, strings in field 2.
    SchemaOrTexts,
    /// A message without fields.
    Empty,
}

impl Special {
    pub(super) fn of(t: &Type) -> Option<Self> {
        Some(match t.short {
            "Time" => Self::Time { micro: false },
            "MicroTime" => Self::Time { micro: true },
            "Quantity" => Self::Quantity,
            "IntOrString" => Self::IntOrString,
            "RawExtension" | "FieldsV1" | "JSON" => Self::Json,
            "JSONSchemaPropsOrArray" => Self::SchemaOrArray,
            "JSONSchemaPropsOrBool" => Self::SchemaOrBool,
            "JSONSchemaPropsOrStringArray" => Self::SchemaOrTexts,
            _ if t.fields.is_empty() && t.underlying == Some(Shape::Object) => Self::Empty,
            _ => return None,
        })
    }
}

/// The JSONSchemaProps type.
pub(super) fn schema_type() -> Option<&'static Type> {
    table().named("apiextensions-apiserver.pkg.apis.apiextensions.v1.JSONSchemaProps")
}

/// The shape of a field; a reference to a type that is a list or a map gives that list or map.
pub(super) fn underlying(shape: &Shape) -> &Shape {
    match shape.target().and_then(|t| t.underlying.as_ref()) {
        Some(inner @ (Shape::List(_) | Shape::Map(_))) => inner,
        _ => shape,
    }
}
