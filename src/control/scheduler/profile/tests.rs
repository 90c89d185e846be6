//! Tests of configuration files and the placements that result from them.

use serde_json::json;

use crate::cycle::{Decision, Options, decide};
use crate::snapshot::Snapshot;
use crate::testing::{MakePod, cluster, configured, node, pod};

const GPU: &str = "/spec/containers/0/resources/requests/example.com~1gpu";

/// Checks the node that the pod's profile selects, or the message if none fits.
fn check(configuration: &str, snapshot: &Snapshot, pod: MakePod, expect: Result<&str, &str>) {
    let settings = configured(configuration).unwrap();
    let pod = pod.pending();
    let profile = settings.profiles.of(&pod).expect("a profile");
    let got = match decide(snapshot, &pod, profile, Options::default()) {
        Decision::Node { name, .. } => Ok(name),
        Decision::Unschedulable(diagnosis) => Err(diagnosis.message()),
    };
    assert_eq!(got.as_deref().map_err(String::as_str), expect, "{configuration}");
}

#[test]
fn pods_choose_between_spreading_and_packing() {
    let file = "
profiles:
- schedulerName: default-scheduler
- schedulerName: packing
  pluginConfig:
  - name: NodeResourcesFit
    args:
      apiVersion: kubescheduler.config.k8s.io/v1
      kind: NodeResourcesFitArgs
      scoringStrategy:
        type: MostAllocated
        resources: [{name: cpu}, {name: memory, weight: 1}]
";
    let used = pod("a").cpu("1").set("/spec/containers/0/resources/requests/memory", "2Gi").on("w1");
    let snapshot = cluster(vec![node("w1"), node("w2")], std::slice::from_ref(&used));
    let more = || used.clone().set("/metadata/uid", "b").set("/spec/nodeName", json!(null));
    check(file, &snapshot, more(), Ok("w2"));
    check(file, &snapshot, more().set("/spec/schedulerName", "packing"), Ok("w1"));
}

#[test]
fn a_shape_scores_what_it_lists() {
    let file = |[empty, full]: [i64; 2]| {
        format!(
            "
profiles:
- pluginConfig:
  - name: NodeResourcesFit
    args:
      scoringStrategy:
        type: RequestedToCapacityRatio
        resources: [{{name: example.com/gpu, weight: 5}}]
        requestedToCapacityRatio:
          shape: [{{utilization: 0, score: {empty}}}, {{utilization: 100, score: {full}}}]
"
        )
    };
    let nodes = || ["w1", "w2"].map(|name| node(name).has("example.com/gpu", "4")).into();
    let snapshot = cluster(nodes(), &[pod("a").set(GPU, "2").on("w2")]);
    check(&file([0, 10]), &snapshot, pod("p").set(GPU, "1"), Ok("w2"));
    check(&file([10, 0]), &snapshot, pod("p").set(GPU, "1"), Ok("w1"));
}

#[test]
fn plug_ins_are_switched_off_and_weighed() {
    let tainted = || node("w1").taint("busy", "NoSchedule");
    let refused = Err("0/1 nodes are available: 1 node(s) had untolerated taint(s).");
    let plugins = |plugins: &str| format!("profiles:\n- plugins: {{{plugins}}}\n");
    let off = |point: &str, name: &str| plugins(&format!("{point}: {{disabled: [{{name: {name}}}]}}"));
    let one = cluster(vec![tainted()], &[]);
    check("", &one, pod("p"), refused);
    check(&off("score", "TaintToleration"), &one, pod("p"), refused);
    check(&off("filter", "TaintToleration"), &one, pod("p"), Ok("w1"));
    check(&off("filter", "'*'"), &one, pod("p"), Ok("w1"));
    check(&off("multiPoint", "TaintToleration"), &one, pod("p"), Ok("w1"));
    let again = "multiPoint: {disabled: [{name: '*'}], enabled: [{name: TaintToleration}, {name: PrioritySort}, \
                 {name: DefaultBinder}]}";
    check(&plugins(again), &one, pod("p"), refused);

    // The less utilized node has a `PreferNoSchedule` taint.
    let soft = node("w1").taint("busy", "PreferNoSchedule");
    let two = cluster(vec![soft, node("w2")], &[pod("a").cpu("3").on("w2")]);
    check("", &two, pod("p").cpu("1"), Ok("w2"));
    check(&off("score", "TaintToleration"), &two, pod("p").cpu("1"), Ok("w1"));
    let weighed = "score: {enabled: [{name: NodeResourcesFit, weight: 20}]}";
    check(&plugins(weighed), &two, pod("p").cpu("1"), Ok("w1"));
}

#[test]
fn arguments_change_decisions() {
    let args = |name: &str, args: &str| {
        format!("profiles:\n- pluginConfig:\n  - name: {name}\n    args: {{{args}}}\n")
    };
    let nodes = || vec![node("w1").label("zone", "a"), node("w2").label("zone", "b")];
    let plain = cluster(nodes(), &[]);
    for ignored in ["ignoredResources: [example.com/gpu]", "ignoredResourceGroups: [example.com]"] {
        let one = cluster(vec![node("w1")], &[]);
        check(&args("NodeResourcesFit", ignored), &one, pod("p").set(GPU, "1"), Ok("w1"));
    }

    let terms = "nodeSelectorTerms: [{matchExpressions: [{key: zone, operator: In, values: [b]}]}]";
    let added = format!("addedAffinity: {{requiredDuringSchedulingIgnoredDuringExecution: {{{terms}}}}}");
    check(&args("NodeAffinity", &added), &plain, pod("p"), Ok("w2"));
    let why = "0/2 nodes are available: 1 node(s) didn't match Pod's node affinity/selector, \
               1 node(s) didn't match scheduler-enforced node affinity.";
    let elsewhere = pod("p").set("/spec/nodeSelector", json!({"zone": "a"}));
    check(&args("NodeAffinity", &added), &plain, elsewhere, Err(why));

    let constraint = "{maxSkew: 1, topologyKey: zone, whenUnsatisfiable: DoNotSchedule}";
    let listed = format!("defaultingType: List, defaultConstraints: [{constraint}]");
    let replica = |name: &str| pod(name).owner("rs");
    let full = cluster(nodes(), &[replica("a").on("w1"), pod("b").cpu("4").on("w2")]);
    let why = "0/2 nodes are available: 1 Insufficient cpu, 1 node(s) didn't match pod topology spread constraints.";
    check("", &full, replica("c").cpu("1"), Ok("w1"));
    check(&args("PodTopologySpread", &listed), &full, replica("c").cpu("1"), Err(why));

    let term = json!([{"labelSelector": {"matchLabels": {"app": "web"}}, "topologyKey": "zone"}]);
    let fond = "/spec/affinity/podAffinity/requiredDuringSchedulingIgnoredDuringExecution";
    let fond = pod("a").label("app", "web").cpu("2").set(fond, term).on("w1");
    let drawn = cluster(nodes(), &[fond]);
    let web = || pod("p").label("app", "web").cpu("1");
    check("", &drawn, web(), Ok("w1"));
    check(&args("InterPodAffinity", "hardPodAffinityWeight: 0"), &drawn, web(), Ok("w2"));
    check(&args("InterPodAffinity", "ignorePreferredTermsOfExistingPods: true"), &drawn, web(), Ok("w2"));
}

#[test]
fn mistakes_are_named() {
    let check = |text: &str, expect: &str| {
        let error = configured(text).map(drop).unwrap_err();
        assert!(error.contains(expect), "{text}\n{error}");
    };
    let profile = |fields: &str| format!("profiles:\n- {fields}\n");
    let args =
        |name: &str, args: &str| profile(&format!("pluginConfig: [{{name: {name}, args: {{{args}}}}}]"));
    check("profile: []", "unknown field `profile`");
    check(&profile("plugins: {scroe: {}}"), "`scroe`");
    check(
        &profile("plugins: {score: {enabled: [{name: Coscheduling}]}}"),
        "profiles[0].plugins.score: plugin \"Coscheduling\" does not exist",
    );
    check(
        &profile("plugins: {filter: {disabled: [{name: NodePort}]}}"),
        "plugin \"NodePort\" does not exist",
    );
    check(&profile("plugins: {score: {enabled: [{name: NodeName}]}}"), "does not extend this point");
    check(&profile("plugins: {score: {enabled: [{name: ImageLocality, weight: -1}]}}"), "Invalid value: -1");
    check(
        &profile("plugins: {multiPoint: {disabled: [{name: '*'}]}}"),
        "profiles[0].plugins.queueSort: at least one queue sort plugin is needed",
    );
    check(
        "profiles: [{schedulerName: a}, {schedulerName: a}]",
        "profiles[1].schedulerName: Duplicate value: \"a\"",
    );
    check("profiles: [{schedulerName: a}, {}]", "profiles[1].schedulerName: Required value");
    check(
        &args("NodeResourcesFit", "scoringStrategy: {typ: MostAllocated}"),
        "profiles[0].pluginConfig[0].args: NodeResourcesFit: unknown field `typ`",
    );
    check(&args("NodeResourcesFit", "scoringStrategy: {type: Most}"), "unknown variant `Most`");
    check(
        &args("NodeResourcesFit", "scoringStrategy: {resources: [{name: cpu, weight: 101}]}"),
        "scoringStrategy.resources[0].weight: Invalid value: 101: not in valid range [1, 100]",
    );
    check(
        &args("NodeResourcesFit", "scoringStrategy: {type: RequestedToCapacityRatio}"),
        "at least one point must be specified",
    );
    check(&args("NodeResourcesFit", "kind: NodeAffinityArgs"), "expected NodeResourcesFitArgs");
    check(&args("NodeAffinity", "addedAffinity: {required: {}}"), "unknown field \"required\"");
    check(
        &args("PodTopologySpread", "defaultConstraints: [{maxSkew: 1, topologyKey: zone}]"),
        "defaultingType: Invalid value: \"System\"",
    );
    check(&args("InterPodAffinity", "hardPodAffinityWeight: 101"), "not in valid range [0, 100]");
    check(&args("ImageLocality", "a: 1"), "ImageLocality takes no arguments");
    check("percentageOfNodesToScore: 101", "percentageOfNodesToScore: Invalid value: 101");
    check("podInitialBackoffSeconds: 0", "must be greater than 0");
    check("podInitialBackoffSeconds: 20", "podMaxBackoffSeconds: Invalid value: 10");

    let extender = |fields: &str| format!("extenders: [{{urlPrefix: 'http://127.0.0.1:1', {fields}}}]");
    check("extenders: [{urlPrefix: nowhere}]", "extenders[0].urlPrefix: Invalid value: \"nowhere\"");
    check(
        &extender("prioritizeVerb: p"),
        "extenders[0].weight: Invalid value: 0: must have a positive weight",
    );
    check(&extender("httpTimeout: soon"), "extenders[0].httpTimeout: time: invalid duration");
    check(&extender("managedResources: [{name: cpu}]"), "\"cpu\": is an invalid extended resource name");
    let binder = "{urlPrefix: 'http://127.0.0.1:1', bindVerb: b}";
    check(&format!("extenders: [{binder}, {binder}]"), "only one extender can implement bind, found 2");
}

#[test]
fn upstreams_tuning_is_accepted() {
    let text = "
parallelism: 16
enableProfiling: true
delayCacheUntilActive: true
clientConnection: {qps: 50, burst: 100, contentType: application/vnd.kubernetes.protobuf}
leaderElection: {leaderElect: true, resourceLock: leases}
percentageOfNodesToScore: 0
podInitialBackoffSeconds: 2
profiles:
- plugins: {multiPoint: {disabled: [{name: DynamicResources}, {name: NodeDeclaredFeatures}]}}
  pluginConfig:
  - {name: DefaultPreemption, args: {minCandidateNodesPercentage: 10, minCandidateNodesAbsolute: 100}}
  - {name: VolumeBinding, args: {bindTimeoutSeconds: 60}}
";
    let settings = configured(text).unwrap();
    assert_eq!(settings.backoff.first.as_secs(), 2);
    let profile = settings.profiles.of(&pod("p").pending()).unwrap();
    assert_eq!(profile.args.volumes.timeout().as_secs(), 60);
    assert_eq!(profile.args.preemption.candidates(5000), 500);
}
