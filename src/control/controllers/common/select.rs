//! Label selector matching. An invalid selector matches nothing.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use meta::selector::Operator;
pub(crate) use meta::selector::{Labels, matches};

/// Whether a selector has no requirements, and so matches everything.
#[must_use]
pub(crate) fn is_empty(selector: &LabelSelector) -> bool {
    selector.match_labels.as_ref().is_none_or(BTreeMap::is_empty)
        && selector.match_expressions.as_ref().is_none_or(Vec::is_empty)
}

/// The string form of a selector, for queries: `a=1,b in (2,3)`. `matchLabels` use `=`, because some servers
/// do not understand `a in (1)`.
pub(crate) fn to_query(selector: &LabelSelector) -> meta::Result<String> {
    let expressions = serde_json::json!({"matchExpressions": selector.match_expressions});
    let expressions = meta::selector::LabelSelector::from_value(Some(&expressions))?;
    let mut parts: Vec<String> =
        selector.match_labels.iter().flatten().map(|(key, value)| format!("{key}={value}")).collect();
    parts.extend(expressions.requirements().iter().map(ToString::to_string));
    Ok(parts.join(","))
}

/// Whether labels match a selector that was parsed from its string form.
#[must_use]
pub(crate) fn satisfies(selector: &meta::selector::LabelSelector, labels: Option<&Labels>) -> bool {
    selector.matches_by(|key| labels?.get(key).map(String::as_str))
}

/// Labels that every object has which a parsed selector selects.
#[must_use]
pub(crate) fn required(selector: &meta::selector::LabelSelector) -> Labels {
    let pairs =
        selector.requirements().iter().filter_map(|one| match (one.operator, one.values.as_slice()) {
            (Operator::Equals | Operator::DoubleEquals | Operator::In, [value]) => {
                Some((one.key.clone(), value.clone()))
            }
            _ => None,
        });
    pairs.collect()
}

/// Whether labels contain every pair (a Service's or ReplicationController's selector).
#[must_use]
pub(crate) fn contains(selector: &Labels, labels: Option<&Labels>) -> bool {
    selector.iter().all(|(k, v)| labels.and_then(|l| l.get(k)) == Some(v))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_single_values_are_required() {
        let selector = meta::selector::LabelSelector::parse("a=1,b in (2),c in (3,4),d!=5,e").unwrap();
        assert_eq!(json!(required(&selector)), json!({"a": "1", "b": "2"}));
    }

    #[test]
    fn texts() {
        let check = |selector: serde_json::Value, expect: Option<&str>| {
            let parsed: LabelSelector = serde_json::from_value(selector).unwrap();
            assert_eq!(to_query(&parsed).ok().as_deref(), expect);
        };
        let expression = |operator: &str| json!({"key": "b", "operator": operator, "values": ["2", "3"]});
        check(json!({"matchLabels": {"a": "1", "c": "4"}}), Some("a=1,c=4"));
        check(
            json!({"matchLabels": {"a": "1"}, "matchExpressions": [expression("In")]}),
            Some("a=1,b in (2,3)"),
        );
        check(json!({}), Some(""));
        check(json!({"matchExpressions": [expression("Nonsense")]}), None);
    }
}
