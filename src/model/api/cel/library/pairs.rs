//! Lists and maps as index-value or key-value pairs, for two-variable macros. A pair is a map with one entry.

use std::collections::HashMap;

use cel::{
    Env, ExecutionError,
    common::{
        types::{CelList, CelMap, CelMapKey, DYN_TYPE},
        value::{CowVal, Val},
    },
};

use super::result::{Declared, Result, failed};

pub(super) fn declare(environment: &mut Env) -> Declared {
    environment.add_overload("@pairs", "pairs", vec![DYN_TYPE], pairs)?;
    environment.add_overload("@key", "key", vec![DYN_TYPE], key)?;
    environment.add_overload("@value", "value", vec![DYN_TYPE], value)?;
    environment.add_overload("@merged", "merged", vec![DYN_TYPE], merged)
}

fn pair<'v>(key: CelMapKey<'v>, value: &(dyn Val + 'v)) -> Box<dyn Val + 'v> {
    Box::new(CelMap::from(HashMap::from([(key, value.clone_as_boxed())])))
}

fn pairs<'b, 'v>(arguments: Vec<CowVal<'b, 'v>>) -> Result<CowVal<'b, 'v>> {
    let [of] = arguments.as_slice() else { return Err(ExecutionError::MissingArgumentOrTarget) };
    let pairs: Vec<_> = if let Some(list) = of.downcast_ref::<CelList<'v>>() {
        (0_i64..).zip(list.inner()).map(|(i, item)| pair(i.into(), item.as_ref())).collect()
    } else if let Some(map) = of.downcast_ref::<CelMap<'v>>() {
        map.inner().iter().map(|(key, value)| pair(key.clone(), value.as_ref())).collect()
    } else {
        return Err(ExecutionError::no_such_overload("@pairs", Vec::new()));
    };
    Ok(CowVal::owned(CelList::from(pairs)))
}

fn entry<'a, 'v>(arguments: &'a [CowVal<'_, 'v>]) -> Result<(&'a CelMapKey<'v>, &'a (dyn Val + 'v))> {
    let map = arguments.first().and_then(|pair| pair.downcast_ref::<CelMap<'v>>());
    let entry = map.and_then(|map| map.inner().iter().next());
    entry.map(|(key, value)| (key, value.as_ref())).ok_or(ExecutionError::MissingArgumentOrTarget)
}

fn key<'b, 'v>(arguments: Vec<CowVal<'b, 'v>>) -> Result<CowVal<'b, 'v>> {
    Ok(CowVal::Owned(entry(&arguments)?.0.inner().clone_as_boxed()))
}

fn value<'b, 'v>(arguments: Vec<CowVal<'b, 'v>>) -> Result<CowVal<'b, 'v>> {
    Ok(CowVal::Owned(entry(&arguments)?.1.clone_as_boxed()))
}

/// Merges a list of maps into one. A duplicate key is an error.
fn merged<'b, 'v>(arguments: Vec<CowVal<'b, 'v>>) -> Result<CowVal<'b, 'v>> {
    let maps = arguments.first().and_then(|maps| maps.downcast_ref::<CelList<'v>>());
    let mut all = HashMap::new();
    for map in maps.into_iter().flat_map(|maps| maps.inner()) {
        let entries = map.downcast_ref::<CelMap<'v>>().into_iter().flat_map(|map| map.inner());
        for (key, value) in entries {
            if all.insert(key.clone(), value.clone_as_boxed()).is_some() {
                let key = match key {
                    CelMapKey::Bool(key) => key.inner().to_string(),
                    CelMapKey::Int(key) => key.inner().to_string(),
                    CelMapKey::UInt(key) => key.inner().to_string(),
                    CelMapKey::String(key) => key.inner().to_owned(),
                };
                return Err(failed("transformMapEntry", format!("insert failed: key {key} already exists")));
            }
        }
    }
    Ok(CowVal::owned(CelMap::from(all)))
}
