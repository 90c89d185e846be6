//! The affinity terms of bound pods, indexed by a label that a matching pod must have.
//!
//! With `matchLabelKeys` or `mismatchLabelKeys` on an individual label, every pod has a term of its own. The
//! index keeps a decision from visiting them all.

use std::sync::Arc;

use meta::selector::Operator;
use platform::hash::HashMap;

use super::counts::{Class, Location, Part, Place};
use crate::pod::{PodInfo, Term};
use crate::selector::{Labels, Selector};

/// A term is stored once for each anchor, so a longer list of values gives none.
const MAX_ANCHORS: usize = 8;

/// The list of a pod's terms that a term is from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Kind {
    Required,
    RequiredAnti,
    Preferred,
    PreferredAnti,
}

/// A label's key and value, or `None` for terms that require no label's value.
type Anchor = Option<(String, String)>;

/// The pods of each term, which has a kind and a sign.
type Holders = HashMap<(Kind, Term, i64), Arc<Class>>;

#[derive(Clone, Debug, Default)]
pub(super) struct Terms(HashMap<Anchor, Holders>);

impl Terms {
    /// Adds (`amount` 1) or subtracts (-1) the terms of a pod on `node`.
    pub(super) fn count(&mut self, pod: &PodInfo, individual: &[String], node: Location<'_>, amount: i64) {
        let lists = [
            (Kind::Required, &pod.terms.required),
            (Kind::RequiredAnti, &pod.terms.required_anti),
            (Kind::Preferred, &pod.terms.preferred),
            (Kind::PreferredAnti, &pod.terms.preferred_anti),
        ];
        for (kind, terms) in lists {
            for term in terms {
                for (selector, sign) in term.selector.summands(individual) {
                    for anchor in anchors(&selector, individual) {
                        self.add(&anchor, &(kind, term.with_selector(selector.clone()), sign), node, amount);
                    }
                }
            }
        }
    }

    fn add(&mut self, anchor: &Anchor, key: &(Kind, Term, i64), node: Location<'_>, amount: i64) {
        let holders = self.0.entry(anchor.clone()).or_default();
        let class = Arc::make_mut(holders.entry(key.clone()).or_default());
        class.add(node, amount);
        if class.nodes.is_empty() {
            holders.remove(key);
        }
        if holders.is_empty() {
            self.0.remove(anchor);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn candidates<'a>(&'a self, labels: &Labels) -> Vec<(Kind, &'a Term, Part<'a>)> {
        let anchors = labels.iter().map(|(key, value)| Some((key.clone(), value.clone()))).chain([None]);
        let mut found = Vec::new();
        for ((kind, term, sign), class) in anchors.filter_map(|anchor| self.0.get(&anchor)).flatten() {
            found.push((*kind, term, Part { place: Place::Class(class), sign: *sign }));
        }
        found
    }
}

/// Labels of which a matching pod has exactly one. Individual labels are preferred, because few terms share them.
fn anchors(selector: &Selector, individual: &[String]) -> Vec<Anchor> {
    let lists = selector
        .requirements()
        .iter()
        .filter(|one| one.operator == Operator::In && one.values.len() <= MAX_ANCHORS);
    match lists.min_by_key(|one| individual.binary_search(&one.key).is_err()) {
        Some(list) => list.values.iter().map(|value| Some((list.key.clone(), value.clone()))).collect(),
        None => vec![None],
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_long_selector_is_stored_once() {
        let selector = |requirements: Vec<serde_json::Value>| {
            Selector::new(Some(&serde_json::from_value(json!({"matchExpressions": requirements})).unwrap()))
        };
        let values = |count: usize| (0..count).map(|number| number.to_string());
        let listing = |count| {
            selector(vec![json!({"key": "a", "operator": "In", "values": Vec::from_iter(values(count))})])
        };
        assert_eq!(anchors(&listing(MAX_ANCHORS), &[]).len(), MAX_ANCHORS);
        assert_eq!(anchors(&listing(1000), &[]), [None]);
        let excluding = |count| {
            selector(
                values(count)
                    .map(|value| json!({"key": "a", "operator": "NotIn", "values": [value]}))
                    .collect(),
            )
        };
        assert_eq!([2, 1000].map(|count| excluding(count).summands(&["a".into()]).len()), [3, 1]);
    }
}
