//! The audit policy: which requests are recorded, and at which level. The first matching rule applies.

use super::event::Stage;
use crate::{
    attributes::{Attributes, url_matches},
    user::UserInfo,
};
use api::meta::field::{FieldError, Path};
use serde::Deserialize;
use serde_json::Value;
use serve::config_file::{FileError, FileKind, fields};
use std::fmt;

const FILE: FileKind = FileKind { flag: "audit-policy-file", versions: &["audit.k8s.io/v1"], name: "Policy" };

/// How much of a request is recorded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Level {
    /// Nothing.
    #[default]
    None,
    /// User, verb, resource, time and result.
    Metadata,
    /// Metadata and the request body.
    Request,
    /// Metadata, the request body and the response body.
    RequestResponse,
}

const LEVELS: [(&str, Level); 4] = [
    ("None", Level::None),
    ("Metadata", Level::Metadata),
    ("Request", Level::Request),
    ("RequestResponse", Level::RequestResponse),
];

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(LEVELS.iter().find(|(_, level)| level == self).map_or("None", |(name, _)| name))
    }
}

/// A rule's resources in one API group, by plural name.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Resources {
    group: String,
    resources: Vec<String>,
    resource_names: Vec<String>,
}

/// A rule as written in the file. Empty lists match everything.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Rule {
    level: String,
    users: Vec<String>,
    user_groups: Vec<String>,
    verbs: Vec<String>,
    resources: Vec<Resources>,
    namespaces: Vec<String>,
    #[serde(rename = "nonResourceURLs")]
    non_resource_urls: Vec<String>,
    omit_stages: Vec<String>,
    omit_managed_fields: Option<bool>,
}

/// The top level of the file, with the rules still unparsed.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct PolicyFile {
    omit_stages: Vec<String>,
    omit_managed_fields: bool,
    rules: Vec<Value>,
}

/// The result of evaluating the policy for a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Decision {
    pub(super) level: Level,
    /// The stages for which no event is generated.
    pub(super) omitted: Vec<Stage>,
    /// Leave `managedFields` out of objects.
    pub(super) omit_managed_fields: bool,
}

/// A valid audit policy.
#[derive(Debug)]
pub(crate) struct Policy {
    rules: Vec<(Rule, Decision)>,
}

impl Policy {
    /// Reads a policy file.
    pub(crate) fn load(path: &std::path::Path) -> Result<Self, FileError> {
        FILE.load(path, Self::parse)
    }

    fn parse(text: &str) -> Result<Self, String> {
        let head: PolicyFile = FILE.parse(text)?;
        if head.rules.is_empty() {
            return Err("it has no rules".into());
        }
        let omitted = stages(&Path::new("omitStages"), &head.omit_stages).map_err(|e| e.to_string())?;
        let mut rules = Vec::new();
        for (index, rule) in head.rules.into_iter().enumerate() {
            let path = Path::new("rules").index(index);
            let rule: Rule = fields(rule).map_err(|error| format!("{}: {error}", path.as_str()))?;
            let mut decision = rule.decision(&path).map_err(|error| error.to_string())?;
            decision.omitted.extend(&omitted);
            decision.omit_managed_fields = rule.omit_managed_fields.unwrap_or(head.omit_managed_fields);
            rules.push((rule, decision));
        }
        Ok(Self { rules })
    }

    /// Evaluates the policy for a request. `user` is `None` if authentication failed.
    pub(crate) fn decide(&self, user: Option<&UserInfo>, info: &Attributes<'_>) -> Decision {
        let first = self.rules.iter().find(|(rule, _)| rule.matches(user, info));
        first.map(|(_, decision)| decision.clone()).unwrap_or_default()
    }
}

fn stages(path: &Path, names: &[String]) -> Result<Vec<Stage>, FieldError> {
    let stage = |(index, name): (usize, &String)| {
        let found = Stage::ALL.into_iter().find(|stage| stage.name() == name);
        found.ok_or_else(|| {
            FieldError::not_supported(&path.index(index), name.as_str(), &Stage::ALL.map(Stage::name))
        })
    };
    names.iter().enumerate().map(stage).collect()
}

impl Rule {
    /// Validates the rule and returns its level and omitted stages.
    fn decision(&self, path: &Path) -> Result<Decision, FieldError> {
        let level = LEVELS.iter().find(|(name, _)| *name == self.level).map(|(_, level)| *level);
        let level = level.ok_or_else(|| match self.level.as_str() {
            "" => FieldError::required(&path.child("level"), ""),
            other => FieldError::not_supported(&path.child("level"), other, &LEVELS.map(|(name, _)| name)),
        })?;
        self.check_urls(&path.child("nonResourceURLs"))?;
        self.check_resources(&path.child("resources"))?;
        let omitted = stages(&path.child("omitStages"), &self.omit_stages)?;
        Ok(Decision { level, omitted, omit_managed_fields: false })
    }

    fn check_urls(&self, path: &Path) -> Result<(), FieldError> {
        let for_resources = !self.resources.is_empty() || !self.namespaces.is_empty();
        if for_resources && !self.non_resource_urls.is_empty() {
            let why = "rules cannot apply to both regular resources and non-resource URLs";
            return Err(FieldError::invalid(path, Value::from(self.non_resource_urls.clone()), why));
        }
        for (index, url) in self.non_resource_urls.iter().enumerate() {
            let why = if url == "*" {
                continue;
            } else if !url.starts_with('/') {
                "non-resource URL rules must begin with a '/' character"
            } else if url.strip_suffix('*').unwrap_or(url).contains('*') {
                "non-resource URL wildcards '*' must be the final character of the rule"
            } else {
                continue;
            };
            return Err(FieldError::invalid(&path.index(index), url.as_str(), why));
        }
        Ok(())
    }

    fn check_resources(&self, path: &Path) -> Result<(), FieldError> {
        for (index, entry) in self.resources.iter().enumerate() {
            let path = path.index(index);
            if entry.group.contains('/') {
                let why = "must be the name of an API group without a version, for example apps";
                return Err(FieldError::invalid(&path.child("group"), entry.group.as_str(), why));
            }
            if !entry.resource_names.is_empty() && entry.resources.is_empty() {
                let names = Value::from(entry.resource_names.clone());
                let why = "using resourceNames requires at least one resource";
                return Err(FieldError::invalid(&path.child("resourceNames"), names, why));
            }
        }
        Ok(())
    }

    fn matches(&self, user: Option<&UserInfo>, info: &Attributes<'_>) -> bool {
        let is_one = |list: &[String], name: &str| list.is_empty() || list.iter().any(|own| own == name);
        let groups = user.map_or(&[][..], |user| &user.groups);
        if !is_one(&self.users, user.map_or("", |user| &user.name))
            || !(self.user_groups.is_empty() || groups.iter().any(|group| self.user_groups.contains(group)))
            || !is_one(&self.verbs, info.verb)
        {
            return false;
        }
        if !info.is_resource {
            return self.resources.is_empty()
                && self.namespaces.is_empty()
                && (self.non_resource_urls.is_empty()
                    || self.non_resource_urls.iter().any(|url| url_matches(url, info.path)));
        }
        self.non_resource_urls.is_empty()
            && is_one(&self.namespaces, info.namespace)
            && (self.resources.is_empty() || self.resources.iter().any(|entry| entry.matches_request(info)))
    }
}

impl Resources {
    fn matches_request(&self, info: &Attributes<'_>) -> bool {
        let covers = |pattern: &String| match pattern.split_once('/') {
            None => pattern == "*" || (info.subresource.is_empty() && *pattern == info.resource),
            Some((resource, subresource)) => {
                !info.subresource.is_empty()
                    && (resource == "*" || resource == info.resource)
                    && (subresource == "*" || subresource == info.subresource)
            }
        };
        self.group == info.group
            && (self.resources.is_empty() || self.resources.iter().any(covers))
            && (self.resource_names.is_empty() || self.resource_names.iter().any(|name| name == info.name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::request_info;

    fn policy(rules: &str) -> Result<Policy, String> {
        Policy::parse(&format!("apiVersion: audit.k8s.io/v1\nkind: Policy\n{rules}"))
    }

    /// Whether a policy with one rule for level Metadata records a request.
    fn matches(rule: &str, user: Option<(&str, &str)>, request: &str) -> bool {
        let policy = policy(&format!("rules: [{{level: Metadata, {rule}}}]")).unwrap();
        let user = user.map(|(name, group)| UserInfo::authenticated(name, vec![group.into()]));
        let (method, uri) = request.split_once(' ').unwrap();
        let info = request_info::parse(&method.parse().unwrap(), &uri.parse().unwrap());
        policy.decide(user.as_ref(), &info.attributes()).level == Level::Metadata
    }

    #[test]
    fn rules_match_what_they_name() {
        let jane = Some(("jane", "developers"));
        let check = |rule: &str, yes: &[&str], no: &[&str]| {
            for (requests, expect) in [(yes, true), (no, false)] {
                for request in requests {
                    assert_eq!(matches(rule, jane, request), expect, "{rule}: {request}");
                }
            }
        };
        let (pods, log) = ("GET /api/v1/namespaces/a/pods", "GET /api/v1/namespaces/a/pods/p/log");
        let (deployments, scale) = (
            "POST /apis/apps/v1/namespaces/b/deployments",
            "PUT /apis/apps/v1/namespaces/b/deployments/d/scale",
        );
        let (nodes, health) = ("GET /api/v1/nodes", "GET /healthz/ping");
        check("", &[pods, log, deployments, scale, nodes, health], &[]);
        check("verbs: [list]", &[pods, nodes], &[log, deployments, health]);
        check("verbs: [get]", &[log, health], &[pods]);
        check("resources: [{group: ''}]", &[pods, log, nodes], &[deployments, health]);
        check("resources: [{group: '', resources: [pods]}]", &[pods], &[log, nodes, deployments]);
        check("resources: [{resources: [pods/log]}]", &[log], &[pods]);
        check("resources: [{resources: ['pods/*']}]", &[log], &[pods]);
        check("resources: [{resources: ['*']}]", &[pods, log, nodes], &[scale]);
        check("resources: [{group: apps, resources: ['*/scale']}]", &[scale], &[deployments, log]);
        check("resources: [{resources: [pods/log], resourceNames: [p]}]", &[log], &[pods]);
        check("resources: [{resources: [pods/log], resourceNames: [q]}]", &[], &[log]);
        check("resources: [{group: apps}, {resources: [nodes]}]", &[nodes, scale], &[pods]);
        check("namespaces: [a]", &[pods, log], &[deployments, nodes, health]);
        check("namespaces: ['']", &[nodes], &[pods, health]);
        check("nonResourceURLs: ['/healthz*']", &[health], &[pods, "GET /version"]);
        check("nonResourceURLs: [/healthz]", &["GET /healthz"], &[health]);
        check("nonResourceURLs: ['*']", &[health], &[pods]);
        check("users: [jane]", &[pods, health], &[]);
        check("users: [bob]", &[], &[pods, health]);
        check("userGroups: [other, developers]", &[pods, health], &[]);
        check("userGroups: ['system:authenticated'], verbs: [list]", &[pods], &[log]);
        check("users: [jane], userGroups: [other]", &[], &[pods]);
        check("users: null, verbs: null", &[pods], &[]);
        assert!(matches("", None, pods), "a request that was not authenticated");
        assert!(!matches("users: [jane]", None, pods));
        assert!(!matches("userGroups: ['system:authenticated']", None, pods));
    }

    #[test]
    fn the_first_match_decides() {
        let policy = policy(
            "omitStages: [RequestReceived]\nomitManagedFields: true\nrules:\n\
             - {level: None, verbs: [watch]}\n\
             - {level: Request, verbs: [create], omitStages: [Panic], omitManagedFields: false}\n\
             - {level: RequestResponse, verbs: [create, update]}\n",
        );
        let policy = policy.unwrap();
        let check = |verb: &'static str, level: Level, omitted: &[Stage], omit_managed_fields: bool| {
            let decision = policy.decide(None, &Attributes { verb, ..Attributes::default() });
            assert_eq!(decision, Decision { level, omitted: omitted.into(), omit_managed_fields }, "{verb}");
        };
        check("watch", Level::None, &[Stage::RequestReceived], true);
        check("create", Level::Request, &[Stage::Panic, Stage::RequestReceived], false);
        check("update", Level::RequestResponse, &[Stage::RequestReceived], true);
        check("get", Level::None, &[], false);
    }

    #[test]
    fn mistakes_are_named() {
        let check = |rules: &str, expect: &str| {
            let found = policy(rules).map(|_| ()).unwrap_err();
            assert_eq!(found, expect, "{rules}");
        };
        check("", "it has no rules");
        check("rules: [{level: None}, {verbs: [get]}]", "rules[1].level: Required value");
        check(
            "rules: [{level: All}]",
            "rules[0].level: Unsupported value: \"All\": supported values: \"None\", \"Metadata\", \"Request\", \"RequestResponse\"",
        );
        check(
            "rules: [{level: None}, {level: None, verb: get}]",
            "rules[1]: unknown field `verb`, expected one of `level`, `users`, `userGroups`, `verbs`, `resources`, `namespaces`, `nonResourceURLs`, `omitStages`, `omitManagedFields`",
        );
        check(
            "rules: [{level: None, omitStages: [Done]}]",
            "rules[0].omitStages[0]: Unsupported value: \"Done\": supported values: \"RequestReceived\", \"ResponseStarted\", \"ResponseComplete\", \"Panic\"",
        );
        check(
            "rules: [{level: None, resources: [{group: apps/v1}]}]",
            "rules[0].resources[0].group: Invalid value: \"apps/v1\": must be the name of an API group without a version, for example apps",
        );
        check(
            "rules: [{level: None, resources: [{resourceNames: [a]}]}]",
            "rules[0].resources[0].resourceNames: Invalid value: [\"a\"]: using resourceNames requires at least one resource",
        );
        check(
            "rules: [{level: None, namespaces: [a], nonResourceURLs: [/a]}]",
            "rules[0].nonResourceURLs: Invalid value: [\"/a\"]: rules cannot apply to both regular resources and non-resource URLs",
        );
        for (url, why) in [
            ("healthz", "non-resource URL rules must begin with a '/' character"),
            ("/a*b", "non-resource URL wildcards '*' must be the final character of the rule"),
            ("/a**", "non-resource URL wildcards '*' must be the final character of the rule"),
        ] {
            let expect = format!("rules[0].nonResourceURLs[0]: Invalid value: \"{url}\": {why}");
            check(&format!("rules: [{{level: None, nonResourceURLs: ['{url}']}}]"), &expect);
        }
        assert_eq!(
            Policy::parse("apiVersion: v1\nkind: Pod").map(|_| ()).unwrap_err(),
            "expected apiVersion audit.k8s.io/v1 and kind Policy, got \"v1\" and \"Pod\""
        );
    }
}
