//! Kubernetes' CEL functions for lists, including the functions that treat lists as sets.

use std::{cmp::Ordering, collections::HashSet};

use cel::{
    Env, ExecutionError,
    common::{
        types::{CelBool, CelInt, CelList, CelOptional, CelString, DYN_TYPE, LIST_TYPE},
        value::{CowVal, Val},
    },
};

use super::result::{Declared, Result, failed};

pub(super) fn declare(environment: &mut Env) -> Declared {
    cel::add_member_overload!(environment, fn is_sorted: (CelList) -> Result<CelBool>)?;
    environment.add_member_overload("sum", "list.sum()", LIST_TYPE, vec![], sum)?;
    environment.add_member_overload("min", "list.min()", LIST_TYPE, vec![], min)?;
    environment.add_member_overload("max", "list.max()", LIST_TYPE, vec![], max)?;
    environment.add_member_overload("indexOf", "list.indexOf(dyn)", LIST_TYPE, vec![DYN_TYPE], index_of)?;
    environment.add_member_overload(
        "lastIndexOf",
        "list.lastIndexOf(dyn)",
        LIST_TYPE,
        vec![DYN_TYPE],
        last_index_of,
    )?;
    environment.add_member_overload("first", "list.first()", LIST_TYPE, vec![], first)?;
    environment.add_member_overload("last", "list.last()", LIST_TYPE, vec![], last)?;
    cel::add_overload!(environment, fn contains: (CelList, CelList) -> CelBool, name = "sets.contains")?;
    cel::add_overload!(environment, fn equivalent: (CelList, CelList) -> CelBool, name = "sets.equivalent")?;
    cel::add_overload!(environment, fn intersects: (CelList, CelList) -> CelBool, name = "sets.intersects")
}

fn compare(a: &dyn Val, b: &dyn Val) -> Result<Ordering> {
    let overload = || ExecutionError::no_such_overload("compare", Vec::new());
    a.as_comparer().ok_or_else(overload)?.compare(b)
}

fn is_sorted(list: &CelList<'_>) -> Result<CelBool> {
    for pair in list.inner().windows(2) {
        if compare(pair[0].as_ref(), pair[1].as_ref())? == Ordering::Greater {
            return Ok(false.into());
        }
    }
    Ok(true.into())
}

/// The items of the list that a function is called on.
fn items<'a, 'v>(arguments: &'a [CowVal<'_, 'v>]) -> &'a [Box<dyn Val + 'v>] {
    let list = arguments.first().and_then(|list| list.downcast_ref::<CelList<'v>>());
    list.map(CelList::inner).unwrap_or_default()
}

fn sum<'b, 'v>(arguments: Vec<CowVal<'b, 'v>>) -> Result<CowVal<'b, 'v>> {
    let mut items = items(&arguments).iter();
    let Some(first) = items.next() else { return Ok(CowVal::owned(CelInt::from(0))) };
    let mut sum = first.clone_as_boxed();
    for item in items {
        let added = sum.as_adder().ok_or_else(|| ExecutionError::no_such_overload("sum", Vec::new()))?;
        let added = added.add(item.as_ref())?.into_owned();
        sum = added;
    }
    Ok(CowVal::Owned(sum))
}

/// The minimum or maximum item, depending on `side`.
fn extreme<'b, 'v>(arguments: &[CowVal<'b, 'v>], name: &str, side: Ordering) -> Result<CowVal<'b, 'v>> {
    let mut items = items(arguments).iter();
    let mut found = items.next().ok_or_else(|| failed(name, format!("{name} called on empty list")))?;
    for item in items {
        if compare(item.as_ref(), found.as_ref())? == side {
            found = item;
        }
    }
    Ok(CowVal::Owned(found.clone_as_boxed()))
}

fn min<'b, 'v>(arguments: Vec<CowVal<'b, 'v>>) -> Result<CowVal<'b, 'v>> {
    extreme(&arguments, "min", Ordering::Less)
}

fn max<'b, 'v>(arguments: Vec<CowVal<'b, 'v>>) -> Result<CowVal<'b, 'v>> {
    extreme(&arguments, "max", Ordering::Greater)
}

fn optional<'b, 'v>(item: Option<&(dyn Val + 'v)>) -> CowVal<'b, 'v> {
    CowVal::owned(item.map_or_else(CelOptional::none, |item| CelOptional::of(item.clone_as_boxed())))
}

fn first<'b, 'v>(arguments: Vec<CowVal<'b, 'v>>) -> Result<CowVal<'b, 'v>> {
    Ok(optional(items(&arguments).first().map(AsRef::as_ref)))
}

fn last<'b, 'v>(arguments: Vec<CowVal<'b, 'v>>) -> Result<CowVal<'b, 'v>> {
    Ok(optional(items(&arguments).last().map(AsRef::as_ref)))
}

fn index_value<'b, 'v>(found: Option<usize>) -> Result<CowVal<'b, 'v>> {
    Ok(CowVal::owned(CelInt::from(found.and_then(|at| i64::try_from(at).ok()).unwrap_or(-1))))
}

fn index_of<'b, 'v>(arguments: Vec<CowVal<'b, 'v>>) -> Result<CowVal<'b, 'v>> {
    index_value(items(&arguments).iter().position(|item| item.equals(arguments[1].as_ref())))
}

fn last_index_of<'b, 'v>(arguments: Vec<CowVal<'b, 'v>>) -> Result<CowVal<'b, 'v>> {
    index_value(items(&arguments).iter().rposition(|item| item.equals(arguments[1].as_ref())))
}

fn string(value: &dyn Val) -> Option<&str> {
    let text = value.downcast_ref::<CelString>()?;
    Some(text.inner())
}

fn strings<'a>(list: &'a CelList<'_>) -> HashSet<&'a str> {
    list.inner().iter().filter_map(|item| string(item.as_ref())).collect()
}

/// Whether a list has a value. `known` has the list's strings. Other values are compared one by one, because
/// they can be equal across types.
fn has(list: &CelList<'_>, known: &HashSet<&str>, value: &dyn Val) -> bool {
    match string(value) {
        Some(text) => known.contains(text),
        None => list.inner().iter().any(|item| item.equals(value)),
    }
}

fn contains(list: &CelList<'_>, other: &CelList<'_>) -> CelBool {
    let known = strings(list);
    other.inner().iter().all(|item| has(list, &known, item.as_ref())).into()
}

fn equivalent(list: &CelList<'_>, other: &CelList<'_>) -> CelBool {
    (*contains(list, other).inner() && *contains(other, list).inner()).into()
}

fn intersects(list: &CelList<'_>, other: &CelList<'_>) -> CelBool {
    let known = strings(list);
    other.inner().iter().any(|item| has(list, &known, item.as_ref())).into()
}
