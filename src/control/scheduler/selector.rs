//! Label selectors, compiled once and matched often.
//!
//! As in Kubernetes, a missing selector matches nothing and an empty one matches everything.

use std::hash::{Hash, Hasher};

use k8s_openapi::apimachinery::pkg::apis::meta::v1 as metav1;
pub(crate) use meta::selector::Labels;
use meta::selector::{LabelSelector, Operator, Requirement};

/// A compiled label selector; the default matches nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Selector(LabelSelector);

impl Default for Selector {
    fn default() -> Self {
        Self(LabelSelector::nothing())
    }
}

impl Hash for Selector {
    fn hash<H: Hasher>(&self, state: &mut H) {
        for requirement in self.requirements() {
            (&requirement.key, &requirement.values).hash(state);
        }
    }
}

impl Selector {
    /// Compiles the object form.
    pub(crate) fn new(selector: Option<&metav1::LabelSelector>) -> Self {
        Self(selector.map_or_else(LabelSelector::nothing, LabelSelector::from_typed))
    }

    /// Compiles the map form of a Service; an empty map selects nothing.
    pub(crate) fn from_map(labels: &Labels) -> Self {
        if labels.is_empty() {
            return Self::default();
        }
        labels.iter().fold(Self(LabelSelector::everything()), |all, (key, value)| all.and(key, value, true))
    }

    /// Adds the requirement that label `key` equals `value`, or, without `equal`, that it does not.
    pub(crate) fn and(self, key: &str, value: &str, equal: bool) -> Self {
        let operator = if equal { Operator::In } else { Operator::NotIn };
        Self(self.0.and(key, operator, &[value.to_owned()]))
    }

    /// The requirements; their operators are `In`, `NotIn`, `Exists` and `DoesNotExist`.
    pub(crate) fn requirements(&self) -> &[Requirement] {
        self.0.requirements()
    }

    /// This selector as a sum of selectors with signs: one without the `NotIn` requirements on `keys`, minus one for
    /// each of these requirements, which matches the labels that fail it first. `keys` must be sorted.
    pub(crate) fn summands(&self, keys: &[String]) -> Vec<(Self, i64)> {
        /// Each summand is a copy of the selector, so one with more exclusions stays whole.
        const MAX_EXCLUSIONS: usize = 4;
        let (exclusions, others): (Vec<&Requirement>, Vec<&Requirement>) = self
            .requirements()
            .iter()
            .partition(|r| r.operator == Operator::NotIn && keys.binary_search(&r.key).is_ok());
        if exclusions.is_empty() || exclusions.len() > MAX_EXCLUSIONS {
            return vec![(self.clone(), 1)];
        }
        let mut rest =
            others.iter().fold(LabelSelector::everything(), |all, r| all.and(&r.key, r.operator, &r.values));
        let mut summands = vec![(Self(rest.clone()), 1)];
        for exclusion in exclusions {
            summands.push((Self(rest.clone().and(&exclusion.key, Operator::In, &exclusion.values)), -1));
            rest = rest.and(&exclusion.key, Operator::NotIn, &exclusion.values);
        }
        summands
    }

    /// Whether the selector has no requirements.
    pub(crate) fn is_everything(&self) -> bool {
        self.0 == LabelSelector::everything()
    }

    /// Whether labels satisfy the selector.
    pub(crate) fn matches(&self, labels: &Labels) -> bool {
        self.0.matches_by(|key| labels.get(key).map(String::as_str))
    }
}

#[cfg(test)]
mod tests {
    use super::{Labels, Selector};

    fn labels(pairs: &[(&str, &str)]) -> Labels {
        pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect()
    }

    #[test]
    fn label_selectors_match_as_documented() {
        let check = |selector: serde_json::Value, on: &[(&str, &str)], expect: bool| {
            let parsed: Option<_> = serde_json::from_value(selector.clone()).unwrap();
            assert_eq!(Selector::new(parsed.as_ref()).matches(&labels(on)), expect, "{selector} on {on:?}");
        };
        check(serde_json::json!(null), &[("a", "b")], false);
        check(serde_json::json!({}), &[("a", "b")], true);
        check(serde_json::json!({"matchLabels": {"a": "b"}}), &[("a", "b")], true);
        check(serde_json::json!({"matchLabels": {"a": "b"}}), &[("a", "c")], false);
        check(
            serde_json::json!({"matchExpressions": [{"key": "a", "operator": "NotIn", "values": ["b"]}]}),
            &[],
            true,
        );
        check(serde_json::json!({"matchExpressions": [{"key": "a", "operator": "Exists"}]}), &[], false);
        check(serde_json::json!({"matchExpressions": [{"key": "a", "operator": "DoesNotExist"}]}), &[], true);
        check(
            serde_json::json!({"matchExpressions": [{"key": "a", "operator": "Odd"}]}),
            &[("a", "1")],
            false,
        );
    }
}
