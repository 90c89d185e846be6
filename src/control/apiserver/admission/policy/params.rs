//! Resolves the resource and namespace of the objects that a binding passes to its policy as `params`.

use super::definition::{Binding, ParamRef, Policy};
use api::{Catalog, Resource};
use serde_json::Value;

/// The `params` of a binding.
#[derive(Debug)]
pub(super) struct Params<'a> {
    pub(super) resource: &'a Resource,
    pub(super) namespace: &'a str,
    pub(super) reference: &'a ParamRef,
}

/// Locates the `params` for a request in the namespace `requested`. `None` if the policy or the binding has
/// none.
///
/// # Errors
/// When the policy or the binding is misconfigured.
pub(super) fn of<'a>(
    catalog: &'a Catalog,
    policy: &Policy,
    binding: &'a Binding,
    requested: &'a str,
) -> Result<Option<Params<'a>>, String> {
    let Some(kind) = &policy.param_kind else { return Ok(None) };
    let Some(resource) = catalog.by_kind(kind) else {
        let kind = format!("{}, Kind={}", kind.api_version(), kind.kind);
        return Err(format!(
            "failed to configure policy: failed to find resource referenced by paramKind: '{kind}'"
        ));
    };
    let Some(reference) = &binding.params else { return Ok(None) };
    let namespace = match (resource.namespaced, reference.namespace.as_str(), requested) {
        (false, "", _) => Ok(""),
        (false, ..) => Err("paramRef.namespace must not be provided for a cluster-scoped `paramKind`"),
        (true, "", "") => {
            Err("cannot use namespaced paramRef in policy binding that matches cluster-scoped resources")
        }
        (true, "", requested) => Ok(requested),
        (true, given, _) => Ok(given),
    };
    let namespace = namespace.map_err(configuration_error)?;
    Ok(Some(Params { resource, namespace, reference }))
}

/// Applies parameterNotFoundAction if no `params` were found: Allow skips the policy, Deny fails.
pub(super) fn check_found(reference: &ParamRef, found: Vec<Value>) -> Result<Vec<Value>, String> {
    if found.is_empty() && !reference.may_lack {
        Err(configuration_error("no params found for policy binding with `Deny` parameterNotFoundAction"))
    } else {
        Ok(found)
    }
}

pub(super) fn configuration_error(why: &str) -> String {
    format!("failed to configure binding: {why}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::Object;
    use serde_json::json;

    #[test]
    fn namespaces() {
        let catalog = Catalog::builtin();
        let check = |kind: &str, given: &str, requested: &str, expect: Result<&str, &str>| {
            let object =
                |spec: Value| Object::try_from(json!({"metadata": {"name": "a"}, "spec": spec})).unwrap();
            let policy = Policy::new(&object(json!({"paramKind": {"apiVersion": "v1", "kind": kind}})));
            let binding = Binding::new(&object(json!({"paramRef": {"name": "a", "namespace": given}})));
            let found = of(&catalog, &policy, &binding, requested);
            match (found, expect) {
                (Ok(found), Ok(expect)) => assert_eq!(found.unwrap().namespace, expect),
                (found, Err(part)) => assert!(found.unwrap_err().contains(part), "{part}"),
                (found, expect) => panic!("{found:?} {expect:?}"),
            }
        };
        check("ConfigMap", "", "default", Ok("default"));
        check("ConfigMap", "limits", "default", Ok("limits"));
        check("ConfigMap", "", "", Err("matches cluster-scoped resources"));
        check("Node", "", "default", Ok(""));
        check("Node", "limits", "default", Err("must not be provided for a cluster-scoped `paramKind`"));
        check("Missing", "", "default", Err("paramKind: 'v1, Kind=Missing'"));
    }
}
