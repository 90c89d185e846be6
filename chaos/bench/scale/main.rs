//! One master with 10,000 pods on hollow nodes: `tests/bench scale` prints times, rates and memory, each with its goal.
//!
//! The steps run once, one after the other, on one cluster. This program and the balancer share the machine with it.

#[path = "../api/pod.rs"]
mod pod;

mod hollow;
mod request;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use chaos::{Sandbox, Spec, Steps, api};
use clap::Parser;
use futures::future::try_join_all;
use http::{Method, Request};
use kube::Client;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use request::{Result, connect, download, event, get, read, send, watch};

const NAME: &str = "bench-scale";
const PODS: &str = "/api/v1/namespaces/default/pods";
/// The time limit of all steps together.
const LIMIT: Duration = Duration::from_secs(600);
/// How long to wait for the allocator to return freed memory to the system.
const SETTLE: Duration = Duration::from_secs(3);
/// How long the 1,000 clients keep sending list requests.
const LISTING: Duration = Duration::from_secs(10);

/// Measure one master with 10,000 pods on simulated nodes.
#[derive(Parser)]
struct Arguments {
    /// Release build of trireme to measure.
    #[arg(long, env = "TRIREME_BIN")]
    binary: PathBuf,
    /// Port of the API endpoint on 127.0.0.1.
    #[arg(long, default_value_t = 16563)]
    port: u16,
    /// Root folder of the repository.
    // Canonical, because the load balancer's process is identified by this path: creation and removal must agree on it.
    #[arg(long, env = "TRIREME_ROOT", default_value = ".", value_parser = |path: &str| std::fs::canonicalize(path))]
    root: PathBuf,
}

enum Goal {
    AtMost(f64),
    AtLeast(f64),
    None,
}

fn report(what: &str, value: f64, goal: Goal) {
    let (goal, is_met) = match goal {
        Goal::AtMost(most) => (format!("≤ {most}"), value <= most),
        Goal::AtLeast(least) => (format!("≥ {least}"), value >= least),
        Goal::None => (String::new(), true),
    };
    println!("{what:<60} {value:>9.1}  {goal}{}", if is_met { "" } else { "  MISSED" });
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let done = run(&arguments);
    match done.and(Sandbox::down(&arguments.root, NAME).map_err(Into::into)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {}", api::text(&*error));
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: &Arguments) -> Result<()> {
    let (root, binary) = (&arguments.root, arguments.binary.canonicalize()?);
    Sandbox::down(root, NAME)?;
    let spec = Spec::new(1, 0, arguments.port, binary);
    let sandbox = Sandbox::make(root, NAME, &spec, &Steps::quiet())?;
    for lease in ["kube-scheduler", "kube-controller-manager"] {
        api::wait(lease, Duration::from_secs(90), &mut Steps::quiet().say(), || {
            Ok(sandbox.cluster()?.holder(lease)?.ok_or_else(|| "no leader".to_owned()))
        })?;
    }
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let bench = Bench { client: connect(&sandbox.kubeconfig()).await?, sandbox };
        hollow::register(&bench.client).await?;
        tokio::select! {
            failed = hollow::run(connect(&bench.sandbox.kubeconfig()).await?) => failed,
            done = timeout(LIMIT, Box::pin(bench.steps())) => done?,
        }
    })
}

struct Bench {
    sandbox: Sandbox,
    client: Client,
}

impl Bench {
    async fn steps(&self) -> Result<()> {
        self.pods().await?;
        self.lists().await?;
        self.definitions().await?;
        self.watchers().await?;
        self.fairness().await
    }

    fn megabytes(&self, component: &str) -> Result<f64> {
        Ok(self.sandbox.memory("m1", component)? as f64 / 1e6)
    }

    /// One client per concurrent request. Up to 500 clients share a connection.
    async fn connections(&self, requests: usize) -> Result<Vec<Client>> {
        let kubeconfig = self.sandbox.kubeconfig();
        let clients = try_join_all((0..requests.div_ceil(500)).map(|_| connect(&kubeconfig))).await?;
        Ok(clients.into_iter().cycle().take(requests).collect())
    }

    /// Seconds until the 1,000 pods of a new Deployment are Ready.
    async fn deploy(&self, name: &str) -> Result<f64> {
        let path = "/apis/apps/v1/namespaces/default/deployments";
        let template =
            json!({"metadata": {"labels": {"app": name}}, "spec": {"containers": [pod::container()]}});
        let spec =
            json!({"replicas": 1000, "selector": {"matchLabels": {"app": name}}, "template": template});
        let begun = Instant::now();
        send(&self.client, Method::POST, path, &json!({"metadata": {"name": name}, "spec": spec})).await?;
        while read(&self.client, &format!("{path}/{name}")).await?["status"]["readyReplicas"] != 1000 {
            sleep(Duration::from_millis(50)).await;
        }
        Ok(begun.elapsed().as_secs_f64())
    }

    async fn pods(&self) -> Result<()> {
        let mut times = Vec::new();
        for number in 0..10 {
            times.push(self.deploy(&format!("app-{number}")).await?);
        }
        report("1,000 pods of a Deployment Ready, median of 10, s", median(times), Goal::AtMost(5.0));
        sleep(SETTLE).await;
        for (component, goal) in [
            ("apiserver", Goal::AtMost(120.0)),
            ("controller-manager", Goal::AtMost(60.0)),
            ("scheduler", Goal::None),
            ("store", Goal::None),
        ] {
            report(&format!("10,000 pods: {component}, MB"), self.megabytes(component)?, goal);
        }
        let pod = read(&self.client, &format!("{PODS}?limit=1")).await?["items"][0].take();
        let megabytes = |part: &Value| part.to_string().len() as f64 * 10_000.0 / 1e6;
        report("10,000 pods: their JSON, MB", megabytes(&pod), Goal::None);
        report(
            "10,000 pods: managedFields in it, MB",
            megabytes(&pod["metadata"]["managedFields"]),
            Goal::None,
        );
        Ok(())
    }

    async fn lists(&self) -> Result<()> {
        let list = async || -> Result<usize> {
            let client = connect(&self.sandbox.kubeconfig()).await?;
            Ok(download(&client, get(PODS)?).await?.ok_or("a list was refused")?)
        };
        let before = self.megabytes("apiserver")?;
        let (begun, mut peak) = (Instant::now(), before);
        let mut lists = Box::pin(try_join_all((0..16).map(|_| list())));
        let bytes: usize = loop {
            match timeout(Duration::from_millis(100), &mut lists).await {
                Ok(sizes) => break sizes?.iter().sum(),
                Err(_) => peak = peak.max(self.megabytes("apiserver")?),
            }
        };
        report(
            "16 lists of them at once, MB/s",
            bytes as f64 / 1e6 / begun.elapsed().as_secs_f64(),
            Goal::AtLeast(300.0),
        );
        report("16 lists of them at once, added MB", peak - before, Goal::AtMost(20.0));
        Ok(())
    }

    async fn definitions(&self) -> Result<()> {
        const COUNT: u32 = 200;
        let field = |number| {
            (format!("field{number}"), json!({"type": "string", "description": "words ".repeat(25)}))
        };
        let spec = json!({"type": "object", "properties": (0..100).map(field).collect::<Value>()});
        let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}});
        sleep(SETTLE).await;
        let before = self.megabytes("apiserver")?;
        for number in 0..COUNT {
            let definition = json!({"metadata": {"name": format!("k{number}s.bench.test")}, "spec": {
                "group": "bench.test", "scope": "Cluster",
                "names": {"kind": format!("K{number}"), "plural": format!("k{number}s")},
                "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
            }});
            send(
                &self.client,
                Method::POST,
                "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
                &definition,
            )
            .await?;
        }
        while read(&self.client, &format!("/apis/bench.test/v1/k{}s", COUNT - 1)).await.is_err() {
            sleep(Duration::from_millis(50)).await;
        }
        sleep(SETTLE).await;
        let each = (self.megabytes("apiserver")? - before) * 1e3 / f64::from(COUNT);
        report("a CRD of 20 KB in the API server, KB", each, Goal::AtMost(300.0));
        Ok(())
    }

    async fn watchers(&self) -> Result<()> {
        let maps = "/api/v1/namespaces/default/configmaps";
        send(&self.client, Method::POST, maps, &json!({"metadata": {"name": "watched"}})).await?;
        let mut watches = Vec::new();
        for client in self.connections(10_000).await? {
            let mut events =
                watch(&client, &format!("{maps}?watch=true&fieldSelector=metadata.name=watched")).await?;
            event(&mut events).await?;
            watches.push(events);
        }
        let used = || -> Result<[f64; 3]> {
            let own = chaos::cpu_seconds(&procfs::process::Process::myself()?)?;
            Ok([
                self.sandbox.processor_time("m1", "apiserver")?,
                self.sandbox.processor_time("lb", "haproxy")?,
                own,
            ])
        };
        let (before, mut times) = (used()?, Vec::new());
        for round in 0..9 {
            let (begun, change) = (Instant::now(), json!({"data": {"round": round.to_string()}}));
            send(&self.client, Method::PATCH, &format!("{maps}/watched"), &change).await?;
            for events in &mut watches {
                event(events).await?;
            }
            times.push(begun.elapsed().as_secs_f64() * 1e3);
        }
        report("one event to 10,000 watchers, median of 9, ms", median(times), Goal::AtMost(100.0));
        for ((who, after), before) in ["API server", "balancer", "client"].iter().zip(used()?).zip(before) {
            report(
                &format!("  its processor time in the {who}, ms"),
                (after - before) * 1e3 / 9.0,
                Goal::None,
            );
        }
        Ok(())
    }

    /// How often the scheduler's and the controller manager's Leases have changed hands, and when they were acquired.
    async fn terms(&self) -> Result<Vec<[Value; 2]>> {
        let mut terms = Vec::new();
        for name in ["kube-scheduler", "kube-controller-manager"] {
            let lease = read(
                &self.client,
                &format!("/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/{name}"),
            )
            .await?;
            terms.push(["leaseTransitions", "acquireTime"].map(|field| lease["spec"][field].clone()));
        }
        Ok(terms)
    }

    async fn fairness(&self) -> Result<()> {
        let binding = json!({"metadata": {"name": "listers"}, "subjects": [{"kind": "Group", "name": "listers"}],
            "roleRef": {"kind": "ClusterRole", "name": "view"}});
        send(&self.client, Method::POST, "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", &binding)
            .await?;
        let mut kubelet = hollow::Kubelet::register(connect(&self.sandbox.kubeconfig()).await?).await?;
        let (before, begun) = (self.terms().await?, Instant::now());
        let lister = async |(number, client): (usize, Client)| -> Result<u32> {
            let mut lists = 0;
            while begun.elapsed() < LISTING {
                let request = Request::get(format!("{PODS}?limit=500"))
                    .header("Impersonate-User", format!("lister-{number}"))
                    .header("Impersonate-Group", "listers");
                match download(&client, request.body(Vec::new())?).await? {
                    Some(_) => lists += 1,
                    None => sleep(Duration::from_secs(1)).await,
                }
            }
            Ok(lists)
        };
        let listers = try_join_all(self.connections(1000).await?.into_iter().enumerate().map(lister));
        let lease = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-scheduler";
        let reads = slowest(begun, async || read(&self.client, lease).await.map(drop));
        let renewals = slowest(begun, async || kubelet.renew().await);
        let (lists, get, put) = tokio::try_join!(listers, reads, renewals)?;
        let lists: u32 = lists.iter().sum();
        report("1,000 clients that list 500 pods: slowest GET of a Lease, ms", get, Goal::AtMost(1000.0));
        report("1,000 clients that list 500 pods: slowest node's renewal, ms", put, Goal::AtMost(1000.0));
        report(
            "1,000 clients that list 500 pods: lists a second",
            f64::from(lists) / begun.elapsed().as_secs_f64(),
            Goal::None,
        );
        let lost = self.terms().await?.iter().zip(&before).filter(|(now, before)| now != before).count();
        report("1,000 clients that list 500 pods: elections lost", lost as f64, Goal::AtMost(0.0));
        Ok(())
    }
}

/// Repeats `request` while the other clients send list requests, and returns its highest latency in
/// milliseconds.
async fn slowest(begun: Instant, mut request: impl AsyncFnMut() -> Result<()>) -> Result<f64> {
    let mut longest = Duration::ZERO;
    while begun.elapsed() < LISTING {
        let asked = Instant::now();
        request().await?;
        longest = longest.max(asked.elapsed());
        sleep(Duration::from_millis(50)).await;
    }
    Ok(longest.as_secs_f64() * 1e3)
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}
