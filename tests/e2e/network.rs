//! NetworkPolicies, and Services of type LoadBalancer.

use crate::demo::{Demo, GET};

/// Policies that isolate the app, and that allow pods with `role=client`.
const CLOSED: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web}
spec: {podSelector: {matchLabels: {app: web}}}
";
const OPEN_TO_CLIENTS: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web}
spec:
  podSelector: {matchLabels: {app: web}}
  ingress: [{from: [{podSelector: {matchLabels: {role: client}}}], ports: [{port: 8080}]}]
";

/// A pod whose egress is denied, and that sends requests as soon as it starts.
const SEALED: &str = r#"
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: sealed}
spec: {podSelector: {matchLabels: {role: sealed}}, policyTypes: [Egress]}
---
apiVersion: v1
kind: Pod
metadata: {name: sealed, labels: {role: sealed}}
spec:
  restartPolicy: Never
  containers:
  - name: c
    image: demo.local/web:1
    command: [sh, -c, "for i in 1 2 3 4 5; do timeout 1 wget -q -O - http://ADDRESS/ && exit 1; done; exit 0"]
"#;

/// A Service that preserves client addresses. Its only pod is on w1.
const LOCAL: &str = r#"
apiVersion: v1
kind: Service
metadata: {name: near}
spec:
  type: LoadBalancer
  externalTrafficPolicy: Local
  selector: {app: near}
  ports: [{port: 8089, targetPort: 8080}]
---
apiVersion: v1
kind: Pod
metadata: {name: near, labels: {app: near}}
spec:
  nodeSelector: {kubernetes.io/hostname: w1}
  terminationGracePeriodSeconds: 0
  containers: [{name: near, image: "demo.local/web:1"}]
"#;

/// Flushes the workers' rules, which closes their pods until kube-proxy opens them again.
fn reload_firewalls(demo: &Demo) {
    for host in ["w1", "w2"] {
        let mut shell = demo.sandbox.command(host, "sh").expect("there is a worker");
        shell.args(["-c", "grep -q src /proc/net/xt_recent/trireme-ip && nft flush ruleset"]);
        assert!(shell.status().expect("sh runs").success(), "{host} has a backstop");
    }
}

pub(crate) fn policies(demo: &Demo) {
    let (url, node_port) = (format!("http://{}/", demo.address()), "http://10.90.0.21:30080/");
    for name in ["client", "stranger"] {
        let label = format!("--labels=role={name}");
        demo.kubectl(&["run", name, "--image=demo.local/web:1", &label]);
    }
    demo.kubectl(&["wait", "--for=condition=Ready", "pod/client", "pod/stranger", "--timeout=60s"]);
    let expect = |client: bool, stranger: bool, outside: bool| {
        let wanted = (client, stranger, outside);
        demo.wait(&format!("client, stranger, outside reach the app: {wanted:?}"), || {
            let asks = |pod: &str| {
                let words = ["exec", pod, "--", "timeout", "2", "wget", "-q", "-O", "-", &url];
                demo.sandbox.kubectl(&words).is_ok()
            };
            let found = (asks("client"), asks("stranger"), demo.get("lb", node_port).is_some());
            Ok(if found == wanted { Ok(()) } else { Err(format!("{found:?}")) })
        });
    };
    expect(true, true, true);
    demo.apply(CLOSED);
    expect(false, false, false);
    let count = demo.web().len();
    assert!(demo.web().iter().all(|pod| pod.ready), "the kubelet still reaches its pods");
    demo.apply(OPEN_TO_CLIENTS);
    expect(true, false, false);
    reload_firewalls(demo);
    expect(true, false, false);
    demo.kubectl(&["delete", "networkpolicy", "web"]);
    expect(true, true, true);
    reload_firewalls(demo);
    expect(true, true, true);
    demo.apply(&SEALED.replace("ADDRESS", &demo.address()));
    demo.kubectl(&["wait", "--for=jsonpath={.status.phase}=Succeeded", "pod/sealed", "--timeout=60s"]);
    demo.kubectl(&["delete", "networkpolicy/sealed", "pod/sealed", "pod/client", "pod/stranger", "--now"]);
    demo.wait_web(count, "");
}

pub(crate) fn load_balancers(demo: &Demo) {
    let expose = |name: &str| {
        let name = format!("--name={name}");
        demo.kubectl(&[
            "expose",
            "deployment/web",
            "--type=LoadBalancer",
            "--port=8088",
            "--target-port=8080",
            &name,
        ]);
    };
    expose("public");
    let nodes = "10.90.0.21,10.90.0.22";
    demo.wait("the nodes' addresses in kubectl get", || {
        let line = demo.sandbox.kubectl(&["get", "service", "public", "--no-headers"])?;
        Ok(if line.split_whitespace().nth(3) == Some(nodes) { Ok(()) } else { Err(line) })
    });
    for node in nodes.split(',') {
        let url = format!("http://{node}:8088/");
        for host in ["lb", "w1"] {
            demo.wait(&format!("an answer of {url} on {host}"), || {
                Ok(demo.get(host, &url).ok_or_else(|| "no answer".to_string()))
            });
        }
    }
    // A second Service with the same port stays pending, with the reason in an event.
    expose("second");
    demo.wait("the reason in describe", || {
        let text = demo.sandbox.kubectl(&["describe", "service", "second"])?;
        let has_reason = text.contains("port 8088/TCP of the nodes is taken by Service default/public");
        Ok(if has_reason { Ok(()) } else { Err(text) })
    });
    assert!(demo.kubectl(&["get", "service", "second", "--no-headers"]).contains("<pending>"));
    demo.kubectl(&["delete", "service", "public"]);
    demo.kubectl(&[
        "wait",
        "--for=jsonpath={.status.loadBalancer.ingress}",
        "service/second",
        "--timeout=30s",
    ]);
    demo.kubectl(&["delete", "service", "second"]);
}

/// The status code of a request from the balancer's host; `None` without a response.
fn status(demo: &Demo, url: &str) -> Option<u16> {
    let mut command = demo.sandbox.command("lb", "busybox").expect("there is a balancer");
    let done = command.args(GET).args(["-S", url]).output().expect("busybox runs");
    String::from_utf8_lossy(&done.stderr).split_once("HTTP/1.1 ")?.1.get(..3)?.parse().ok()
}

/// A load balancer's health check passes only on the node that has a ready pod of the Service.
pub(crate) fn health_check_node_port(demo: &Demo) {
    demo.apply(LOCAL);
    let port = demo.kubectl(&["get", "service", "near", "-o", "jsonpath={.spec.healthCheckNodePort}"]);
    let expect = |wanted: [Option<u16>; 2]| {
        demo.wait(&format!("{wanted:?} from port {port} of w1 and w2"), || {
            let found = [21, 22].map(|node| status(demo, &format!("http://10.90.0.{node}:{port}/healthz")));
            Ok(if found == wanted { Ok(()) } else { Err(format!("{found:?}")) })
        });
    };
    expect([Some(200), Some(503)]);
    demo.wait("an answer of the pod through its node", || {
        Ok(demo.get("lb", "http://10.90.0.21:8089/").ok_or_else(|| "no answer".to_string()))
    });
    demo.kubectl(&["delete", "pod", "near"]);
    expect([Some(503), Some(503)]);
    demo.kubectl(&["delete", "service", "near"]);
    expect([None, None]);
}
