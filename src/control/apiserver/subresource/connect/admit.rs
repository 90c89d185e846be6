//! Admission of a CONNECT. Webhooks and policies review the options of the request as an object, before the server
//! looks for the pod, node or Service.

use super::options::escape;
use crate::{
    admission::{Operation, Record, scope::Scope},
    protocol::{
        request::{Query, RequestInfo},
        warnings::Warnings,
    },
    server::Server,
    user::UserInfo,
};
use api::{Object, meta::status::Status};
use serde_json::Value;

const FLAGS: [&str; 4] = ["stdin", "stdout", "stderr", "tty"];

/// Runs admission. `path` is the decoded path of a proxy request. Returns the options if they were mutated.
pub(super) async fn admit(
    server: &Server,
    user: &UserInfo,
    info: &RequestInfo,
    warnings: &Warnings,
    path: &str,
) -> api::Result<Option<Object>> {
    if !info.query.all("dryRun").is_empty() {
        return Err(Status::bad_request("dryRun is not supported"));
    }
    let resource = server.resource(&info.group, &info.resource);
    let kind = resource.subresource(&info.subresource).map_or("", |sub| sub.gvk.kind.as_str());
    let (sent, record) = (to_object(kind, &info.query, path), Record::new(&info.audit));
    let scope = Scope {
        user: Some(user),
        subresource: &info.subresource,
        warnings: Some(warnings),
        record: Some(&record),
        ..Scope::server(server, &resource, &info.namespace)
    };
    let mut options = sent.clone();
    scope.admit_mutating(Operation::Connect, &info.name, Some(&mut options), None).await?;
    scope.admit_validating(Operation::Connect, &info.name, Some(&mut options), None).await?;
    Ok((options != sent).then_some(options))
}

/// The options as an object of `kind`: `PodExecOptions` and the like.
fn to_object(kind: &str, query: &Query, path: &str) -> Object {
    let mut options = Object::new("v1", kind);
    options.remove("metadata");
    match kind {
        "PodExecOptions" | "PodAttachOptions" => {
            FLAGS.iter().filter(|flag| query.flag(flag)).for_each(|flag| options.set(flag, true));
            query.get("container").into_iter().for_each(|name| options.set("container", name));
            if kind == "PodExecOptions" {
                options.set("command", Some(query.all("command").to_vec()).filter(|words| !words.is_empty()));
            }
        }
        "PodPortForwardOptions" => {
            let ports = query.all("ports").iter().chain(query.all("port")).flat_map(|list| list.split(','));
            ports
                .filter_map(|port| port.parse::<u16>().ok())
                .for_each(|port| options.push("ports", port.into()));
        }
        _ if path.is_empty() => {}
        _ => options.set("path", path),
    }
    options
}

/// The query of an exec, attach or port-forward with these options.
pub(super) fn to_query(options: &Object) -> Query {
    let fields = FLAGS.into_iter().chain(["container", "command", "ports"]);
    let pairs = fields.filter_map(|name| Some((name, options.get(name)?))).flat_map(|(name, value)| {
        let values = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
        values.iter().filter(|value| !value.is_null()).map(move |value| match value {
            Value::String(text) => format!("{name}={}", escape(text)),
            other => format!("{name}={other}"),
        })
    });
    Query::parse(&pairs.collect::<Vec<_>>().join("&"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn options_as_objects() {
        let check = |kind: &str, query: &str, path: &str, mut expect: Value| {
            let options = to_object(kind, &Query::parse(query), path);
            assert_eq!(to_object(kind, &to_query(&options), path), options, "{query} survives a mutation");
            (expect["kind"], expect["apiVersion"]) = (kind.into(), "v1".into());
            assert_eq!(options.into_value(), expect, "{query}");
        };
        let exec = json!({"stdin": true, "tty": true, "container": "a", "command": ["sh", "a&b c"]});
        check("PodExecOptions", "command=sh&command=a%26b+c&stdin=true&tty=1&stdout=0&container=a", "", exec);
        check("PodExecOptions", "", "", json!({"command": null}));
        check("PodAttachOptions", "stdin=true&command=sh", "", json!({"stdin": true}));
        check(
            "PodPortForwardOptions",
            "ports=80,81&ports=82&container=a",
            "",
            json!({"ports": [80, 81, 82]}),
        );
        check("PodProxyOptions", "path=z", "/b/", json!({"path": "/b/"}));
        check("NodeProxyOptions", "", "", json!({}));
    }
}
