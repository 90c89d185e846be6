//! Kubernetes' default PriorityLevelConfigurations and FlowSchemas.

use api::Object;
use serde_json::{Value, json};

/// Subject of a rule.
enum Subject {
    Group(&'static str),
    User(&'static str),
    /// A service account in kube-system; `*` matches all of them.
    Account(&'static str),
}

/// Requests that a rule matches.
enum Requests {
    All,
    Probes,
    Leases,
    Endpoints,
    /// Node status and node leases.
    Heartbeats,
}

use Requests::{All, Endpoints, Heartbeats, Leases, Probes};
use Subject::{Account, Group, User};

type Rule = (&'static [Subject], Requests);

const ACCOUNTS: &[Subject] = &[Group("system:serviceaccounts")];
const CONTROLLERS: &[Subject] = &[User("system:kube-controller-manager")];
const SCHEDULER: &[Subject] = &[User("system:kube-scheduler")];
const LEADERS: &[Subject] =
    &[User("system:kube-controller-manager"), User("system:kube-scheduler"), Account("*")];
const NODES: &[Subject] = &[Group("system:nodes")];
const EVERYBODY: &[Subject] = &[Group("system:authenticated"), Group("system:unauthenticated")];

/// Name, matching precedence, priority level, distinguisher method, rules.
const SCHEMAS: &[(&str, i64, &str, &str, &[Rule])] = &[
    ("exempt", 1, "exempt", "", &[(&[Group("system:masters")], All)]),
    ("probes", 2, "exempt", "", &[(EVERYBODY, Probes)]),
    ("system-leader-election", 100, "leader-election", "ByUser", &[(LEADERS, Leases)]),
    (
        "endpoint-controller",
        150,
        "workload-high",
        "ByUser",
        &[(CONTROLLERS, Endpoints), (&[Account("endpoint-controller")], Endpoints)],
    ),
    ("workload-leader-election", 200, "leader-election", "ByUser", &[(ACCOUNTS, Leases)]),
    ("system-node-high", 400, "node-high", "ByUser", &[(NODES, Heartbeats)]),
    ("system-nodes", 500, "system", "ByUser", &[(NODES, All)]),
    ("kube-controller-manager", 800, "workload-high", "ByNamespace", &[(CONTROLLERS, All)]),
    ("kube-scheduler", 800, "workload-high", "ByNamespace", &[(SCHEDULER, All)]),
    ("kube-system-service-accounts", 900, "workload-high", "ByNamespace", &[(&[Account("*")], All)]),
    ("service-accounts", 9000, "workload-low", "ByUser", &[(ACCOUNTS, All)]),
    ("global-default", 9900, "global-default", "ByUser", &[(EVERYBODY, All)]),
    ("catch-all", 10_000, "catch-all", "ByUser", &[(EVERYBODY, All)]),
];

/// Limited levels with queues: name, shares, lendable percent, queues, hand size.
const LEVELS: [(&str, i64, i64, i64, i64); 6] = [
    ("global-default", 20, 50, 128, 6),
    ("leader-election", 10, 0, 16, 4),
    ("node-high", 40, 25, 64, 6),
    ("system", 30, 33, 64, 6),
    ("workload-high", 40, 50, 128, 6),
    ("workload-low", 100, 90, 128, 6),
];

fn object(kind: &str, name: &str, spec: Value) -> Object {
    let object = json!({
        "apiVersion": "flowcontrol.apiserver.k8s.io/v1",
        "kind": kind,
        "metadata": {"name": name, "annotations": {"apf.kubernetes.io/autoupdate-spec": "true"}},
        "spec": spec,
    });
    Object::try_from(object).unwrap_or_default()
}

pub(crate) fn levels() -> Vec<Object> {
    let level = |name: &str, spec: Value| object("PriorityLevelConfiguration", name, spec);
    let queued = LEVELS.iter().map(|(name, shares, lendable, queues, hand)| {
        let queuing = json!({"queues": queues, "handSize": hand, "queueLengthLimit": 50});
        let limited = json!({"nominalConcurrencyShares": shares, "lendablePercent": lendable,
            "limitResponse": {"type": "Queue", "queuing": queuing}});
        level(name, json!({"type": "Limited", "limited": limited}))
    });
    let exempt = json!({"type": "Exempt", "exempt": {"nominalConcurrencyShares": 0, "lendablePercent": 0}});
    let rest =
        json!({"nominalConcurrencyShares": 5, "lendablePercent": 0, "limitResponse": {"type": "Reject"}});
    let rest = json!({"type": "Limited", "limited": rest});
    queued.chain([level("exempt", exempt), level("catch-all", rest)]).collect()
}

pub(crate) fn schemas() -> Vec<Object> {
    let schema = |(name, precedence, level, by, rules): &(&str, i64, &str, &str, &[Rule])| {
        let mut spec =
            json!({"matchingPrecedence": precedence, "priorityLevelConfiguration": {"name": level}});
        if !by.is_empty() {
            spec["distinguisherMethod"] = json!({"type": by});
        }
        spec["rules"] = rules.iter().map(rule).collect();
        object("FlowSchema", name, spec)
    };
    SCHEMAS.iter().map(schema).collect()
}

fn rule((subjects, what): &Rule) -> Value {
    let subject = |who: &Subject| match who {
        Group(name) => json!({"kind": "Group", "group": {"name": name}}),
        User(name) => json!({"kind": "User", "user": {"name": name}}),
        Account(name) => {
            json!({"kind": "ServiceAccount", "serviceAccount": {"namespace": "kube-system", "name": name}})
        }
    };
    let kept = ["get", "create", "update"];
    let mut rule = match what {
        All => json!({
            "resourceRules": [{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"], "namespaces": ["*"],
                "clusterScope": true}],
            "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}],
        }),
        Probes => json!({
            "nonResourceRules": [{"verbs": ["get"], "nonResourceURLs": ["/healthz", "/readyz", "/livez"]}],
        }),
        Leases => json!({"resourceRules": [{"verbs": kept, "apiGroups": ["coordination.k8s.io"],
            "resources": ["leases"], "namespaces": ["*"]}]}),
        Endpoints => json!({"resourceRules": [{"verbs": kept, "apiGroups": [""], "resources": ["endpoints"],
            "namespaces": ["*"]}]}),
        Heartbeats => json!({"resourceRules": [
            {"verbs": ["*"], "apiGroups": [""], "resources": ["nodes", "nodes/status"], "clusterScope": true},
            {"verbs": ["*"], "apiGroups": ["coordination.k8s.io"], "resources": ["leases"],
                "namespaces": ["kube-node-lease"]},
        ]}),
    };
    rule["subjects"] = subjects.iter().map(subject).collect();
    rule
}
