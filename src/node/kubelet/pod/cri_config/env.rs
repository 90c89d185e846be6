//! A container's environment: variables from values, ConfigMaps, Secrets, files, pod fields, resources and Services,
//! and the expansion of `$(NAME)`. Later definitions override earlier ones.

use std::{collections::BTreeMap, sync::Arc};

use k8s_openapi::api::core::v1::{Container, EnvFromSource, EnvVar, EnvVarSource, Pod, Service};

use super::env_file;
use crate::{
    cluster::Cluster,
    context::Host,
    os::blocking,
    pod::machine::Failure,
    podspec::{downward, namespace, resources, spec, uid},
    volume::Mounted,
};

/// Variables in the order in which they were defined.
pub type Variables = Vec<(String, String)>;

/// Expands `$(NAME)`; `$$` is a dollar sign, an unknown name stays as written.
#[must_use]
pub fn expand(text: &str, variables: &Variables) -> String {
    replace(text, variables, &mut Vec::new())
}

/// Expands the command of an exec probe, which knows only the literal values of the container's `env`.
#[must_use]
pub fn expand_literals(command: &[String], container: &Container) -> Vec<String> {
    let all = container.env.iter().flatten();
    let literals: Variables =
        all.map(|one| (one.name.clone(), one.value.clone().unwrap_or_default())).collect();
    command.iter().map(|word| expand(word, &literals)).collect()
}

/// Expands a path; an undefined or empty variable is an error.
///
/// # Errors
/// Names those variables.
pub fn expand_strictly(text: &str, variables: &Variables) -> Result<String, String> {
    let mut missing = Vec::new();
    let path = replace(text, variables, &mut missing);
    missing.sort();
    missing.dedup();
    if missing.is_empty() { Ok(path) } else { Err(format!("missing value for {}", missing.join(", "))) }
}

fn replace(text: &str, variables: &Variables, missing: &mut Vec<String>) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find('$') {
        out.push_str(&rest[..at]);
        rest = &rest[at + 1..];
        if let Some(after) = rest.strip_prefix('$') {
            out.push('$');
            rest = after;
        } else if let Some((name, after)) = rest.strip_prefix('(').and_then(|rest| rest.split_once(')')) {
            let value = value(variables, name);
            out.push_str(value.unwrap_or(&format!("$({name})")));
            missing.extend(value.is_none_or(str::is_empty).then(|| name.to_owned()));
            rest = after;
        } else {
            out.push('$');
        }
    }
    out.push_str(rest);
    out
}

/// The value of a variable.
#[must_use]
pub fn value<'a>(variables: &'a Variables, name: &str) -> Option<&'a str> {
    variables.iter().rev().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
}

fn set(variables: &mut Variables, name: String, value: String) {
    variables.retain(|(key, _)| *key != name);
    variables.push((name, value));
}

/// Everything that a variable may refer to.
pub struct Source<'a> {
    /// The API server.
    pub cluster: &'a dyn Cluster,
    /// The pod.
    pub pod: &'a Pod,
    /// The pod's addresses.
    pub ips: &'a [String],
    /// The node.
    pub host: &'a Host,
    /// The node's allocatable resources, for limits that are not set.
    pub allocatable: &'a resources::List,
    /// The pod's volumes.
    pub volumes: &'a [Mounted],
}

/// Resolves a container's environment.
///
/// # Errors
/// `CreateContainerConfigError` if a required ConfigMap, Secret, file or key is missing.
pub async fn variables(source: &Source<'_>, container: &Container) -> Result<Variables, Failure> {
    let mut result = Variables::new();
    let links = spec(source.pod).enable_service_links.unwrap_or(true);
    for (key, value) in service_variables(&source.cluster.services(), namespace(source.pod), links) {
        set(&mut result, key, value);
    }
    for from in container.env_from.iter().flatten() {
        for (key, value) in env_from(source, from).await? {
            set(&mut result, key, value);
        }
    }
    for variable in container.env.iter().flatten() {
        if let Some(value) = resolve_variable(source, container, variable, &result).await? {
            set(&mut result, variable.name.clone(), value);
        }
    }
    Ok(result)
}

fn config_error(message: String) -> Failure {
    Failure::new("CreateContainerConfigError", message)
}

/// The data of a ConfigMap or Secret.
type Data = BTreeMap<String, String>;

async fn config_map(source: &Source<'_>, name: &str) -> Result<Option<Data>, Failure> {
    let found = source.cluster.config_map(namespace(source.pod), name).await;
    Ok(found.map_err(|error| config_error(error.chain()))?.map(|map| map.data.unwrap_or_default()))
}

async fn secret(source: &Source<'_>, name: &str) -> Result<Option<Data>, Failure> {
    let found = source.cluster.secret(namespace(source.pod), name).await;
    let found = found.map_err(|error| config_error(error.chain()))?;
    // Runtimes pass variables on as JSON, which requires valid UTF-8.
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    Ok(found.map(|secret| {
        secret.data.unwrap_or_default().into_iter().map(|(key, bytes)| (key, text(bytes.0))).collect()
    }))
}

async fn env_from(source: &Source<'_>, from: &EnvFromSource) -> Result<Data, Failure> {
    let (kind, name, optional, found) = if let Some(reference) = &from.config_map_ref {
        ("configmap", &reference.name, reference.optional, config_map(source, &reference.name).await?)
    } else if let Some(reference) = &from.secret_ref {
        ("secret", &reference.name, reference.optional, secret(source, &reference.name).await?)
    } else {
        return Ok(BTreeMap::new());
    };
    let prefix = from.prefix.as_deref().unwrap_or_default();
    match found {
        Some(data) => Ok(data.into_iter().map(|(key, value)| (format!("{prefix}{key}"), value)).collect()),
        None if optional == Some(true) => Ok(BTreeMap::new()),
        None => Err(config_error(format!("{kind} \"{name}\" not found"))),
    }
}

async fn resolve_variable(
    source: &Source<'_>,
    container: &Container,
    variable: &EnvVar,
    so_far: &Variables,
) -> Result<Option<String>, Failure> {
    match &variable.value_from {
        None => Ok(Some(expand(variable.value.as_deref().unwrap_or_default(), so_far))),
        Some(from) => resolve_value_from(source, container, from).await,
    }
}

async fn resolve_value_from(
    source: &Source<'_>,
    container: &Container,
    from: &EnvVarSource,
) -> Result<Option<String>, Failure> {
    if let Some(reference) = &from.field_ref {
        return match downward::field(source.pod, &reference.field_path, source.ips, &source.host.ips) {
            Some(value) => Ok(Some(value)),
            None => Err(config_error(format!("unsupported fieldPath: {}", reference.field_path))),
        };
    }
    if let Some(reference) = &from.resource_field_ref {
        let other = reference.container_name.as_deref().filter(|name| !name.is_empty());
        let pod_spec = spec(source.pod);
        let missing = |name| config_error(format!("container {name} not found"));
        let named = |name| crate::podspec::find(&pod_spec, name).ok_or_else(|| missing(name));
        let of = other.map(named).transpose()?.unwrap_or(container);
        let divisor = reference.divisor.as_ref().map_or("1", |divisor| divisor.0.as_str());
        return Ok(resources::field(&pod_spec, of, &reference.resource, divisor, source.allocatable));
    }
    if let Some(selector) = &from.file_key_ref {
        let name = &selector.volume_name;
        let volume = source.volumes.iter().find(|volume| volume.name == *name);
        let volume =
            volume.ok_or_else(|| config_error(format!("volume \"{name}\" of fileKeyRef not found")))?;
        let (path, selector) = (volume.path.clone(), selector.clone());
        let read = move |_: &_| env_file::value(&path, &selector);
        let value = blocking::call(&volume.path, uid(source.pod), blocking::TIMEOUT, read).await;
        let value = value.unwrap_or_else(|error| Err(format!("cannot reach volume \"{name}\": {error}")));
        return value.map_err(config_error);
    }
    let (kind, name, key, optional, data) = if let Some(reference) = &from.config_map_key_ref {
        (
            "configmap",
            &reference.name,
            &reference.key,
            reference.optional,
            config_map(source, &reference.name).await?,
        )
    } else if let Some(reference) = &from.secret_key_ref {
        (
            "secret",
            &reference.name,
            &reference.key,
            reference.optional,
            secret(source, &reference.name).await?,
        )
    } else {
        return Ok(None);
    };
    let optional = optional == Some(true);
    let title = if kind == "secret" { "Secret" } else { "ConfigMap" };
    match data {
        Some(data) => match data.get(key) {
            Some(value) => Ok(Some(value.clone())),
            None if optional => Ok(None),
            None => {
                let text = format!("couldn't find key {key} in {title} {}/{name}", namespace(source.pod));
                Err(config_error(text))
            }
        },
        None if optional => Ok(None),
        None => Err(config_error(format!("{kind} \"{name}\" not found"))),
    }
}

/// The service environment variables: for the Services of the pod's namespace, and for `default/kubernetes`.
#[must_use]
pub fn service_variables(services: &[Arc<Service>], of: &str, links: bool) -> Variables {
    let mut chosen: BTreeMap<&str, &Service> = BTreeMap::new();
    for service in services {
        let (name, home) =
            (service.metadata.name.as_deref().unwrap_or_default(), service.metadata.namespace.as_deref());
        let is_master = home == Some("default") && name == "kubernetes";
        let own = links && home == Some(of);
        if own || (is_master && !chosen.contains_key(name)) {
            chosen.insert(name, service);
        }
    }
    chosen.into_iter().flat_map(|(name, service)| variables_of_service(name, service)).collect()
}

fn variables_of_service(name: &str, service: &Service) -> Variables {
    let spec = service.spec.clone().unwrap_or_default();
    let address = spec.cluster_ip.filter(|ip| !ip.is_empty() && ip != "None");
    let ports = spec.ports.unwrap_or_default();
    let (Some(address), Some(first)) = (address, ports.first()) else { return Variables::new() };
    let prefix = name.to_uppercase().replace('-', "_");
    let mut out = vec![
        (format!("{prefix}_SERVICE_HOST"), address.clone()),
        (format!("{prefix}_SERVICE_PORT"), first.port.to_string()),
    ];
    for port in ports.iter().filter(|port| port.name.as_deref().is_some_and(|name| !name.is_empty())) {
        let title = port.name.as_deref().unwrap_or_default().to_uppercase().replace('-', "_");
        out.push((format!("{prefix}_SERVICE_PORT_{title}"), port.port.to_string()));
    }
    let url = |protocol: &str, port: i32| {
        format!("{}://{}:{port}", protocol.to_lowercase(), meta::network::bracketed(&address))
    };
    let protocol =
        |port: &k8s_openapi::api::core::v1::ServicePort| port.protocol.clone().unwrap_or("TCP".into());
    out.push((format!("{prefix}_PORT"), url(&protocol(first), first.port)));
    for port in &ports {
        let (protocol, number) = (protocol(port), port.port);
        let base = format!("{prefix}_PORT_{number}_{protocol}");
        out.push((base.clone(), url(&protocol, number)));
        out.push((format!("{base}_PROTO"), protocol.to_lowercase()));
        out.push((format!("{base}_PORT"), number.to_string()));
        out.push((format!("{base}_ADDR"), address.clone()));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_expand() {
        let variables = vec![("A".to_owned(), "1".to_owned())];
        for (text, expect) in [
            ("x$(A)y", "x1y"),
            ("$(B)", "$(B)"),
            ("$$(A)", "$(A)"),
            ("$", "$"),
            ("$(A", "$(A"),
            ("a$b", "a$b"),
            ("ü$(A)", "ü1"),
        ] {
            assert_eq!(expand(text, &variables), expect, "{text}");
        }
        assert_eq!(expand_strictly("x/$(A)$$", &variables).as_deref(), Ok("x/1$"));
        let empty = vec![("Z".to_owned(), String::new())];
        assert_eq!(expand_strictly("$(Z)/$(B)/$(B)", &empty), Err("missing value for B, Z".into()));
    }

    #[test]
    fn probes_know_literal_values() {
        let env = serde_json::json!([{"name": "A", "value": "a"}, {"name": "B", "value": "$(A)"},
            {"name": "C", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}]);
        let container = serde_json::from_value(serde_json::json!({"name": "c", "env": env})).unwrap();
        assert_eq!(expand_literals(&["$(A) $(B) [$(C)] $(D) $$".into()], &container), ["a $(A) [] $(D) $"]);
    }

    #[test]
    fn a_service_has_its_variables() {
        let service: Service = serde_json::from_value(serde_json::json!({
            "metadata": {"name": "kubernetes", "namespace": "default"},
            "spec": {"clusterIP": "10.96.0.1", "ports": [{"name": "https", "port": 443, "protocol": "TCP"}]}
        }))
        .unwrap();
        let variables = service_variables(&[Arc::new(service)], "other", false);
        let get = |name: &str| value(&variables, name);
        assert_eq!(get("KUBERNETES_SERVICE_HOST"), Some("10.96.0.1"));
        assert_eq!(get("KUBERNETES_SERVICE_PORT_HTTPS"), Some("443"));
        assert_eq!(get("KUBERNETES_PORT_443_TCP"), Some("tcp://10.96.0.1:443"));
    }
}
