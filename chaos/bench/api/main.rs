//! Measures the CPU time per API request, on a cluster of one to three masters behind the load balancer.
//!
//! `tests/bench api [ROW…] [--binary FILE]…` builds and runs it. Each binary gets its own cluster. Rounds are
//! interleaved, so that builds are compared under the same load. The results are medians of the CPU time per request:
//! in all master processes, in the API servers and stores, and in the API servers alone.

mod pod;
mod wrk;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use chaos::{Result, Sandbox, Spec, Steps, api};
use clap::Parser;
use http::{Method, Request};
use kube::Client;
use serde_json::{Value, json};
use tokio::{runtime::Runtime, task::JoinSet};

use wrk::Wrk;

const MASTERS: [&str; 3] = ["m1", "m2", "m3"];
const COMPONENTS: [&str; 4] = ["apiserver", "store", "scheduler", "controller-manager"];
const PODS: &str = "/api/v1/namespaces/default/pods";

/// One benchmark case: a request that is sent repeatedly.
struct Row {
    name: &'static str,
    /// The goal for the median CPU time per request over all processes, in microseconds: with one master, and with
    /// several.
    goal: [f64; 2],
    /// Builds a request from a unique sequence number.
    request: fn(u64) -> Request<Vec<u8>>,
}

const ROWS: [Row; 6] = [
    Row { name: "get", goal: [40.0, 170.0], request: |_| get(format!("{PODS}/read")) },
    Row { name: "get-any", goal: [40.0, 80.0], request: |_| get(format!("{PODS}/read?resourceVersion=0")) },
    Row {
        name: "list-100",
        goal: [2000.0; 2],
        request: |_| get(format!("{PODS}?labelSelector=app%3Dlisted")),
    },
    Row { name: "configmap", goal: [400.0, 750.0], request: create_config_map },
    Row { name: "create", goal: [400.0, 750.0], request: |turn| create(&pod(&format!("new-{turn}"), "new")) },
    Row { name: "apply", goal: [80.0, 260.0], request: |_| apply(&pod("applied", "applied")) },
];

/// Measure the CPU time per API request.
#[derive(Parser)]
struct Arguments {
    /// Benchmarks to run: get, get-any, list-100, configmap, create, apply. Default: all.
    rows: Vec<String>,
    /// Number of measurements per benchmark.
    #[arg(long, default_value_t = 5)]
    rounds: u32,
    /// Duration of each measurement, in seconds.
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// Number of masters in each cluster.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=3))]
    masters: u8,
    /// Number of concurrent requests.
    #[arg(long, default_value_t = 32)]
    clients: u64,
    /// Send the requests with the wrk load generator and a service account token. By default they are sent
    /// with the kube-rs library and a client certificate.
    #[arg(long)]
    wrk: bool,
    /// Release build of trireme to measure. Repeat the flag to compare builds.
    #[arg(long = "binary", env = "TRIREME_BIN", required = true)]
    binaries: Vec<PathBuf>,
    /// Port of the first cluster's API endpoint on 127.0.0.1. Further clusters use the following ports.
    #[arg(long, default_value_t = 16553)]
    port: u16,
    /// Root folder of the repository.
    // Canonical, because the load balancer's process is identified by this path: creation and removal must agree on it.
    #[arg(long, env = "TRIREME_ROOT", default_value = ".", value_parser = |path: &str| std::fs::canonicalize(path))]
    root: PathBuf,
}

/// The columns of the result table. Each has a title and a count n: it shows the summed CPU time of the first
/// n entries of [`COMPONENTS`].
const COLUMNS: [(&str, usize); 3] = [("all", COMPONENTS.len()), ("with stores", 2), ("API servers", 1)];

/// Maps the indexes of a benchmark case and a binary to the results of each round: the CPU time per request,
/// in microseconds, for each column.
type Figures = BTreeMap<(usize, usize), Vec<[f64; COLUMNS.len()]>>;

/// A cluster under test, with its clients.
struct Cluster {
    sandbox: Sandbox,
    client: Client,
    wrk: Option<Wrk>,
}

fn main() -> std::process::ExitCode {
    let arguments = Arguments::parse();
    let done = measure(&arguments);
    let down = (0..arguments.binaries.len()).try_for_each(|n| Sandbox::down(&arguments.root, &name(n)));
    match done.and_then(|figures| down.map(|()| figures)) {
        Ok(figures) => {
            print(&arguments, &figures);
            std::process::ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("error: {}", api::text(&error));
            std::process::ExitCode::FAILURE
        }
    }
}

fn name(number: usize) -> String {
    format!("bench-api-{number}")
}

/// Starts a cluster that runs `binary`, and creates the objects that the benchmark cases read.
fn start(arguments: &Arguments, runtime: &Runtime, number: usize, binary: &Path) -> Result<Cluster> {
    let binary = binary.canonicalize().map_err(file(binary))?;
    let port = arguments.port + number as u16;
    let spec = Spec::new(arguments.masters, 0, port, binary);
    Sandbox::down(&arguments.root, &name(number))?;
    let sandbox = Sandbox::make(&arguments.root, &name(number), &spec, &Steps::quiet())?;
    api::wait("all API servers", Duration::from_secs(90), &mut Steps::quiet().say(), || {
        let masters = sandbox.cluster()?.masters().unwrap_or_default();
        Ok(if masters == usize::from(spec.masters) { Ok(()) } else { Err(format!("{masters} API servers")) })
    })?;
    let client = runtime.block_on(api::client(&sandbox.kubeconfig()))?;
    api::wait("the default service account", Duration::from_secs(90), &mut Steps::quiet().say(), || {
        let account = get("/api/v1/namespaces/default/serviceaccounts/default".into());
        runtime.block_on(send(&client, account)).map(Ok)
    })?;
    let wrk = arguments.wrk.then(|| runtime.block_on(Wrk::new(&sandbox, &client))).transpose()?;
    runtime.block_on(prepare(&client))?;
    Ok(Cluster { sandbox, client, wrk })
}

fn measure(arguments: &Arguments) -> Result<Figures> {
    let chosen = |row: &&Row| arguments.rows.is_empty() || arguments.rows.iter().any(|name| name == row.name);
    let runtime = Runtime::new().map_err(file(Path::new("a runtime")))?;
    let binaries = arguments.binaries.iter().enumerate();
    let clusters = binaries.map(|(number, binary)| start(arguments, &runtime, number, binary));
    let clusters = clusters.collect::<Result<Vec<_>>>()?;
    let (mut figures, mut turn) = (Figures::new(), 0);
    for round in 0..arguments.rounds {
        for (number, row) in ROWS.iter().enumerate().filter(|(_, row)| chosen(row)) {
            for (binary, Cluster { sandbox, client, wrk }) in clusters.iter().enumerate() {
                let before = used(sandbox)?;
                let count = match wrk {
                    Some(wrk) => wrk.load(row, arguments, turn)?,
                    None => runtime.block_on(load(client, row, arguments, turn))?,
                };
                let after = used(sandbox)?;
                turn += count;
                let spent = |of: usize| (after[of] - before[of]) * 1e6 / count as f64;
                let sums @ [all, ..] = COLUMNS.map(|(_, components)| (0..components).map(spent).sum::<f64>());
                println!("round={round} row={} binary={binary} requests={count} cpu={all:.0}", row.name);
                figures.entry((number, binary)).or_default().push(sums);
            }
        }
    }
    Ok(figures)
}

fn file(path: &Path) -> impl FnOnce(std::io::Error) -> chaos::Error {
    let path = path.to_owned();
    |source| chaos::Error::File { action: "use", path, source }
}

/// Processor time of the masters' processes so far, by component, in seconds.
fn used(sandbox: &Sandbox) -> Result<[f64; COMPONENTS.len()]> {
    let mut sums = [0.0; COMPONENTS.len()];
    for (sum, component) in sums.iter_mut().zip(COMPONENTS) {
        for master in &MASTERS[..sandbox.spec().masters.into()] {
            *sum += sandbox.processor_time(master, component)?;
        }
    }
    Ok(sums)
}

async fn prepare(client: &Client) -> Result<()> {
    send(client, apply(&pod("applied", "applied"))).await?;
    send(client, create(&pod("read", "read"))).await?;
    for number in 0..100 {
        send(client, create(&pod(&format!("listed-{number}"), "listed"))).await?;
    }
    Ok(())
}

/// Repeats a request from concurrent clients for the configured time. Returns the number of responses.
async fn load(client: &Client, row: &'static Row, arguments: &Arguments, first: u64) -> Result<u64> {
    let until = Instant::now() + Duration::from_secs(arguments.seconds);
    let (mut tasks, clients) = (JoinSet::new(), arguments.clients);
    for number in 0..clients {
        let client = client.clone();
        tasks.spawn(async move {
            let mut done = 0;
            while Instant::now() < until {
                // Sequence numbers are unique across clients and measurements.
                send(&client, (row.request)((first + done) * clients + number)).await?;
                done += 1;
            }
            Ok(done)
        });
    }
    tasks.join_all().await.into_iter().sum()
}

async fn send(client: &Client, request: Request<Vec<u8>>) -> Result<String> {
    let what = format!("{} {}", request.method(), request.uri());
    client.request_text(request).await.map_err(chaos::Error::api(what))
}

fn get(path: String) -> Request<Vec<u8>> {
    Request::get(path).body(Vec::new()).expect("the path is a valid URI")
}

fn create(pod: &Value) -> Request<Vec<u8>> {
    write(Method::POST, PODS, "application/json", pod)
}

fn create_config_map(turn: u64) -> Request<Vec<u8>> {
    let map =
        json!({ "metadata": { "name": format!("new-{turn}") }, "data": { "key": "value ".repeat(40) } });
    write(Method::POST, "/api/v1/namespaces/default/configmaps", "application/json", &map)
}

fn apply(pod: &Value) -> Request<Vec<u8>> {
    let name = pod["metadata"]["name"].as_str().unwrap_or_default();
    write(Method::PATCH, &format!("{PODS}/{name}?fieldManager=bench"), "application/apply-patch+yaml", pod)
}

fn write(method: Method, path: &str, kind: &str, body: &Value) -> Request<Vec<u8>> {
    let request = Request::builder().method(method).uri(path).header("Content-Type", kind);
    request.body(body.to_string().into_bytes()).expect("the path is a valid URI")
}

/// A pod that no scheduler binds.
fn pod(name: &str, app: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": { "name": name, "namespace": "default", "labels": { "app": app } },
        "spec": { "schedulerName": "nobody", "containers": [pod::container()] },
    })
}

fn print(arguments: &Arguments, figures: &Figures) {
    let middle = |mut values: Vec<f64>| {
        values.sort_by(f64::total_cmp);
        values.get(values.len() / 2).copied().unwrap_or_default()
    };
    println!("processor time of a request in µs, {} at a time, medians", arguments.clients);
    let titles = COLUMNS.map(|(title, _)| format!("{title:>12}")).concat();
    println!("{:<10} {:<40}{titles} {:>8}", "", "binary", "goal");
    for ((row, binary), rounds) in figures {
        let medians: [f64; COLUMNS.len()] =
            std::array::from_fn(|column| middle(rounds.iter().map(|round| round[column]).collect()));
        let (row, [all, ..]) = (&ROWS[*row], medians);
        let goal = row.goal[usize::from(arguments.masters > 1)];
        let verdict = if all <= goal { "" } else { "  MISSED" };
        let file = arguments.binaries[*binary].display().to_string();
        let medians = medians.map(|median| format!("{median:>12.0}")).concat();
        println!("{:<10} {file:<40}{medians} {goal:>8}{verdict}", row.name);
    }
}
