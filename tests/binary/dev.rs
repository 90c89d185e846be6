//! Tests `trireme dev` as a user runs it, without root and without other programs than a shell.

use std::fs::{self, File};
use std::io::Write;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tempfile::{NamedTempFile, TempDir, tempdir};

const TRIREME: &str = env!("CARGO_BIN_EXE_trireme");
const TIMEOUT: Duration = Duration::from_secs(120);
const ROLES: [&str; 3] = ["store", "scheduler", "controller manager"];
const PODS: &str = "/api/v1/namespaces/default/pods";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";

fn until<T>(what: &str, mut check: impl FnMut() -> Option<T>) -> T {
    let begun = Instant::now();
    loop {
        if let Some(found) = check() {
            return found;
        }
        assert!(begun.elapsed() < TIMEOUT, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// `trireme dev WORDS` of a user whose temporary files are in `home`. The variable for etcd would break a master.
fn dev(home: &TempDir, words: &str) -> Command {
    let mut command = Command::new(TRIREME);
    command.arg("dev").args(words.split_whitespace()).stdin(Stdio::null());
    command.env("TMPDIR", home.path()).env("ETCD_HEARTBEAT_INTERVAL", "1").env_remove("KUBECONFIG");
    command
}

/// The exit status, and all output.
fn run(command: &mut Command) -> (i32, String) {
    let output = command.output().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[track_caller]
fn assert_fails(command: &mut Command, expect: &str) {
    let (code, text) = run(command);
    assert!(code == 1 && text.contains(expect), "{code}: {text}");
}

fn is_empty(home: &TempDir) -> bool {
    fs::read_dir(home).unwrap().next().is_none()
}

/// An orphan stays a zombie if the first process of a container reaps none.
fn has_exited(pid: &str) -> bool {
    fs::read_to_string(format!("/proc/{pid}/stat")).map_or(true, |stat| stat.contains(") Z "))
}

/// A running `trireme dev`.
struct Cluster<'a> {
    home: &'a TempDir,
    process: Child,
    output: NamedTempFile,
    kubeconfig: PathBuf,
}

impl Drop for Cluster<'_> {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        println!("{}", self.output());
    }
}

impl<'a> Cluster<'a> {
    fn start(home: &'a TempDir, words: &str) -> Self {
        Self::spawn(home, &mut dev(home, words))
    }

    /// Waits until the command has printed the line that sets KUBECONFIG, and the cluster is ready.
    fn spawn(home: &'a TempDir, command: &mut Command) -> Self {
        let output = NamedTempFile::new().unwrap();
        let file = || File::options().append(true).open(&output).unwrap();
        let process = command.stdout(file()).stderr(file()).spawn().unwrap();
        let mut cluster = Self { home, process, output, kubeconfig: PathBuf::new() };
        cluster.kubeconfig = until("the start", || {
            assert_eq!(cluster.process.try_wait().unwrap(), None);
            let output = Some(cluster.output()).filter(|output| output.contains("ready: "))?;
            output.lines().find_map(|line| Some(line.strip_prefix("export KUBECONFIG=")?.into()))
        });
        cluster
    }

    fn output(&self) -> String {
        fs::read_to_string(&self.output).unwrap()
    }

    fn wait_for_line(&self, text: &str) {
        until(text, || self.output().contains(text).then_some(()));
    }

    fn command(&self, words: &str) -> Command {
        let mut command = dev(self.home, words);
        command.env("KUBECONFIG", &self.kubeconfig);
        command
    }

    fn control(&self, words: &str) -> String {
        let (code, text) = run(&mut self.command(words));
        assert_eq!(code, 0, "{words}: {text}");
        text
    }

    /// The rows of the masters in `trireme dev status`.
    fn rows(&self) -> Vec<String> {
        self.control("status").lines().filter(|line| line.starts_with('m')).map(Into::into).collect()
    }

    fn pids(&self) -> Vec<String> {
        let pid = |row: &String| {
            row.split_whitespace().find(|word| word.parse::<u32>().is_ok()).unwrap().to_owned()
        };
        self.rows().iter().map(pid).collect()
    }

    /// Waits until this many masters are ready and each role has a leader. Returns the leaders.
    fn leaders(&self, ready: usize) -> Vec<String> {
        until("the leaders", || {
            let rows = self.rows();
            let leader = |role: &&str| Some(rows.iter().find(|row| row.contains(role))?[..2].to_owned());
            let is_ready = |row: &&String| row.split_whitespace().nth(1) == Some("ready");
            (rows.iter().filter(is_ready).count() == ready).then(|| ROLES.iter().map(leader).collect())?
        })
    }

    fn signal(&mut self, signal: Signal) -> Option<i32> {
        kill(Pid::from_raw(self.process.id().cast_signed()), signal).unwrap();
        until("the exit", || self.process.try_wait().unwrap()).code()
    }

    /// Sends a request on a new connection.
    fn request(&self, method: &str, path: &str, body: &Value) -> Result<Value, String> {
        let kind = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
        let request = http::Request::builder().method(method).uri(path).header("Content-Type", kind);
        let request =
            request.body(if body.is_null() { Vec::new() } else { body.to_string().into() }).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let client = client::connect(&self.kubeconfig, "test").await.unwrap().kube();
            client.request(request).await.map_err(|error| error.to_string())
        })
    }

    /// Waits until the object at `path` passes `check`.
    fn wait(&self, path: &str, check: impl Fn(&Value) -> bool) -> Value {
        until(path, || self.request("GET", path, &Value::Null).ok().filter(&check))
    }

    /// Creates an object. A busy machine may lose a leader at any time, which fails a request.
    fn create(&self, path: &str, object: &Value) {
        let created = |result: &Result<_, String>| {
            result.as_ref().err().is_none_or(|why| why.contains("already exists"))
        };
        let _ = until(path, || Some(self.request("POST", path, object)).filter(created));
    }

    fn deploy(&self, name: &str) {
        let spec = json!({"replicas": 2, "selector": {"matchLabels": {"app": name}}, "template": template(name, "Always")});
        self.create(DEPLOYMENTS, &json!({"metadata": {"name": name}, "spec": spec}));
        self.wait(&format!("{DEPLOYMENTS}/{name}"), |it| it["status"]["availableReplicas"] == 2);
    }

    /// Waits until `web` has two pods, which run and pass `check`.
    fn web_pods(&self, check: impl Fn(&Value) -> bool) -> Vec<Value> {
        let is_good = |pod: &Value| pod["status"]["phase"] == "Running" && check(pod);
        let list = self.wait(&format!("{PODS}?labelSelector=app=web"), |list| {
            items(list).len() == 2 && items(list).iter().all(is_good)
        });
        items(&list).to_vec()
    }
}

fn template(app: &str, restart: &str) -> Value {
    let spec = json!({"restartPolicy": restart, "containers": [{"name": "main", "image": "nginx"}]});
    json!({"metadata": {"labels": {"app": app}}, "spec": spec})
}

fn items(list: &Value) -> &[Value] {
    list["items"].as_array().unwrap()
}

#[test]
fn workloads_run_on_simulated_nodes() {
    let home = tempdir().unwrap();
    let cluster = Cluster::start(&home, "--masters 1 --nodes 3");
    let lease = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/sim1";
    let first = cluster.wait(lease, |_| true);
    let nodes = cluster.wait("/api/v1/nodes?labelSelector=trireme.io/simulated=true", |_| true);
    assert_eq!(items(&nodes).len(), 3);
    assert_eq!(
        nodes["items"][0]["status"]["nodeInfo"]["containerRuntimeVersion"],
        "simulated://no-containers"
    );

    cluster.deploy("web");
    let path = format!("{PODS}/{}", cluster.web_pods(|_| true)[0]["metadata"]["name"].as_str().unwrap());
    let refusal = cluster.request("GET", &format!("{path}/log"), &Value::Null).unwrap_err();
    assert!(refusal.contains("is simulated"), "{refusal}");
    let deleted = cluster.request("DELETE", &path, &Value::Null).unwrap();
    cluster.web_pods(|pod| pod["metadata"]["uid"] != deleted["metadata"]["uid"]);

    let update =
        json!({"spec": {"template": {"spec": {"containers": [{"name": "main", "image": "nginx:2"}]}}}});
    cluster.request("PATCH", &format!("{DEPLOYMENTS}/web"), &update).unwrap();
    let pods = cluster.web_pods(|pod| pod["status"]["containerStatuses"][0]["image"] == "nginx:2");
    assert_ne!(pods[0]["status"]["podIP"], pods[1]["status"]["podIP"]);
    let service =
        json!({"metadata": {"name": "web"}, "spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]}});
    cluster.create("/api/v1/namespaces/default/services", &service);
    cluster.wait("/api/v1/namespaces/default/endpoints/web", |it| {
        let ready = it["subsets"][0]["addresses"].as_array();
        pods.iter().all(|pod| ready.into_iter().flatten().any(|one| one["ip"] == pod["status"]["podIP"]))
    });

    let jobs = "/apis/batch/v1/namespaces/default/jobs";
    let spec = json!({"completions": 2, "template": template("job", "OnFailure")});
    cluster.create(jobs, &json!({"metadata": {"name": "job"}, "spec": spec}));
    cluster.wait(&format!("{jobs}/job"), |job| job["status"]["completionTime"].is_string());
    cluster.wait(lease, |it| it["spec"]["renewTime"] != first["spec"]["renewTime"]);
}

#[test]
fn the_leaders_move_when_a_master_is_killed_or_paused() {
    let home = tempdir().unwrap();
    let cluster = Cluster::start(&home, "");
    let reply =
        until("a leader", || Some(run(&mut cluster.command("kill leader"))).filter(|(code, _)| *code == 0));
    let killed = reply.1.strip_suffix(" killed\n").unwrap();
    assert!(cluster.leaders(2).iter().all(|leader| leader != killed));
    cluster.wait_for_line(&format!("leads the store (was {killed})"));
    cluster.deploy("after-kill");
    assert_fails(&mut cluster.command(&format!("pause {killed}")), "is not running");
    assert_fails(&mut cluster.command("kill m4"), "choose m1, m2, m3, or leader");
    cluster.control(&format!("restart {killed}"));

    let paused = &cluster.leaders(3)[1];
    cluster.control(&format!("pause {paused}"));
    assert!(cluster.leaders(2).iter().all(|leader| leader != paused));
    cluster.wait_for_line(&format!("leads the scheduler (was {paused})"));
    cluster.deploy("after-pause");
    cluster.control(&format!("resume {paused}"));
    cluster.leaders(3);

    let before = cluster.pids();
    cluster.control("restart m1");
    cluster.leaders(3);
    assert!(has_exited(&before[0]) && cluster.pids()[1..] == before[1..]);
}

#[test]
fn a_command_gets_the_cluster_and_decides_the_exit_status() {
    let home = tempdir().unwrap();
    let script = r#"test -r "$KUBECONFIG" && "$0" dev status && exit 7"#;
    let (code, text) = run(dev(&home, "--masters 1 -- sh -c").args([script, TRIREME]));
    assert_eq!(code, 7, "{text}");
    let row = Vec::from_iter(text.lines().nth(1).unwrap().split_whitespace());
    assert!(row[..2] == ["m1", "ready"] && has_exited(row[2]), "{text}");
    let (code, text) = run(&mut dev(&home, "--masters 1 --nodes 0 -- /no/such/program"));
    assert!(code == 127 && text.contains("cannot run /no/such/program"), "{code}: {text}");
    assert!(is_empty(&home));
}

/// A script that prints its PID and waits.
const WAIT: &str = r#"echo "pid $$"; echo "export KUBECONFIG=$KUBECONFIG"; exec sleep 600"#;

/// A cluster of one master with the command [`WAIT`], and that command's PID.
fn with_waiting_command(home: &TempDir) -> (Cluster<'_>, String) {
    let cluster = Cluster::spawn(home, dev(home, "--masters 1 --nodes 0 -- sh -c").arg(WAIT));
    let pid = cluster.output().lines().find_map(|line| line.strip_prefix("pid ")).unwrap().to_owned();
    (cluster, pid)
}

#[test]
fn a_signal_reaches_the_command_and_nothing_is_left() {
    let home = tempdir().unwrap();
    let (mut cluster, command) = with_waiting_command(&home);
    let master = cluster.pids().remove(0);
    cluster.control("pause m1");
    assert_eq!(cluster.signal(Signal::SIGTERM), Some(128 + 15));
    assert!(has_exited(&master) && has_exited(&command) && is_empty(&home));
}

#[test]
#[ignore = "needs script"]
fn ctrl_c_reaches_a_command_that_has_left_the_process_group() {
    let home = tempdir().unwrap();
    let line =
        r#"exec "$TRIREME" dev --masters 1 --nodes 0 -- env --default-signal timeout 600 sh -c "$WAIT""#;
    let mut terminal = Command::new("script");
    terminal.args(["--quiet", "--return", "--command", line, "/dev/null"]).stdin(Stdio::piped());
    terminal.env("SHELL", "/bin/sh").env("TMPDIR", home.path()).env("TRIREME", TRIREME).env("WAIT", WAIT);
    let mut cluster = Cluster::spawn(&home, &mut terminal);
    cluster.process.stdin.as_mut().unwrap().write_all(b"\x03").unwrap();
    assert_eq!(until("the exit", || cluster.process.try_wait().unwrap()).code(), Some(128 + 2));
    assert!(is_empty(&home));
}

#[test]
fn the_limit_of_open_files_binds_only_the_command() {
    let home = tempdir().unwrap();
    let line = r#"ulimit -Sn 40; exec "$0" dev --masters 1 --nodes 0 -- sh -c 'ulimit -Sn'"#;
    let (code, text) = run(Command::new("sh").args(["-c", line, TRIREME]).env("TMPDIR", home.path()));
    assert!(code == 0 && text.starts_with("40\n"), "{code}: {text}");
}

#[test]
fn no_process_outlives_a_sigkill_and_the_next_start_removes_the_folder() {
    let home = tempdir().unwrap();
    let (mut cluster, command) = with_waiting_command(&home);
    let master = cluster.pids().remove(0);
    cluster.control("pause m1");
    assert_eq!(cluster.signal(Signal::SIGKILL), None);
    until("the children's exit", || (has_exited(&master) && has_exited(&command)).then_some(()));
    assert_fails(&mut cluster.command("status"), "which has ended");
    assert_fails(&mut dev(&home, "status"), "no cluster of yours is running");
    assert!(cluster.kubeconfig.exists());
    let _next = Cluster::start(&home, "--masters 1 --nodes 0");
    assert!(!cluster.kubeconfig.parent().unwrap().exists());
}

#[test]
fn several_clusters_run_at_once() {
    let home = tempdir().unwrap();
    let [mut one, other] = [(); 2].map(|()| Cluster::start(&home, "--masters 1 --nodes 0"));
    assert_fails(&mut dev(&home, "kill m1"), "several clusters are running");
    let master = one.pids().remove(0);
    assert_eq!(one.signal(Signal::SIGINT), Some(0));
    assert!(has_exited(&master) && !one.kubeconfig.exists());
    let (code, text) = run(&mut dev(&home, "status"));
    assert!(code == 0 && text.contains(other.kubeconfig.to_str().unwrap()), "{text}");
    other.wait("/version", |version| version["gitVersion"].is_string());
}

#[test]
fn only_the_owner_has_access() {
    let home = tempdir().unwrap();
    let mut cluster = Cluster::start(&home, "--masters 1 --nodes 0");
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!([cluster.kubeconfig.parent().unwrap(), &cluster.kubeconfig].map(mode), [0o700, 0o600]);
    let line = fs::read_to_string(format!("/proc/{}/cmdline", cluster.pids()[0])).unwrap();
    assert!(!line.contains("http://") && !line.contains("0.0.0.0"), "{line}");
    let own = fs::read_to_string(&cluster.kubeconfig).unwrap();
    let anonymous = Vec::from_iter(own.lines().filter(|line| !line.contains(" client-")));
    cluster.kubeconfig = home.path().join("anonymous");
    fs::write(&cluster.kubeconfig, anonymous.join("\n")).unwrap();
    let refusal = cluster.request("GET", PODS, &Value::Null).unwrap_err();
    assert!(refusal.contains("system:anonymous"), "{refusal}");
}

#[test]
fn a_start_that_fails_says_what_to_do() {
    let home = tempdir().unwrap();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap();
    assert_fails(
        &mut dev(&home, &format!("--port {}", address.port())),
        &format!("{address}: choose another --port"),
    );
    assert_fails(dev(&home, "").env("TMPDIR", home.path().join("absent")), "set TMPDIR");
    assert!(is_empty(&home));
}

#[test]
fn a_commands_children_end_with_the_cluster() {
    let home = tempdir().unwrap();
    let script = "sleep 600 >/dev/null 2>&1 & echo left $!";
    let (code, text) = run(dev(&home, "--masters 1 --nodes 1 -- sh -c").arg(script));
    assert_eq!(code, 0, "{text}");
    let pid = text.lines().find_map(|line| line.strip_prefix("left ")).unwrap();
    until("the child's exit", || has_exited(pid).then_some(()));
}

#[test]
fn a_folder_with_a_colon_is_refused() {
    let home = tempfile::Builder::new().prefix("a:b").tempdir().unwrap();
    assert_fails(&mut dev(&home, "-- true"), "a colon would split KUBECONFIG");
}
