//! The request attributes that authorizers and the audit policy evaluate.

use crate::user::UserInfo;
use api::meta::selector::{FieldSelector, LabelSelector, Operator};
use serde_json::{Value, json};

/// The attributes of a request or of an access review.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Attributes<'a> {
    pub(crate) verb: &'a str,
    pub(crate) is_resource: bool,
    pub(crate) path: &'a str,
    pub(crate) group: &'a str,
    /// The API version. Only webhooks use it.
    pub(crate) version: &'a str,
    pub(crate) resource: &'a str,
    pub(crate) subresource: &'a str,
    pub(crate) namespace: &'a str,
    pub(crate) name: &'a str,
    /// The unparsed field selector of a list, watch or deletecollection request.
    pub(crate) field_selector: &'a str,
    /// The unparsed label selector of a list, watch or deletecollection request.
    pub(crate) label_selector: &'a str,
}

impl<'a> Attributes<'a> {
    /// A verb on a resource. Set other fields with struct update syntax.
    pub(crate) fn resource(verb: &'a str, group: &'a str, resource: &'a str) -> Self {
        Self { verb, is_resource: true, group, resource, ..Self::default() }
    }

    /// The value that the field selector requires `field` to equal, if any.
    pub(crate) fn selects(&self, field: &str) -> Option<&'a str> {
        self.field_selector.split(',').find_map(|term| {
            let (name, value) = term.split_once('=')?;
            let value = value.strip_prefix('=').unwrap_or(value);
            (name == field && !value.is_empty()).then_some(value)
        })
    }

    /// The attributes as the `spec` of a SubjectAccessReview. Empty strings are included.
    pub(crate) fn spec(&self, user: &UserInfo) -> Value {
        let mut spec =
            json!({"user": user.name, "groups": user.groups, "uid": user.uid, "extra": user.extra});
        if !self.is_resource {
            spec["nonResourceAttributes"] = json!({"path": self.path, "verb": self.verb});
            return spec;
        }
        let mut attributes = json!({
            "namespace": self.namespace, "verb": self.verb, "group": self.group, "version": self.version,
            "resource": self.resource, "subresource": self.subresource, "name": self.name,
        });
        let selectors =
            [("fieldSelector", fields(self.field_selector)), ("labelSelector", labels(self.label_selector))];
        for (name, requirements) in selectors.into_iter().filter(|(_, requirements)| !requirements.is_empty())
        {
            attributes[name] = json!({"requirements": requirements});
        }
        spec["resourceAttributes"] = attributes;
        spec
    }
}

/// The requirements of a field selector. An invalid selector yields none, which is safe: it requests broader
/// access.
fn fields(selector: &str) -> Vec<Value> {
    let parsed = FieldSelector::parse(selector).unwrap_or_default();
    let operator = |equal| if equal { "In" } else { "NotIn" };
    let requirements = parsed.terms().iter();
    requirements
        .map(|term| json!({"key": term.field, "operator": operator(term.equal), "values": [term.value]}))
        .collect()
}

/// The requirements of a label selector, except `>` and `<`, which a SubjectAccessReview cannot express.
fn labels(selector: &str) -> Vec<Value> {
    let parsed = LabelSelector::parse(selector).unwrap_or_default();
    let requirement = |one: &api::meta::selector::Requirement| {
        let operator = match one.operator {
            Operator::Equals | Operator::DoubleEquals | Operator::In => "In",
            Operator::NotEquals | Operator::NotIn => "NotIn",
            Operator::Exists => return Some(json!({"key": one.key, "operator": "Exists"})),
            Operator::DoesNotExist => return Some(json!({"key": one.key, "operator": "DoesNotExist"})),
            Operator::GreaterThan | Operator::LessThan => return None,
        };
        Some(json!({"key": one.key, "operator": operator, "values": one.values}))
    };
    parsed.requirements().iter().filter_map(requirement).collect()
}

/// Whether a path matches an entry of `nonResourceURLs`, which may end with `*`.
pub(crate) fn url_matches(pattern: &str, path: &str) -> bool {
    pattern.strip_suffix('*').map_or(pattern == path, |start| path.starts_with(start))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selectors_as_requirements() {
        let one = |key: &str, operator: &str, values: &[&str]| match values {
            [] => json!({"key": key, "operator": operator}),
            values => json!({"key": key, "operator": operator, "values": values}),
        };
        assert_eq!(fields("a=b,c!=d"), [one("a", "In", &["b"]), one("c", "NotIn", &["d"])]);
        let expect = [
            one("a", "In", &["b"]),
            one("c", "NotIn", &["d", "e"]),
            one("f", "Exists", &[]),
            one("g", "DoesNotExist", &[]),
        ];
        assert_eq!(labels("a=b,c notin (d,e),f,!g,h>3"), expect);
        assert!(fields("nonsense").is_empty() && labels("a b c").is_empty());
        assert!(fields("").is_empty() && labels("").is_empty());
    }
}
