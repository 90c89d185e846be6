//! Converts JSON to CEL values. Strings are borrowed.

use cel::common::{
    types::{CelBool, CelDouble, CelInt, CelList, CelMap, CelMapKey, CelNull, CelString},
    value::Val,
};
use serde_json::{Number, Value};

/// A value of CEL that may borrow from JSON.
pub type Boxed<'a> = Box<dyn Val + 'a>;

/// A value that a variable can have.
pub trait Input: Sync {
    /// The value for expressions.
    fn value(&self) -> Boxed<'_>;
}

impl Input for Value {
    fn value(&self) -> Boxed<'_> {
        plain(self)
    }
}

impl Input for Boxed<'static> {
    fn value(&self) -> Boxed<'_> {
        self.clone_as_boxed()
    }
}

/// Converts JSON without a schema. Integers become `int`.
pub fn plain(value: &Value) -> Boxed<'_> {
    match value {
        Value::Null => Box::new(CelNull),
        Value::Bool(value) => Box::new(CelBool::from(*value)),
        Value::Number(number) => self::number(number),
        Value::String(text) => Box::new(CelString::from(text.as_str())),
        Value::Array(items) => list(items.iter().map(plain)),
        Value::Object(map) => object(map.iter().map(|(name, value)| (name.as_str().into(), plain(value)))),
    }
}

/// Converts a JSON integer to `int`, and any other number to `double`.
pub fn number(number: &Number) -> Boxed<'static> {
    match number.as_i64() {
        Some(whole) => Box::new(CelInt::from(whole)),
        None => Box::new(CelDouble::from(number.as_f64().unwrap_or_default())),
    }
}

/// A list of converted items.
pub fn list<'a>(items: impl Iterator<Item = Boxed<'a>>) -> Boxed<'a> {
    Box::new(CelList::from(items.collect::<Vec<_>>()))
}

/// A map, or an object, of converted values.
pub fn object<'a>(fields: impl Iterator<Item = (CelMapKey<'a>, Boxed<'a>)>) -> Boxed<'a> {
    Box::new(CelMap::from(fields.collect::<std::collections::HashMap<_, _>>()))
}
