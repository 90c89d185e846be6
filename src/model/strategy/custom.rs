//! Checks and warnings for objects of custom resources, beside those of their schema.

use super::meta::FINALIZERS;
use api::{
    Object, Resource,
    meta::field::{FieldError, Path},
};
use serde_json::Value;
use std::collections::HashSet;

/// Validates the replicas and selector fields that the CRD's scale subresource names: they must fit into a
/// Scale. Unchanged values are accepted, because they may predate the subresource.
pub(super) fn validate(
    r: &Resource,
    subresource: &str,
    new: &Object,
    old: Option<&Object>,
) -> Vec<FieldError> {
    let Some(paths) = &r.scaling else { return Vec::new() };
    let wrong = |path: &str, check: fn(&Value) -> Option<&'static str>| {
        let (at, value) = lookup(new, path)?;
        let error = |text: String| FieldError::invalid(&Path::new(&format!(".{path}")), value.clone(), text);
        match old.and_then(|old| lookup(old, path)) == Some((at, value)) {
            true => None,
            false if at == path => check(value).map(|text| error(text.to_owned())),
            false => Some(error(format!(".{at} should be an object"))),
        }
    };
    let wanted = if subresource == "status" { None } else { wrong(&paths.replicas, replicas) };
    [wanted, wrong(&paths.status, replicas), wrong(&paths.selector, selector)].into_iter().flatten().collect()
}

/// Follows the dotted `path` into `object`. Returns the full path and its value or, if a value on the way is
/// neither an object nor null, the path up to that value and the value itself.
fn lookup<'a>(object: &'a Object, path: &'a str) -> Option<(&'a str, &'a Value)> {
    let ends = path.match_indices('.').map(|(end, _)| end).chain([path.len()]);
    let mut parts = ends.map(|end| &path[..end]);
    parts.find_map(|part| {
        let value = object.get(part)?;
        let leads = part != path && (value.is_object() || value.is_null());
        (!leads).then_some((part, value))
    })
}

fn replicas(value: &Value) -> Option<&'static str> {
    match value.as_i64() {
        None => Some("should be an integer"),
        Some(..0) => Some("should be a non-negative integer"),
        Some(n) if i32::try_from(n).is_err() => Some("should be less than or equal to 2147483647"),
        Some(_) => None,
    }
}

fn selector(value: &Value) -> Option<&'static str> {
    (!value.is_string()).then_some("should be a string")
}

/// Warnings for new finalizers without a domain-qualified name, which may collide with those of other
/// controllers.
pub(super) fn warnings(new: &Object, old: Option<&Object>) -> Vec<String> {
    let before: HashSet<&str> = old.into_iter().flat_map(Object::finalizers).collect();
    let known = |name: &str| before.contains(name);
    let common = |name: &&str| !name.contains('/') && !FINALIZERS.contains(name) && !known(name);
    let text = |name: &str| {
        let path = if name.contains('.') { " including a path (/)" } else { "" };
        format!(
            "metadata.finalizers: {name:?}: prefer a domain-qualified finalizer name{path} to avoid accidental conflicts \
             with other finalizer writers"
        )
    };
    new.finalizers().filter(common).map(text).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::{Catalog, catalog::Scaling};
    use serde_json::json;

    fn thing() -> Resource {
        let scaling =
            Scaling { replicas: "spec.n".into(), status: "status.n".into(), selector: "status.s".into() };
        let pods = Catalog::builtin().preferred("", "pods").unwrap().clone();
        Resource { custom: true, scaling: Some(scaling), ..Resource::clone(&pods) }
    }

    #[test]
    fn a_custom_kind_gets_no_behaviour_of_a_built_in_kind_with_its_name() {
        let extra = std::collections::BTreeMap::new();
        let requester = crate::Requester { name: "alice", uid: "", groups: &[], extra: &extra };
        let catalog = Catalog::builtin();
        let built_in = catalog.preferred("certificates.k8s.io", "certificatesigningrequests").unwrap();
        let custom = Resource { group: "example.com".into(), custom: true, ..Resource::clone(built_in) };
        for (resource, expect) in [(&**built_in, "alice"), (&custom, "bob")] {
            let mut request = object(json!({"spec": {"username": "bob"}}));
            crate::of(resource).set_requester(&mut request, &requester);
            assert_eq!(request.str_at("spec.username"), expect);
        }
    }

    fn object(value: Value) -> Object {
        Object::try_from(value).unwrap()
    }

    #[test]
    fn replicas_are_numbers_that_a_scale_can_show() {
        let check = |subresource: &str, new: Value, old: Value, expect: &[&str]| {
            let errors = validate(&thing(), subresource, &object(new.clone()), Some(&object(old)));
            assert_eq!(errors.iter().map(ToString::to_string).collect::<Vec<_>>(), expect, "{new}");
        };
        check("", json!({"spec": {"n": 3}, "status": {"n": 0, "s": "a=b"}}), json!({}), &[]);
        check("", json!({"spec": {}}), json!({}), &[]);
        let wrong = json!({"spec": {"n": -1}, "status": {"n": 2_147_483_648_i64, "s": 1}});
        let negative = ".spec.n: Invalid value: -1: should be a non-negative integer";
        let large = ".status.n: Invalid value: 2147483648: should be less than or equal to 2147483647";
        let number = ".status.s: Invalid value: 1: should be a string";
        check("", wrong.clone(), json!({}), &[negative, large, number]);
        check("status", wrong.clone(), json!({}), &[large, number]);
        check("", wrong.clone(), wrong, &[]);
        let text = json!({"spec": "x", "status": null});
        check("", text.clone(), json!({}), &[".spec.n: Invalid value: \"x\": .spec should be an object"]);
        check("", text.clone(), text, &[]);
    }

    #[test]
    fn finalizers_have_domains() {
        let with = |names: &[&str]| object(json!({"metadata": {"finalizers": names}}));
        let old = with(&["old"]);
        let new = with(&["old", "example.com/a", "orphan", "mine", "mine.example.com"]);
        let end = "to avoid accidental conflicts with other finalizer writers";
        let expect = [
            format!("metadata.finalizers: \"mine\": prefer a domain-qualified finalizer name {end}"),
            format!(
                "metadata.finalizers: \"mine.example.com\": prefer a domain-qualified finalizer name including a path (/) {end}"
            ),
        ];
        assert_eq!(warnings(&new, Some(&old)), expect);
    }
}
