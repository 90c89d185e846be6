//! Lists with `x-kubernetes-list-type` `set` or `map`: equality ignores order, and concatenation merges
//! duplicates.

use std::{collections::HashMap, sync::Arc};

use cel::{
    ExecutionError,
    common::{
        traits::{Adder, Container, Indexer, Iterable, Sizer, Zeroer},
        types::{CelList, CelMap, CelMapKey, Type},
        value::{Builtin, BuiltinRef, CowVal, Val},
    },
};

use super::values::Boxed;

#[derive(Clone, Debug)]
struct Associative<'v> {
    items: CelList<'v>,
    /// The key fields of a map list; empty for a set.
    keys: Arc<[String]>,
}

/// A set, or a map list whose items are identified by the fields `keys`.
pub fn associative<'v>(items: impl Iterator<Item = Boxed<'v>>, keys: Arc<[String]>) -> Boxed<'v> {
    Box::new(Associative { items: CelList::from(items.collect::<Vec<_>>()), keys })
}

/// A canonical string for a value: equal values give equal strings.
fn text(value: &dyn Val) -> String {
    let json = cel::Value::try_from(value).ok().and_then(|value| value.json().ok());
    json.map_or_else(
        || format!("{value:?}"),
        |mut json| {
            json.sort_all_objects();
            json.to_string()
        },
    )
}

impl Associative<'_> {
    fn identity(&self, item: &dyn Val) -> String {
        match item.downcast_ref::<CelMap>().filter(|_| !self.keys.is_empty()) {
            None => text(item),
            Some(map) => {
                let values = self.keys.iter().map(|key| map.inner().get(&CelMapKey::from(key.as_str())));
                values
                    .map(|value| value.map_or_else(String::new, |value| text(value.as_ref())) + "\n")
                    .collect()
            }
        }
    }

    /// The items, sorted by key.
    fn sorted<'b, 'w>(&self, items: &'b [Boxed<'w>]) -> Vec<(String, &'b Boxed<'w>)> {
        let mut items: Vec<_> = items.iter().map(|item| (self.identity(item.as_ref()), item)).collect();
        items.sort_by(|(a, _), (b, _)| a.cmp(b));
        items
    }
}

/// Functions and conversions treat the value as a plain list, because this version of the `cel` crate
/// recognizes lists through `as_builtin`.
impl<'v> Val for Associative<'v> {
    fn get_type(&self) -> &Type {
        self.items.get_type()
    }

    fn cel_type() -> &'static Type {
        CelList::cel_type()
    }

    fn as_adder<'b, 'w>(&'b self) -> Option<&'b (dyn Adder + 'w)>
    where
        Self: 'w,
    {
        Some(self)
    }

    fn as_container(&self) -> Option<&dyn Container> {
        self.items.as_container()
    }

    fn as_indexer<'b, 'w>(&'b self) -> Option<&'b (dyn Indexer + 'w)>
    where
        Self: 'w,
    {
        self.items.as_indexer()
    }

    fn into_indexer<'w>(self: Box<Self>) -> Option<Box<dyn Indexer + 'w>>
    where
        Self: 'w,
    {
        Box::new(self.items).into_indexer()
    }

    fn as_iterable<'b, 'w>(&'b self) -> Option<&'b (dyn Iterable + 'w)>
    where
        Self: 'w,
    {
        self.items.as_iterable()
    }

    fn as_sizer(&self) -> Option<&dyn Sizer> {
        self.items.as_sizer()
    }

    fn as_zeroer(&self) -> Option<&dyn Zeroer> {
        self.items.as_zeroer()
    }

    fn equals(&self, other: &dyn Val) -> bool {
        let Some(other) = other.downcast_ref::<CelList>() else { return false };
        self.items.len() == other.len()
            && self
                .sorted(&self.items)
                .into_iter()
                .zip(self.sorted(other))
                .all(|((a, own), (b, other))| a == b && own.equals(other.as_ref()))
    }

    fn clone_as_boxed<'w>(&self) -> Box<dyn Val + 'w>
    where
        Self: 'w,
    {
        Box::new(self.clone())
    }

    fn as_builtin<'b, 'w>(&'b self) -> BuiltinRef<'b, 'w>
    where
        Self: 'w,
    {
        self.items.as_builtin()
    }

    fn into_builtin<'w>(self: Box<Self>) -> Option<Builtin<'w>>
    where
        Self: 'w,
    {
        Box::new(self.items).into_builtin()
    }
}

impl Adder for Associative<'_> {
    /// Items keep their positions. Of two objects with the same keys, the later one wins.
    fn add<'b, 'w>(&'b self, other: &(dyn Val + 'w)) -> Result<CowVal<'b, 'w>, ExecutionError>
    where
        Self: 'w,
    {
        let Some(other) = other.downcast_ref::<CelList>() else { return self.items.add(other) };
        let mut sum: Vec<Boxed<'w>> = self.items.inner().iter().map(|item| item.clone_as_boxed()).collect();
        let identities = sum.iter().enumerate().map(|(place, item)| (self.identity(item.as_ref()), place));
        let mut places: HashMap<String, usize> = identities.collect();
        for item in other.inner() {
            let place = *places.entry(self.identity(item.as_ref())).or_insert(sum.len());
            match sum.get_mut(place) {
                None => sum.push(item.clone()),
                Some(known) if !self.keys.is_empty() => known.clone_from(item),
                Some(_) => {}
            }
        }
        Ok(CowVal::owned(Associative { items: CelList::from(sum), keys: self.keys.clone() }))
    }
}
