//! Label selectors, compiled once and matched often.
//!
//! As in Kubernetes, a missing selector matches nothing and an empty one matches everything.

use k8s_openapi::apimachinery::pkg::apis::meta::v1 as metav1;
pub(crate) use meta::selector::Labels;
use meta::selector::{LabelSelector, Operator};

/// A compiled label selector; the default matches nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Selector(LabelSelector);

impl Default for Selector {
    fn default() -> Self {
        Self(LabelSelector::nothing())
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
