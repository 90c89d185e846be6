//! [`RequestInfo`]: the verb, resource and query of a request, parsed once from its method and URL.
//!
//! `request_info` builds it; authorization, admission and the verbs only read it. The attributes are
//! upstream's: <https://kubernetes.io/docs/reference/access-authn-authz/authorization/>.

use crate::{attributes::Attributes, audit::context::AuditContext};
use percent_encoding::percent_decode_str;
use std::{borrow::Cow, collections::BTreeMap};

/// The attributes of one request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RequestInfo {
    /// One of get, list, watch, create, update, patch, delete and deletecollection. For a non-resource path,
    /// the HTTP method in lower case.
    pub(crate) verb: &'static str,
    /// Whether the path names a resource (`/api/v1/...`, `/apis/GROUP/VERSION/...`).
    pub(crate) is_resource: bool,
    /// The path as received, without the query.
    pub(crate) path: String,
    /// API group, empty for the core group.
    pub(crate) group: String,
    /// API version.
    pub(crate) version: String,
    /// The plural, e.g. `pods`.
    pub(crate) resource: String,
    /// The subresource, e.g. `status`; empty when there is none.
    pub(crate) subresource: String,
    /// Namespace, empty when the path has none.
    pub(crate) namespace: String,
    /// Object name, empty for collections. For list and watch with the field selector `metadata.name=x` it is
    /// `x`, so that authorization by name works.
    pub(crate) name: String,
    /// What follows the subresource in the path (proxy), without the leading slash.
    pub(crate) rest: String,
    /// The query's parameters.
    pub(crate) query: Query,
    /// The request's record for the audit log.
    pub(crate) audit: AuditContext,
}

impl RequestInfo {
    /// The attributes that authorizers and the audit policy evaluate.
    pub(crate) fn attributes(&self) -> Attributes<'_> {
        let selects = matches!(self.verb, "list" | "watch" | "deletecollection");
        let selector = |name| self.query.get(name).filter(|_| selects).unwrap_or_default();
        Attributes {
            verb: self.verb,
            is_resource: self.is_resource,
            path: &self.path,
            group: &self.group,
            version: &self.version,
            resource: &self.resource,
            subresource: &self.subresource,
            namespace: &self.namespace,
            name: &self.name,
            field_selector: selector("fieldSelector"),
            label_selector: selector("labelSelector"),
        }
    }

    /// Whether the verb is non-mutating.
    pub(crate) fn read_only(&self) -> bool {
        matches!(self.verb, "get" | "list" | "watch" | "head" | "options")
    }
}

/// The query's parameters, decoded, in order of their names; a parameter may occur several times.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Query {
    /// The raw query string, without the question mark.
    pub(crate) raw: String,
    values: BTreeMap<String, Vec<String>>,
}

impl Query {
    /// Parses a query string. Never fails: invalid escapes are kept as they are.
    pub(crate) fn parse(raw: &str) -> Self {
        let mut values: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for pair in raw.split('&').filter(|p| !p.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let value = decode(value, true).into_owned();
            values.entry(decode(name, true).into_owned()).or_default().push(value);
        }
        Query { raw: raw.to_string(), values }
    }

    /// The first value of a parameter; `None` when absent or empty.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.values.get(name).and_then(|v| v.first()).map(String::as_str).filter(|v| !v.is_empty())
    }

    /// All values of a parameter.
    pub(crate) fn all(&self, name: &str) -> &[String] {
        self.values.get(name).map_or(&[], Vec::as_slice)
    }

    /// Whether a boolean parameter is set: present and not `false` or `0`, as in upstream.
    pub(crate) fn flag(&self, name: &str) -> bool {
        self.values
            .get(name)
            .and_then(|v| v.first())
            .is_some_and(|v| !matches!(v.to_lowercase().as_str(), "false" | "0"))
    }
}

/// Decodes percent escapes and, if `plus` is set, `+` as a space.
pub(crate) fn decode(text: &str, plus: bool) -> Cow<'_, str> {
    if plus && text.contains('+') {
        return decode(&text.replace('+', " "), false).into_owned().into();
    }
    percent_decode_str(text).decode_utf8_lossy()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_are_decoded() {
        let q = Query::parse(
            "labelSelector=app%3Dweb%2Ctier+in+(a)&watch=true&limit=&command=a&command=b&force=0",
        );
        assert_eq!(q.get("labelSelector"), Some("app=web,tier in (a)"));
        assert_eq!((q.flag("watch"), q.flag("force"), q.flag("absent")), (true, false, false));
        assert_eq!(q.get("limit"), None);
        assert_eq!(q.all("command"), ["a", "b"]);
        assert_eq!(decode("%zz%4", false), "%zz%4");
    }
}
