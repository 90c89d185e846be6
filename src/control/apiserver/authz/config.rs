//! The AuthorizationConfiguration, from its file or from the flags.

use super::webhook::{Settings, Webhook};
use crate::{
    cel::{Conditions, Program},
    flags::authorization::AuthorizationFlags,
    metrics::authorization::Counts,
};
use api::{
    cel::types::{Field, Object, Type},
    meta::name,
};
use prometheus_client::metrics::counter::Counter;
use serde::{Deserialize, Deserializer, de::Error as _};
use serve::config_file::{FileError, FileKind};
use std::{
    error::Error,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

const GROUP: &str = "authorization.k8s.io";
const WEBHOOK: &str = "Webhook";

const FILE: FileKind = FileKind {
    flag: "authorization-config",
    versions: &["apiserver.config.k8s.io/v1", "apiserver.config.k8s.io/v1beta1"],
    name: "AuthorizationConfiguration",
};

/// Default TTL of a webhook's cached "authorized" responses.
const AUTHORIZED_TTL: Duration = Duration::from_secs(300);
/// Default TTL of a webhook's cached "unauthorized" responses.
const UNAUTHORIZED_TTL: Duration = Duration::from_secs(30);
/// Maximum timeout of a webhook, and the timeout of a webhook configured by flags.
const MAX_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of matchConditions per webhook.
const MAX_CONDITIONS: usize = 64;

/// One of the authorizers.
pub(super) struct Step {
    pub(super) mode: Mode<Webhook>,
    /// The counters of allowed and denied requests.
    pub(super) counters: [Counter; 2],
}

/// A built-in authorizer, or a webhook.
pub(super) enum Mode<W> {
    Builtin(Builtin),
    Webhook(W),
}

/// Authorizers without settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Builtin {
    Node,
    Rbac,
    AlwaysAllow,
    AlwaysDeny,
}

const BUILTIN: [(&str, Builtin); 4] = [
    ("Node", Builtin::Node),
    ("RBAC", Builtin::Rbac),
    ("AlwaysAllow", Builtin::AlwaysAllow),
    ("AlwaysDeny", Builtin::AlwaysDeny),
];

/// A validated authorizer configuration, before a webhook's kubeconfig is read.
struct Plan {
    name: String,
    kind: &'static str,
    mode: Mode<Settings>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Configuration {
    authorizers: Vec<Authorizer>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Authorizer {
    r#type: String,
    name: String,
    webhook: Option<Remote>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Remote {
    #[serde(rename = "authorizedTTL", deserialize_with = "duration")]
    authorized_ttl: Duration,
    cache_authorized_requests: Option<bool>,
    #[serde(rename = "unauthorizedTTL", deserialize_with = "duration")]
    unauthorized_ttl: Duration,
    cache_unauthorized_requests: Option<bool>,
    #[serde(deserialize_with = "duration")]
    timeout: Duration,
    subject_access_review_version: String,
    match_condition_subject_access_review_version: String,
    failure_policy: String,
    connection_info: Connection,
    match_conditions: Vec<Condition>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Connection {
    r#type: String,
    kube_config_file: Option<PathBuf>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Condition {
    expression: String,
}

fn duration<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    serve::flags::duration(&String::deserialize(deserializer)?).map_err(D::Error::custom)
}

/// Reads the configuration file.
pub(super) async fn load(path: &Path, counts: &Counts) -> Result<Vec<Step>, FileError> {
    let mut steps = Vec::new();
    for (index, plan) in FILE.load(path, read)?.into_iter().enumerate() {
        let step = open(plan, counts).await;
        steps.push(step.map_err(|error| {
            let at = format!("authorizers[{index}].webhook.connectionInfo.kubeConfigFile");
            FILE.invalid(path, format!("{at}: {error}"))
        })?);
    }
    Ok(steps)
}

/// Builds the authorizers from the flags.
pub(super) async fn from_flags(
    flags: &AuthorizationFlags,
    counts: &Counts,
) -> Result<Vec<Step>, Box<dyn Error + Send + Sync>> {
    let usual = ["Node".to_owned(), "RBAC".to_owned()];
    let modes = if flags.authorization_mode.is_empty() { &usual[..] } else { &flags.authorization_mode };
    let mut steps = Vec::new();
    for mode in modes {
        let plan = match BUILTIN.iter().find(|(kind, _)| kind == mode) {
            Some((kind, one)) => Plan { name: mode.to_lowercase(), kind, mode: Mode::Builtin(*one) },
            None => Plan { name: "default".into(), kind: WEBHOOK, mode: Mode::Webhook(by_flags(flags)) },
        };
        steps.push(open(plan, counts).await?);
    }
    Ok(steps)
}

fn by_flags(flags: &AuthorizationFlags) -> Settings {
    let version = flags.authorization_webhook_version.as_deref().unwrap_or("v1beta1");
    Settings {
        file: flags.authorization_webhook_config_file.clone().unwrap_or_default(),
        version: format!("{GROUP}/{version}"),
        timeout: MAX_TIMEOUT,
        authorized: flags.authorization_webhook_cache_authorized_ttl.unwrap_or(AUTHORIZED_TTL),
        unauthorized: flags.authorization_webhook_cache_unauthorized_ttl.unwrap_or(UNAUTHORIZED_TTL),
        denies_failures: false,
        conditions: Conditions::default(),
    }
}

async fn open(plan: Plan, counts: &Counts) -> Result<Step, Box<dyn Error + Send + Sync>> {
    let Plan { name, kind, mode } = plan;
    let counters = counts.decisions(kind, &name);
    let mode = match mode {
        Mode::Builtin(one) => Mode::Builtin(one),
        Mode::Webhook(settings) => Mode::Webhook(Webhook::open(name, settings, counts.clone()).await?),
    };
    Ok(Step { mode, counters })
}

fn read(text: &str) -> Result<Vec<Plan>, String> {
    let found: Configuration = FILE.parse(text)?;
    if found.authorizers.is_empty() {
        return Err("authorizers: at least one authorization mode must be defined".into());
    }
    let mut plans: Vec<Plan> = Vec::new();
    for (index, one) in found.authorizers.into_iter().enumerate() {
        let plan = plan(one, &plans).map_err(|why| format!("authorizers[{index}].{why}"))?;
        plans.push(plan);
    }
    Ok(plans)
}

/// Validates an authorizer. `others` are the authorizers before it.
fn plan(one: Authorizer, others: &[Plan]) -> Result<Plan, String> {
    let Authorizer { r#type: kind, name, webhook } = one;
    if let Some(why) = name::dns1123_subdomain(&name).first() {
        return Err(format!("name: {name:?} is invalid: {why}"));
    }
    if others.iter().any(|other| other.name == name) {
        return Err(format!("name: {name:?} is taken by another authorizer"));
    }
    let (kind, mode) = match (BUILTIN.iter().find(|(known, _)| *known == kind), webhook) {
        (Some((kind, _)), _) if others.iter().any(|other| other.kind == *kind) => {
            return Err(format!("type: {kind} is already configured, only {WEBHOOK} may be repeated"));
        }
        (Some((kind, _)), Some(_)) => return Err(format!("webhook: not allowed for type {kind}")),
        (Some((kind, one)), None) => (*kind, Mode::Builtin(*one)),
        (None, _) if kind != WEBHOOK => {
            let known = BUILTIN.map(|(known, _)| known).join(", ");
            return Err(format!("type: {kind:?} is not supported, expected {WEBHOOK}, {known}"));
        }
        (None, webhook) => {
            let webhook = webhook.ok_or_else(|| format!("webhook: it is required for type {WEBHOOK}"))?;
            (WEBHOOK, Mode::Webhook(settings(webhook).map_err(|why| format!("webhook.{why}"))?))
        }
    };
    Ok(Plan { name, kind, mode })
}

fn settings(from: Remote) -> Result<Settings, String> {
    let time = |given: Duration, usual, kept: Option<bool>| match (kept, given.is_zero()) {
        (Some(false), _) => Duration::ZERO,
        (_, true) => usual,
        (_, false) => given,
    };
    if from.timeout.is_zero() || from.timeout > MAX_TIMEOUT {
        return Err(format!(
            "timeout: it is required, and must be greater than 0s and at most {MAX_TIMEOUT:?}"
        ));
    }
    let version =
        one_of("subjectAccessReviewVersion", &from.subject_access_review_version, &["v1", "v1beta1"])?;
    if !from.match_conditions.is_empty() || !from.match_condition_subject_access_review_version.is_empty() {
        let given = &from.match_condition_subject_access_review_version;
        one_of("matchConditionSubjectAccessReviewVersion", given, &["v1"])?;
    }
    let policy = one_of("failurePolicy", &from.failure_policy, &["NoOpinion", "Deny"])?;
    Ok(Settings {
        file: kubeconfig(from.connection_info).map_err(|why| format!("connectionInfo.{why}"))?,
        version: format!("{GROUP}/{version}"),
        timeout: from.timeout,
        authorized: time(from.authorized_ttl, AUTHORIZED_TTL, from.cache_authorized_requests),
        unauthorized: time(from.unauthorized_ttl, UNAUTHORIZED_TTL, from.cache_unauthorized_requests),
        denies_failures: policy == "Deny",
        conditions: conditions(&from.match_conditions)?,
    })
}

fn one_of<'a>(field: &str, given: &'a str, known: &[&str]) -> Result<&'a str, String> {
    if known.contains(&given) {
        Ok(given)
    } else {
        Err(format!("{field}: {given:?} is not supported, expected {}", known.join(" or ")))
    }
}

fn kubeconfig(from: Connection) -> Result<PathBuf, String> {
    match (from.r#type.as_str(), from.kube_config_file) {
        ("KubeConfigFile", Some(file)) if file.is_absolute() => Ok(file),
        ("KubeConfigFile", _) => Err("kubeConfigFile: an absolute path is required".into()),
        // The webhook would be this API server itself.
        ("InClusterConfig", _) => {
            Err("type: InClusterConfig is not allowed for kube-apiserver, expected KubeConfigFile".into())
        }
        (other, _) => Err(format!("type: {other:?} is not supported, expected KubeConfigFile")),
    }
}

fn conditions(from: &[Condition]) -> Result<Conditions, String> {
    if from.len() > MAX_CONDITIONS {
        return Err(format!(
            "matchConditions: {} are too many, at most {MAX_CONDITIONS} are allowed",
            from.len()
        ));
    }
    let request = [("request", request())];
    let compile = |(index, Condition { expression }): (usize, &Condition)| {
        let at = |why: &str| format!("matchConditions[{index}].expression: {why}");
        let program = if expression.trim().is_empty() {
            return Err(at("it is required"));
        } else {
            Program::typed(expression, &request, None).map_err(|why| at(&why))?
        };
        match program.result_type {
            Type::Bool | Type::Dyn => Ok(program),
            _ => Err(at("must evaluate to bool")),
        }
    };
    from.iter().enumerate().map(compile).collect()
}

/// The type of the variable `request`: the spec of a SubjectAccessReview.
fn request() -> Type {
    let list = |of| Type::List(Box::new(of));
    let texts = |names: &[&'static str]| names.iter().map(|name| (*name, Type::String)).collect::<Vec<_>>();
    let selector = |name| {
        let requirement = [texts(&["key", "operator"]), vec![("values", list(Type::String))]].concat();
        let requirements = list(object(&format!("{name}Requirement"), requirement));
        object(name, vec![("requirements", requirements)])
    };
    let mut resource = texts(&["namespace", "verb", "group", "version", "resource", "subresource", "name"]);
    resource.extend([
        ("fieldSelector", selector("FieldSelectorAttributes")),
        ("labelSelector", selector("LabelSelectorAttributes")),
    ]);
    let extra = Type::Map(Box::new(Type::String), Box::new(list(Type::String)));
    let mut spec = texts(&["user", "uid"]);
    spec.extend([
        ("groups", list(Type::String)),
        ("extra", extra),
        ("resourceAttributes", object("ResourceAttributes", resource)),
        ("nonResourceAttributes", object("NonResourceAttributes", texts(&["path", "verb"]))),
    ]);
    object("SubjectAccessReviewSpec", spec)
}

fn object(name: &str, fields: Vec<(&str, Type)>) -> Type {
    let fields = fields.into_iter().map(|(name, kind)| (name.to_owned(), Field::new(kind)));
    Type::Object(Arc::new(Object { name: format!("kubernetes.{name}"), fields: fields.collect() }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::attributes::Attributes;
    use crate::user::UserInfo;

    const HEAD: &str = "apiVersion: apiserver.config.k8s.io/v1\nkind: AuthorizationConfiguration\n";
    const WEBHOOK: &str = "{type: Webhook, name: w, webhook: {timeout: 3s, subjectAccessReviewVersion: v1, \
        failurePolicy: Deny, connectionInfo: {type: KubeConfigFile, kubeConfigFile: /w.conf}}}";

    /// Parses a webhook with the additional fields `more`.
    fn webhook(more: &str) -> Result<Settings, String> {
        let one = WEBHOOK.replace("}}}", &format!("}}, {more}}}}}"));
        let mode = read(&format!("{HEAD}authorizers: [{one}]"))?.remove(0).mode;
        match mode {
            Mode::Webhook(settings) => Ok(settings),
            Mode::Builtin(one) => panic!("{one:?}"),
        }
    }

    #[test]
    fn webhook_responses_are_cached_unless_disabled() {
        let check = |more: &str, expect: [u64; 2]| {
            let found = webhook(more).unwrap();
            assert_eq!([found.authorized, found.unauthorized], expect.map(Duration::from_secs), "{more}");
        };
        check("", [300, 30]);
        check("authorizedTTL: 1m, unauthorizedTTL: 0s", [60, 30]);
        check("cacheAuthorizedRequests: false, unauthorizedTTL: 5s", [0, 5]);
    }

    #[test]
    fn match_conditions_evaluate_the_subject_access_review() {
        let jane = UserInfo::authenticated("jane", vec!["dev".into()]);
        let pods =
            Attributes { namespace: "a", label_selector: "x=y", ..Attributes::resource("list", "", "pods") }
                .spec(&jane);
        let path = Attributes { verb: "get", path: "/metrics", ..Attributes::default() }.spec(&jane);
        let check = |expression: &str, expect: [Result<bool, &str>; 2]| {
            let more = "matchConditionSubjectAccessReviewVersion: v1, matchConditions: [{expression: \"";
            let settings = webhook(&format!("{more}{expression}\"}}]")).unwrap();
            let found = [&pods, &path].map(|spec| settings.conditions.matches(&[("request", spec)]));
            assert_eq!(found, expect.map(|one| one.map_err(str::to_owned)), "{expression}");
        };
        check("has(request.resourceAttributes)", [Ok(true), Ok(false)]);
        check("!('dev' in request.groups) || request.user != 'jane'", [Ok(false), Ok(false)]);
        let absent = Err("no such key: resourceAttributes");
        check("request.resourceAttributes.namespace == 'a'", [Ok(true), absent]);
        check("request.resourceAttributes.name == ''", [Ok(true), absent]);
        check("request.resourceAttributes.labelSelector.requirements[0].values == ['y']", [Ok(true), absent]);
    }

    #[test]
    fn wrong_configurations_are_refused() {
        let check = |authorizers: &str, expect: &str| {
            let why = read(&format!("{HEAD}authorizers: [{authorizers}]")).map(drop).unwrap_err();
            assert!(why.contains(expect), "{authorizers}: {why}");
        };
        check("", "at least one authorization mode");
        check("{type: RBAC}", "authorizers[0].name: \"\" is invalid");
        check("{type: ABAC, name: a}", "type: \"ABAC\" is not supported, expected Webhook, Node, RBAC");
        check(
            "{type: RBAC, name: a}, {type: RBAC, name: b}",
            "authorizers[1].type: RBAC is already configured",
        );
        check("{type: RBAC, name: a}, {type: Node, name: a}", "authorizers[1].name: \"a\" is taken");
        check("{type: Webhook, name: a}", "webhook: it is required");
        check(&WEBHOOK.replace("type: Webhook", "type: RBAC"), "webhook: not allowed for type RBAC");
        check(&WEBHOOK.replace("timeout: 3s, ", ""), "webhook.timeout: it is required");
        check(&WEBHOOK.replace("3s", "31s"), "at most 30s");
        check(&WEBHOOK.replace("3s", "3 s"), "invalid duration");
        check(&WEBHOOK.replace("v1", "v2"), "subjectAccessReviewVersion: \"v2\" is not supported");
        check(&WEBHOOK.replace("Deny", "Allow"), "failurePolicy: \"Allow\" is not supported");
        check(&WEBHOOK.replace("/w.conf", "w.conf"), "kubeConfigFile: an absolute path is required");
        check(&WEBHOOK.replace("KubeConfigFile", "InClusterConfig"), "not allowed for kube-apiserver");
        check(&WEBHOOK.replace("timeout", "nonsense"), "unknown field `nonsense`");
        let condition = |expression: &str| {
            let version = "matchConditionSubjectAccessReviewVersion: v1";
            webhook(&format!("{version}, matchConditions: [{{expression: {expression}}}]")).unwrap_err()
        };
        assert!(condition("request.nonsense").contains("undefined field 'nonsense'"));
        assert!(condition("request.user").contains("must evaluate to bool"));
        assert!(condition("''").contains("webhook.matchConditions[0].expression: it is required"));
        let why = webhook("matchConditions: [{expression: 'true'}]").unwrap_err();
        assert!(why.contains("matchConditionSubjectAccessReviewVersion: \"\" is not supported"), "{why}");
    }
}
