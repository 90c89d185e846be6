//! The part of `trireme doctor` about stored objects: those that today's rules refuse,
//! and those that cannot be read. The API server finds them.

use host_base::{Error, Result, manual, printable};
use kube::Client;
use serde::Deserialize;

use super::problem::{Problem, problem};

/// The answer of `/trireme/invalid`.
#[derive(Debug, Default, Deserialize)]
pub(super) struct InvalidObjects {
    invalid: Vec<Invalid>,
    /// Keys in the store.
    unreadable: Vec<String>,
}

#[derive(Debug, Deserialize)]
struct Invalid {
    resource: String,
    namespace: String,
    name: String,
    errors: Vec<String>,
}

impl InvalidObjects {
    /// Asks the API server, which validates every object for its answer.
    pub(super) async fn read(client: &Client) -> Result<Self> {
        let request = http::Request::get("/trireme/invalid").body(Vec::new());
        let answer = client.request(request.map_err(Error::api("build a request"))?).await;
        answer.map_err(Error::api("get /trireme/invalid"))
    }

    pub(super) fn problems(&self) -> Vec<Problem> {
        let unreadable = self.unreadable.iter().map(|key| {
            let remedy = format!(
                "if it is encrypted, it can be read again once its key is back. See the manual: {}",
                manual::page("store.md")
            );
            problem(
                "store",
                printable(&format!("the value of {key} cannot be decrypted or decoded")),
                None,
                remedy,
            )
        });
        let invalid = self.invalid.iter().map(|Invalid { resource, namespace, name, errors }| {
            let within = if namespace.is_empty() { String::new() } else { format!(" -n {namespace}") };
            let what = format!("is stored, but would be refused as a new object: {}", errors.join("; "));
            let remedy = format!(
                "it keeps working; correct it with kubectl edit {resource} {}{within}. If the field is immutable, \
                 correct only your manifest: deleting an object can delete its data",
                shlex::try_quote(name).unwrap_or_default()
            );
            let key = if namespace.is_empty() { name.clone() } else { format!("{namespace}/{name}") };
            problem(&printable(&format!("{resource} {key}")), printable(&what), None, printable(&remedy))
        });
        unreadable.chain(invalid).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_are_listed_with_their_rules() {
        let job = serde_json::json!({"resource": "jobs.batch", "namespace": "a", "name": "b", "errors": ["x", "y"]});
        let answer = serde_json::json!({"invalid": [job], "unreadable": ["/registry/secrets/a/c"]});
        let problems = serde_json::from_value::<InvalidObjects>(answer).unwrap().problems();
        let text: String = problems.iter().map(ToString::to_string).collect();
        assert!(text.starts_with("store: the value of /registry/secrets/a/c cannot be"), "{text}");
        assert!(
            text.contains("jobs.batch a/b: is stored, but would be refused as a new object: x; y\n"),
            "{text}"
        );
        assert!(text.contains("kubectl edit jobs.batch b -n a"), "{text}");
    }
}
