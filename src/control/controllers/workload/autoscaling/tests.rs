//! Tests of autoscalers for a Deployment of ready pods, with valid and invalid responses from the metrics APIs.

use std::collections::{BTreeMap, HashMap};

use clap::Parser;
use k8s_openapi::api::core::v1::Node;
use serde_json::{Value, json};

use super::*;
use crate::{
    common::slim_pod::Pod,
    framework::{
        controller::{Answer, Question, Resource},
        readings::{Query, Reading},
        testing::{NOON, at, context, load, merge, meta},
    },
};

#[derive(Parser)]
struct Line {
    #[command(flatten)]
    flags: AutoscalerFlags,
}

type Measure = Box<dyn Fn(&Query) -> Answer>;

struct World {
    stores: Stores,
    controller: Autoscaling,
    /// `spec.replicas` of the target.
    replicas: i32,
    selector: &'static str,
    measure: Measure,
    failure: Option<&'static str>,
}

/// Readings for pods `p0`, `p1` …, each with one container.
fn usage(cpu: &[i64], time: &str) -> Answer {
    let reading = |(n, cpu): (usize, &i64)| Reading {
        of: format!("p{n}"),
        at: Some(at(time)),
        window: Duration::from_secs(30),
        values: BTreeMap::from([("web".into(), BTreeMap::from([("cpu".into(), *cpu)]))]),
    };
    Answer::Metrics(cpu.iter().enumerate().map(reading).collect())
}

fn value(of: &str, milli: i64) -> Reading {
    let values = BTreeMap::from([(String::new(), BTreeMap::from([(String::new(), milli)]))]);
    Reading { of: of.into(), values, ..Default::default() }
}

fn cpu(percent: i32) -> Value {
    let target = json!({"type": "Utilization", "averageUtilization": percent});
    json!({"type": "Resource", "resource": {"name": "cpu", "target": target}})
}

fn external(queue: &str, each: &str) -> Value {
    json!({"type": "External", "external": {"metric": {"name": queue}, "target": {"type": "AverageValue", "averageValue": each}}})
}

impl World {
    /// Pods that request 1000m each, on a node with 8 CPUs; the autoscaler allows 1 to 10 replicas.
    fn new(replicas: i32, metrics: Value, measure: impl Fn(&Query) -> Answer + 'static) -> Self {
        let world = Self {
            stores: Stores::default(),
            controller: Autoscaling::new(Line::parse_from(["x"]).flags),
            replicas,
            selector: "app=web",
            measure: Box::new(measure),
            failure: None,
        };
        load::<Node>(&world.stores, json!({"metadata": {"name": "n"}, "status": {"capacity": {"cpu": "8"}}}));
        for n in 0..replicas {
            let mut pod = json!({"metadata": meta(&format!("p{n}")), "spec": {"nodeName": "n",
                "containers": [{"name": "web", "resources": {"requests": {"cpu": "1"}}}]},
                "status": {"phase": "Running", "startTime": "2026-01-01T06:00:00Z",
                    "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": "2026-01-01T06:00:01Z"}]}});
            merge(&mut pod["metadata"], &json!({"labels": {"app": "web"}}));
            load::<Pod>(&world.stores, pod);
        }
        world.autoscaler("a", &json!({"metrics": metrics}));
        world
    }

    fn autoscaler(&self, name: &str, changes: &Value) {
        let reference = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
        let mut spec = json!({"scaleTargetRef": reference, "minReplicas": 1, "maxReplicas": 10});
        merge(&mut spec, changes);
        load::<HorizontalPodAutoscaler>(&self.stores, json!({"metadata": meta(name), "spec": spec}));
    }

    fn answer(&self, question: &Question) -> Answer {
        match question {
            Question::Scale(_) => Answer::Scale {
                uid: "u".into(),
                replicas: self.replicas,
                observed: self.replicas,
                selector: self.selector.into(),
            },
            Question::Metrics(query) => (self.measure)(query),
            other => panic!("asked {other:?}"),
        }
    }

    fn plan(&self, name: &str, now: &str) -> Plan {
        let mut answers = HashMap::new();
        loop {
            let mut context = context(&self.stores, &answers, at(now));
            context.failure = self.failure;
            let plan = self.controller.reconcile(&context, &Key::new("ns", name));
            if plan.questions.is_empty() {
                return plan;
            }
            let more: Vec<_> = plan.questions.iter().map(|q| (q.clone(), self.answer(q))).collect();
            answers.extend(more);
        }
    }

    /// Runs a pass at this time and applies its plan. Returns the replicas and the reasons of the conditions
    /// and events.
    fn pass(&mut self, now: &str) -> (i32, String, String) {
        let mut events = Vec::new();
        for action in self.plan("a", now).actions {
            match action {
                Action::Scale { from, to, .. } => {
                    assert_eq!(from, self.replicas);
                    self.replicas = to;
                }
                Action::Event(event) => events.push(event.reason),
                Action::Update { subresource: "status", object, .. } => {
                    load::<HorizontalPodAutoscaler>(&self.stores, object);
                }
                other => panic!("{other:?}"),
            }
        }
        let conditions = self.status()["conditions"].as_array().cloned().unwrap_or_default();
        let said = conditions.iter().map(|c| c["reason"].as_str().unwrap().to_owned());
        (self.replicas, said.collect::<Vec<_>>().join(" "), events.join(" "))
    }

    fn status(&self) -> Value {
        let autoscaler = self.stores.hpas.named("ns", "a").unwrap();
        crate::framework::controller::json(&autoscaler.status)
    }
}

fn is(replicas: i32, conditions: &str, events: &str) -> (i32, String, String) {
    (replicas, conditions.into(), events.into())
}

#[test]
fn scale_up_is_immediate_and_scale_down_is_stabilized() {
    let mut world = World::new(2, json!([cpu(50)]), |query| {
        assert_eq!(*query, Query::Usage { namespace: "ns".into(), selector: "app=web".into() });
        usage(&[1000, 1000], "2026-01-01T11:59:50Z")
    });
    let grown = "SucceededRescale ValidMetricFound DesiredWithinRange";
    assert_eq!(world.pass(NOON), is(4, grown, "SuccessfulRescale"));
    let status = world.status();
    let expect = json!({"currentReplicas": 2, "desiredReplicas": 4, "lastScaleTime": NOON, "observedGeneration": 1,
        "currentMetrics": [{"type": "Resource", "resource": {"name": "cpu",
            "current": {"averageUtilization": 100, "averageValue": "1"}}}]});
    for (field, value) in expect.as_object().unwrap() {
        assert_eq!(status[field], *value, "{field}");
    }
    assert_eq!(
        status["conditions"][1]["message"],
        "the HPA was able to successfully calculate a replica count from cpu resource utilization (percentage of request)"
    );
    world.measure = Box::new(|_| usage(&[100, 100], "2026-01-01T12:04:00Z"));
    let held = "ScaleDownStabilized ValidMetricFound DesiredWithinRange";
    assert_eq!(world.pass("2026-01-01T12:00:15Z"), is(4, held, ""));
    assert_eq!(world.pass("2026-01-01T12:04:59Z"), is(4, held, ""));
    assert_eq!(world.pass("2026-01-01T12:05:00Z"), is(1, grown, "SuccessfulRescale"));
    assert_eq!(world.status()["desiredReplicas"], 1);
}

#[test]
fn invalid_metrics_cause_no_scaling() {
    let check = |measure: fn(&Query) -> Answer, expect: &str| {
        let mut world = World::new(2, json!([cpu(50)]), measure);
        let (replicas, conditions, events) = world.pass(NOON);
        assert_eq!((replicas, conditions.as_str()), (2, "SucceededGetScale FailedGetResourceMetric"));
        assert_eq!(events, "FailedGetResourceMetric FailedComputeMetricsReplicas");
        let message = world.status()["conditions"][1]["message"].clone();
        let expect = format!(
            "the HPA was unable to compute the replica count: failed to get cpu utilization: {expect}"
        );
        assert_eq!(message, expect);
        assert_eq!(world.status()["currentMetrics"], json!([{"type": "Resource"}]));
        // The status is written only once, and the autoscaler is requeued.
        let again = world.plan("a", "2026-01-01T12:00:15Z");
        assert!(!again.actions.iter().any(|action| matches!(action, Action::Update { .. })), "{again:?}");
        assert_eq!(again.requeue, Some(Duration::from_secs(15)));
        assert_eq!(
            world.plan("a", "2026-01-01T00:00:10Z").requeue,
            Some(NEW_AUTOSCALER_SYNC_PERIOD),
            "sooner while it is new"
        );
    };
    let fetch = "unable to get metrics for resource cpu: unable to fetch metrics from resource metrics API:";
    check(|_| Answer::Failed("out of order".into()), &format!("{fetch} out of order"));
    let none = "unable to get metrics for resource cpu: no metrics returned from resource metrics API";
    check(|_| Answer::Metrics(vec![]), none);
    let old = "unable to get metrics for resource cpu: the newest metrics from resource metrics API are stale: they date from 2026-01-01T11:50:00Z";
    check(|_| usage(&[1000, 1000], "2026-01-01T11:50:00Z"), old);
    let absurd = "metrics.k8s.io says that Pod p0 uses more cpu than its node has";
    check(|_| usage(&[1_000_000, 1000], "2026-01-01T11:59:50Z"), absurd);
    let others = "did not receive metrics for targeted pods (pods might be unready)";
    check(|_| Answer::Metrics(vec![value("x", 1)]), others);
}

#[test]
fn the_largest_proposal_wins_and_a_failed_metric_blocks_scale_down() {
    // `used` is the CPU usage of each of the two pods. `queue` is the value of an external metric whose
    // target is 2 per pod; a negative value makes its query fail.
    let check = |used: i64, queue: i64, expect: (i32, &str)| {
        let mut world = World::new(2, json!([cpu(50), external("queue", "2")]), move |query| match query {
            Query::External { .. } if queue < 0 => Answer::Failed("out of order".into()),
            Query::External { .. } => Answer::Metrics(vec![value("", queue * 400), value("", queue * 600)]),
            _ => usage(&[used, used], "2026-01-01T11:59:50Z"),
        });
        world.autoscaler(
            "a",
            &json!({"metrics": [cpu(50), external("queue", "2")],
            "behavior": {"scaleDown": {"stabilizationWindowSeconds": 0}}}),
        );
        let (replicas, conditions, _) = world.pass(NOON);
        let active = conditions.split(' ').nth(1).unwrap_or_default();
        assert_eq!((replicas, active), expect, "{used} {queue}");
    };
    check(1000, 2, (4, "ValidMetricFound"));
    check(100, 6, (3, "ValidMetricFound"));
    check(100, 1, (1, "ValidMetricFound"));
    check(100, -1, (2, "FailedGetExternalMetric"));
    check(1000, -1, (4, "ValidMetricFound"));
    check(500, -1, (2, "ValidMetricFound"));
}

/// Checks the query for a metric, and the replicas and the current value that its readings give.
fn check_metric(metric: Value, query: Query, readings: Vec<Reading>, expect: (i32, Value)) {
    let mut world = World::new(2, json!([metric]), move |asked| {
        assert_eq!(*asked, query);
        Answer::Metrics(readings.clone())
    });
    assert_eq!(world.pass(NOON).0, expect.0, "{metric}");
    let status = world.status()["currentMetrics"][0].clone();
    let source = status["type"].as_str().unwrap();
    let field = source[..1].to_lowercase() + &source[1..];
    assert_eq!(status[field]["current"], expect.1, "{metric}");
}

#[test]
fn metrics_of_other_kinds() {
    let (namespace, selector, metric) = (|| "ns".to_owned(), || "app=web".to_owned(), || "m".to_owned());
    let name = json!({"name": "m", "selector": {"matchLabels": {"verb": "GET"}}});
    let (series, none) = (|| "verb=GET".to_owned(), String::new);
    check_metric(
        json!({"type": "Pods", "pods": {"metric": name, "target": {"type": "AverageValue", "averageValue": "1k"}}}),
        Query::Pods { namespace: namespace(), selector: selector(), metric: metric(), series: series() },
        vec![value("p0", 2_000_000), value("p1", 1_000_000)],
        (3, json!({"averageValue": "1500"})),
    );
    let object = |version: &str, kind: &str, target: Value| {
        json!({"type": "Object", "object": {"metric": {"name": "m"}, "target": target,
            "describedObject": {"apiVersion": version, "kind": kind, "name": "o"}}})
    };
    let of = |namespace: &str, resource: &str| Query::Object {
        namespace: namespace.into(),
        resource: resource.into(),
        name: "o".into(),
        metric: "m".into(),
        series: String::new(),
    };
    check_metric(
        object("v1", "Service", json!({"type": "Value", "value": "10"})),
        of("ns", "services"),
        vec![value("o", 20_000)],
        (4, json!({"value": "20"})),
    );
    check_metric(
        object("apps/v1", "Deployment", json!({"type": "AverageValue", "averageValue": "10"})),
        of("ns", "deployments.apps"),
        vec![value("o", 29_999)],
        (3, json!({"averageValue": "15"})),
    );
    check_metric(
        object("v1", "Namespace", json!({"type": "Value", "value": "10"})),
        of("ns", ""),
        vec![value("o", 10_500)],
        (2, json!({"value": "10500m"})),
    );
    check_metric(
        json!({"type": "External", "external": {"metric": {"name": "m"}, "target": {"type": "Value", "value": "10"}}}),
        Query::External { namespace: namespace(), metric: metric(), series: none() },
        vec![value("", 5_000), value("", 10_000)],
        (3, json!({"value": "15"})),
    );
    let target = json!({"type": "AverageValue", "averageValue": "100m"});
    let usage = |container: &str, milli: i64| (container.into(), BTreeMap::from([("cpu".into(), milli)]));
    let reading = |pod: &str| Reading {
        at: Some(at("2026-01-01T11:59:50Z")),
        values: BTreeMap::from([usage("web", 300), usage("log", 5000)]),
        ..value(pod, 0)
    };
    check_metric(
        json!({"type": "ContainerResource", "containerResource": {"name": "cpu", "container": "web", "target": target}}),
        Query::Usage { namespace: namespace(), selector: selector() },
        vec![reading("p0"), reading("p1")],
        (4, json!({"averageValue": "300m"})),
    );
}

#[test]
fn replica_limits_and_selectors_are_checked_before_metrics() {
    let check = |replicas: i32, selector: &'static str, expect: (i32, &str, &str)| {
        let mut world = World::new(replicas, json!([cpu(50)]), |query| panic!("asked {query:?}"));
        world.selector = selector;
        world.autoscaler("a", &json!({"minReplicas": 2, "maxReplicas": 5}));
        assert_eq!(world.pass(NOON), is(expect.0, expect.1, expect.2));
    };
    check(0, "app=web", (0, "SucceededGetScale ScalingDisabled", ""));
    check(1, "app=web", (2, "SucceededRescale", "SuccessfulRescale"));
    check(9, "app=web", (5, "SucceededRescale", "SuccessfulRescale"));
    let failed = "FailedComputeMetricsReplicas";
    check(3, "", (3, "SucceededGetScale InvalidSelector", &format!("SelectorRequired {failed}")));
    check(3, "a in", (3, "SucceededGetScale InvalidSelector", &format!("InvalidSelector {failed}")));
}

#[test]
fn two_autoscalers_over_the_same_pods() {
    let mut world = World::new(2, json!([cpu(50)]), |_| usage(&[1000, 1000], "2026-01-01T11:59:50Z"));
    world.autoscaler("b", &json!({"metrics": [cpu(50)]}));
    world.plan("b", NOON);
    let events = "AmbiguousSelector FailedComputeMetricsReplicas";
    assert_eq!(world.pass(NOON), is(2, "SucceededGetScale AmbiguousSelector", events));
    let message = "pods by selector app=web are controlled by multiple HPAs: [ns/a ns/b]";
    assert_eq!(world.status()["conditions"][1]["message"], message);
    let gone = world.stores.hpas.named("ns", "b").unwrap();
    let change =
        Change::HorizontalPodAutoscaler(crate::framework::store::Delta { old: Some(gone), new: None });
    world.controller.observe(&world.stores, &change, Duration::ZERO);
    assert_eq!(world.pass(NOON).0, 4);
}

#[test]
fn a_failed_scaling_is_reported_and_retried() {
    let mut world = World::new(2, json!([cpu(50)]), |_| usage(&[1000, 1000], "2026-01-01T11:59:50Z"));
    assert!(matches!(world.plan("a", NOON).actions[0], Action::Scale { from: 2, to: 4, .. }));
    world.failure = Some("not today");
    let expect = "FailedUpdateScale ValidMetricFound DesiredWithinRange";
    assert_eq!(world.pass(NOON), is(2, expect, "FailedRescale"));
    world.failure = None;
    assert!(matches!(
        world.plan("a", "2026-01-01T12:00:15Z").actions[0],
        Action::Scale { from: 2, to: 4, .. }
    ));
    // Another client scaled first, so no error is reported.
    (world.replicas, world.failure) = (3, Some("the replica count has changed from 2 to 3"));
    let (replicas, _, events) = world.pass("2026-01-01T12:00:16Z");
    assert_eq!((replicas, events.as_str()), (4, "SuccessfulRescale"));
}

#[test]
fn targets_of_any_kind() {
    let world = World::new(2, json!([cpu(50)]), |_| usage(&[1000, 1000], "2026-01-01T11:59:50Z"));
    let reference = json!({"apiVersion": "example.com/v1", "kind": "Widget", "name": "w"});
    world.autoscaler("a", &json!({"scaleTargetRef": reference, "metrics": [cpu(50)]}));
    let question = Question::Kind { group: "example.com".into(), kind: "Widget".into() };
    let reconcile = |answers: &HashMap<Question, Answer>| {
        world.controller.reconcile(&context(&world.stores, answers, at(NOON)), &Key::new("ns", "a"))
    };
    assert_eq!(reconcile(&HashMap::new()).questions, std::slice::from_ref(&question));
    let widgets = Resource {
        group: "example.com".into(),
        version: "v1".into(),
        kind: "Widget".into(),
        plural: "widgets".into(),
        namespaced: true,
    };
    let known = Answer::Resources(vec![widgets], vec![]);
    let [Question::Scale(target)] = &reconcile(&HashMap::from([(question.clone(), known)])).questions[..]
    else {
        panic!("no question about the scale")
    };
    assert_eq!(target.resource.path(&target.key), "/apis/example.com/v1/namespaces/ns/widgets/w");
    let plan = reconcile(&HashMap::from([(question, Answer::Absent)]));
    let [Action::Event(event), Action::Update { object, .. }] = &plan.actions[..] else { panic!("{plan:?}") };
    assert_eq!(
        (event.reason, &*event.message),
        ("FailedGetScale", "no matches for kind \"Widget\" in group \"example.com\"")
    );
    assert_eq!(object["status"]["conditions"][0]["status"], "False");
}

#[test]
fn targets_without_a_scale_are_reported() {
    let check = |kind: &str, expect: &str| {
        let world = World::new(2, json!([cpu(50)]), |query| panic!("asked {query:?}"));
        world.autoscaler("a", &json!({"scaleTargetRef": {"kind": kind}}));
        let question = |answers: &HashMap<Question, Answer>| {
            world.controller.reconcile(&context(&world.stores, answers, at(NOON)), &Key::new("ns", "a"))
        };
        let absent = question(&HashMap::new()).questions.into_iter().map(|asked| (asked, Answer::Absent));
        let plan = question(&absent.collect());
        let Action::Event(event) = &plan.actions[0] else { panic!("{plan:?}") };
        assert_eq!((event.reason, &*event.message), ("FailedGetScale", expect));
    };
    check("Deployment", "deployments.apps \"web\" not found");
    check("DaemonSet", "the server could not find the requested resource");
}

#[test]
fn memory_is_reported_in_binary_units() {
    let target = json!({"type": "AverageValue", "averageValue": "10Mi"});
    let metric = json!({"type": "Resource", "resource": {"name": "memory", "target": target}});
    let mut world = World::new(1, json!([metric]), |_| {
        let values = BTreeMap::from([("web".into(), BTreeMap::from([("memory".into(), 10_485_760_000)]))]);
        Answer::Metrics(vec![Reading { values, ..value("p0", 0) }])
    });
    assert_eq!(world.pass(NOON).0, 1);
    assert_eq!(world.status()["currentMetrics"][0]["resource"]["current"], json!({"averageValue": "10Mi"}));
}

#[test]
fn an_external_metric_scales_to_zero_and_back() {
    let metrics = json!([external("queue", "10")]);
    let waiting = |milli: i64| move |_: &Query| Answer::Metrics(vec![value("", milli)]);
    let mut world = World::new(1, metrics.clone(), waiting(0));
    let behavior = json!({"scaleDown": {"stabilizationWindowSeconds": 0, "policies": [{"type": "Pods", "value": 9, "periodSeconds": 1}]},
        "scaleUp": {"policies": [{"type": "Percent", "value": 100, "periodSeconds": 1}]}});
    world.autoscaler("a", &json!({"minReplicas": 0, "metrics": metrics, "behavior": behavior}));
    let (replicas, reasons, _) = world.pass(NOON);
    assert!(replicas == 0 && reasons.contains("ScaledToZero"), "{replicas} {reasons}");
    world.measure = Box::new(waiting(30_000));
    let (replicas, reasons, _) = world.pass("2026-01-01T12:00:15Z");
    assert!(replicas == 1 && reasons.contains("NotScaledToZero"), "{replicas} {reasons}");
}
