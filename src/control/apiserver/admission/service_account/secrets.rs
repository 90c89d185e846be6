//! The annotation `kubernetes.io/enforce-mountable-secrets`: pods may use only the Secrets that their service
//! account lists. Pure.

use api::Object;
use serde_json::Value;

const ENFORCE: &str = "kubernetes.io/enforce-mountable-secrets";
/// The lists of containers, and their names in errors.
const CONTAINERS: [(&str, &str); 2] =
    [("spec.initContainers", "init container"), ("spec.containers", "container")];
const EPHEMERAL: (&str, &str) = ("spec.ephemeralContainers", "ephemeral container");

/// A description of a reference, and the name of its Secret.
type Reference<'a> = (String, &'a str);

/// Checks a new pod.
pub(super) fn check_pod(pod: &Object, account: &Object) -> Result<(), String> {
    if !is_enforced(account) {
        return Ok(());
    }
    let volumes =
        pod.list_at("spec.volumes").iter().filter_map(|volume| volume["secret"]["secretName"].as_str());
    let volumes = volumes.map(|name| ("volume with secret.secretName".to_owned(), name));
    let variables = CONTAINERS.into_iter().flat_map(|list| in_environment(pod, list));
    check(volumes.chain(variables), account, "secrets", "secret")?;
    let pulls = pod.list_at("spec.imagePullSecrets").iter().enumerate();
    let pulls = pulls.map(|(i, secret)| (format!("imagePullSecrets[{i}].name"), name(secret)));
    check(pulls, account, "imagePullSecrets", "imagePullSecret")
}

/// Checks the ephemeral containers of a pod.
pub(super) fn check_ephemeral(pod: &Object, account: &Object) -> Result<(), String> {
    if !is_enforced(account) {
        return Ok(());
    }
    check(in_environment(pod, EPHEMERAL).into_iter(), account, "secrets", "secret")
}

fn is_enforced(account: &Object) -> bool {
    matches!(account.annotation(ENFORCE), Some("1" | "t" | "T" | "true" | "TRUE" | "True"))
}

fn name(value: &Value) -> &str {
    value["name"].as_str().unwrap_or_default()
}

fn in_environment<'a>(pod: &'a Object, (path, what): (&str, &str)) -> Vec<Reference<'a>> {
    let mut found = Vec::new();
    for container in pod.list_at(path) {
        let list = |field: &str| container[field].as_array().into_iter().flatten();
        let variables =
            list("env").map(|one| (format!("envVar {}", name(one)), &one["valueFrom"]["secretKeyRef"]));
        let sources = list("envFrom").map(|one| ("envFrom".to_owned(), &one["secretRef"]));
        found.extend(variables.chain(sources).filter(|(_, secret)| secret.is_object()).map(
            |(how, secret)| {
                (format!("{what} {} with {how} referencing secret.secretName", name(container)), name(secret))
            },
        ));
    }
    found
}

/// Fails for the first reference to a Secret that is not in the account's `list`.
fn check<'a>(
    mut references: impl Iterator<Item = Reference<'a>>,
    account: &Object,
    list: &str,
    noun: &str,
) -> Result<(), String> {
    let is_listed = |secret: &str| account.list_at(list).iter().any(|listed| name(listed) == secret);
    let Some((place, secret)) = references.find(|(_, secret)| !is_listed(secret)) else { return Ok(()) };
    Err(format!(
        "{place}={secret:?} is not allowed because service account {} does not reference that {noun}",
        account.name()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_listed_secrets_are_allowed() {
        let check = |enforce: &str, spec: Value, expect: &str| {
            let account = json!({"metadata": {"name": "a", "annotations": {ENFORCE: enforce}},
                "secrets": [{"name": "listed"}], "imagePullSecrets": [{"name": "pull"}]});
            let [pod, account] = [json!({"spec": spec}), account].map(|one| Object::try_from(one).unwrap());
            let found = check_pod(&pod, &account).and_then(|()| check_ephemeral(&pod, &account));
            let found = found.err().unwrap_or_default();
            assert_eq!(found.split(" is not allowed because").next(), Some(expect), "{spec}");
        };
        let volume = |name: &str| json!({"volumes": [{"secret": {"secretName": name}}]});
        check("true", volume("listed"), "");
        check("false", volume("z"), "");
        check("T", volume("z"), "volume with secret.secretName=\"z\"");
        check("true", json!({"volumes": [{"projected": {"sources": [{"secret": {"name": "z"}}]}}]}), "");
        let variable =
            json!([{"name": "c", "env": [{"name": "V", "valueFrom": {"secretKeyRef": {"name": "z"}}}]}]);
        let source = json!([{"name": "c", "envFrom": [{"configMapRef": {}}, {"secretRef": {"name": "z"}}]}]);
        for (list, containers, start) in [
            ("containers", &variable, "container c with envVar V"),
            ("initContainers", &source, "init container c with envFrom"),
            ("ephemeralContainers", &variable, "ephemeral container c with envVar V"),
        ] {
            check("true", json!({list: containers}), &format!("{start} referencing secret.secretName=\"z\""));
        }
        let pulls = json!({"imagePullSecrets": [{"name": "pull"}, {"name": "listed"}]});
        check("true", pulls, "imagePullSecrets[1].name=\"listed\"");
    }
}
