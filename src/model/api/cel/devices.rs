//! Device selectors: expressions about the variable `device`, which is a device of a ResourceSlice.

use std::{collections::BTreeMap, sync::Arc};

use cel::{
    ExecutionError,
    common::{
        traits::{Container, Indexer, Iterable, Sizer},
        types::{self, CelMap, CelMapKey, CelString},
        value::{CowVal, Val},
    },
};
use serde_json::Value;

use super::{
    BINDINGS, Failure, Program,
    library::{quantities, versions},
    types::{Field, Object, Type},
    values::{Boxed, object, plain},
};

/// The variables of a selector, with their types.
#[must_use]
pub fn variables() -> Vec<(&'static str, Type)> {
    let fields = [
        ("driver", Type::String),
        ("attributes", Type::map_of(Type::map_of(Type::Dyn))),
        ("capacity", Type::map_of(Type::map_of(Type::Opaque("kubernetes.Quantity".into())))),
    ];
    let fields = fields.into_iter().map(|(name, kind)| (name.to_owned(), Field::new(kind))).collect();
    vec![
        ("device", Type::Object(Arc::new(Object { name: "kubernetes.DRADevice".into(), fields }))),
        (BINDINGS, Type::Dyn),
    ]
}

/// A compiled selector.
#[derive(Debug)]
pub struct Selector(Program);

impl Selector {
    /// Compiles an expression.
    ///
    /// # Errors
    /// A message when it is invalid.
    pub fn compile(expression: &str) -> Result<Self, String> {
        Program::typed(expression, &variables(), None).map(Self)
    }

    /// Whether the selector matches a device of `driver`. The cost is subtracted from `budget`.
    ///
    /// # Errors
    /// When the evaluation fails, costs too much, or has another result than a bool.
    pub fn matches(&self, driver: &str, device: &Value, budget: &mut u64) -> Result<bool, Failure> {
        let fields = [
            ("driver".into(), Box::new(CelString::from(driver)) as Boxed<'_>),
            ("attributes".into(), by_domain(driver, &device["attributes"], attribute)),
            (
                "capacity".into(),
                by_domain(driver, &device["capacity"], |one| quantities::value(one["value"].as_str()?)),
            ),
        ];
        match self.0.run(&[("device", object(fields.into_iter()).as_ref())], budget)? {
            cel::Value::Bool(matches) => Ok(matches),
            _ => Err(Failure::Error("the result is not a bool".into())),
        }
    }
}

fn attribute(attribute: &Value) -> Option<Boxed<'_>> {
    match attribute["version"].as_str() {
        Some(version) => versions::value(version),
        None => attribute.as_object()?.values().next().map(plain),
    }
}

/// Groups values by the domain of their names. A name without one has the driver's.
fn by_domain<'a>(driver: &'a str, all: &'a Value, convert: fn(&'a Value) -> Option<Boxed<'a>>) -> Boxed<'a> {
    let mut domains: BTreeMap<&str, Vec<(CelMapKey<'a>, Boxed<'a>)>> = BTreeMap::new();
    for (name, value) in all.as_object().into_iter().flatten() {
        let (domain, name) = name.split_once('/').unwrap_or((driver, name));
        domains.entry(domain).or_default().extend(convert(value).map(|value| (name.into(), value)));
    }
    let domains = domains.into_iter().map(|(domain, values)| (domain.into(), object(values.into_iter())));
    Box::new(Domains(CelMap::from(domains.collect::<std::collections::HashMap<_, _>>())))
}

/// A map in which an unknown key has an empty map, so that `has(device.attributes["a.com"].b)` never fails.
#[derive(Clone, Debug)]
struct Domains<'v>(CelMap<'v>);

impl Val for Domains<'_> {
    fn get_type(&self) -> &types::Type {
        self.0.get_type()
    }

    fn cel_type() -> &'static types::Type {
        CelMap::cel_type()
    }

    fn as_container(&self) -> Option<&dyn Container> {
        self.0.as_container()
    }

    fn as_indexer<'b, 'w>(&'b self) -> Option<&'b (dyn Indexer + 'w)>
    where
        Self: 'w,
    {
        Some(self)
    }

    fn into_indexer<'w>(self: Box<Self>) -> Option<Box<dyn Indexer + 'w>>
    where
        Self: 'w,
    {
        Some(self)
    }

    fn as_iterable<'b, 'w>(&'b self) -> Option<&'b (dyn Iterable + 'w)>
    where
        Self: 'w,
    {
        self.0.as_iterable()
    }

    fn as_sizer(&self) -> Option<&dyn Sizer> {
        self.0.as_sizer()
    }

    fn equals(&self, other: &dyn Val) -> bool {
        self.0.equals(other)
    }

    fn clone_as_boxed<'w>(&self) -> Box<dyn Val + 'w>
    where
        Self: 'w,
    {
        Box::new(self.clone())
    }
}

impl Indexer for Domains<'_> {
    fn get<'b, 'w>(&'b self, domain: &dyn Val) -> Result<CowVal<'b, 'w>, ExecutionError>
    where
        Self: 'w,
    {
        Indexer::get(&self.0, domain).or_else(|_| Ok(CowVal::Owned(object(std::iter::empty()))))
    }

    fn steal<'w>(self: Box<Self>, domain: &dyn Val) -> Result<Box<dyn Val + 'w>, ExecutionError>
    where
        Self: 'w,
    {
        Box::new(self.0).steal(domain).or_else(|_| Ok(object(std::iter::empty())))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn selectors_see_attributes_and_capacities_by_domain() {
        let device = json!({
            "attributes": {"model": {"string": "a"}, "cores": {"int": 4}, "api": {"version": "1.10.0"}, "bus.io/fast": {"bool": true}},
            "capacity": {"memory": {"value": "2Gi"}},
        });
        let digits = "[0, 1, 2, 3, 4, 5, 6, 7, 8, 9]";
        let endless =
            "abcdefg".chars().fold("true".to_owned(), |inner, name| format!("{digits}.all({name}, {inner})"));
        let cases = [
            ("device.driver == 'gpu.io' && device.attributes['gpu.io'].model == 'a'", Ok(true)),
            ("device.attributes['gpu.io'].cores > 4", Ok(false)),
            ("device.attributes['bus.io'].fast", Ok(true)),
            ("device.attributes['gpu.io'].api.isGreaterThan(semver('1.9.0'))", Ok(true)),
            ("device.capacity['gpu.io'].memory.compareTo(quantity('2048Mi')) == 0", Ok(true)),
            ("cel.bind(own, device.attributes[device.driver], own.cores == 4)", Ok(true)),
            ("has(device.attributes['other.io'].model) || 'model' in device.capacity['other.io']", Ok(false)),
            ("device.attributes['other.io'].?model.orValue('none') == 'none'", Ok(true)),
            ("'bus.io' in device.attributes && !('other.io' in device.attributes)", Ok(true)),
            (
                "size(device.attributes) == 2 && device.attributes.exists(domain, domain == 'bus.io')",
                Ok(true),
            ),
            ("device.attributes['other.io'].model == 'a'", Err(Failure::Error("no such key: model".into()))),
            ("device.attributes['gpu.io'].model", Err(Failure::Error("the result is not a bool".into()))),
            (&endless, Err(Failure::CostLimit)),
        ];
        for (expression, expect) in cases {
            let selector = Selector::compile(expression).unwrap();
            assert_eq!(selector.matches("gpu.io", &device, &mut 10_000), expect, "{expression}");
        }
    }
}
