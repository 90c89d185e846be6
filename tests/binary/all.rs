//! Tests `trireme all` with the real binary: a store and an API server in one process, used through kubectl,
//! and how the process exits.

use std::net::TcpListener;
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::time::{Duration, Instant};

use crate::port;

pub(crate) const TRIREME: &str = env!("CARGO_BIN_EXE_trireme");
/// Timeout for the process to start or exit.
pub(crate) const PROCESS_TIMEOUT: Duration = Duration::from_secs(30);

/// A master's folder and ports.
pub(crate) struct Master {
    pub(crate) folder: tempfile::TempDir,
    client: u16,
    peer: u16,
    pub(crate) api: u16,
}

/// A child process that is killed on drop.
pub(crate) struct Running(pub(crate) Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Master {
    pub(crate) fn new() -> Self {
        let free = || port::free().unwrap();
        let master = Self { folder: tempfile::tempdir().unwrap(), client: free(), peer: free(), api: free() };
        let folder = master.folder.path().display().to_string();
        let endpoint = format!("https://127.0.0.1:{}", master.api);
        let words = ["admin", "pki", "--role", "master", "--name", "m1", "--address", "127.0.0.1"];
        let made = Command::new(TRIREME)
            .args(words)
            .args(["--shared", &folder, "--dir", &folder, "--endpoint", &endpoint])
            .status();
        assert!(made.unwrap().success());
        master
    }

    fn store(&self) -> Vec<String> {
        let Self { client, peer, .. } = self;
        vec![
            "store".into(),
            format!("--data-dir={}", self.folder.path().join("store").display()),
            format!("--listen-client-urls=http://127.0.0.1:{client}"),
            format!("--listen-peer-urls=http://127.0.0.1:{peer}"),
            format!("--initial-cluster=default=http://127.0.0.1:{peer}"),
        ]
    }

    fn apiserver(&self) -> Vec<String> {
        let pki = |name: &str| self.folder.path().join("pki").join(name).display().to_string();
        vec![
            "kube-apiserver".into(),
            "--bind-address=127.0.0.1".into(),
            format!("--secure-port={}", self.api),
            format!("--etcd-servers=http://127.0.0.1:{}", self.client),
            format!("--client-ca-file={}", pki("ca.crt")),
            format!("--tls-cert-file={}", pki("apiserver.crt")),
            format!("--tls-private-key-file={}", pki("apiserver.key")),
            format!("--service-account-key-file={}", pki("sa.pub")),
            format!("--service-account-signing-key-file={}", pki("sa.key")),
        ]
    }

    pub(crate) fn start(&self) -> Running {
        Running(all(&[self.store(), self.apiserver()]).stderr(Stdio::inherit()).spawn().unwrap())
    }

    fn kubectl(&self, words: &[&str]) -> Output {
        let config = self.folder.path().join("admin.conf");
        Command::new("kubectl").arg("--kubeconfig").arg(config).args(words).output().unwrap()
    }

    fn wait_ready(&self, running: &mut Running) {
        let start = Instant::now();
        while self.kubectl(&["get", "--raw", "/readyz"]).stdout != b"ok" {
            assert!(running.0.try_wait().unwrap().is_none(), "the process has exited");
            assert!(start.elapsed() < PROCESS_TIMEOUT, "the API server is not ready");
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

/// `trireme all` with these components.
fn all(components: &[Vec<String>]) -> Command {
    let mut command = Command::new(TRIREME);
    command.arg("all").args(components.join(&"--".to_string()));
    command
}

/// Waits until the process has exited.
fn wait_for_exit(running: &mut Running) -> ExitStatus {
    let start = Instant::now();
    loop {
        if let Some(status) = running.0.try_wait().unwrap() {
            return status;
        }
        assert!(start.elapsed() < PROCESS_TIMEOUT, "the process does not exit");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Runs a process that must exit with an error, and returns its error output.
fn failure(components: &[Vec<String>]) -> String {
    let ended = all(components).output().unwrap();
    let text = String::from_utf8_lossy(&ended.stderr).into_owned();
    assert_eq!(ended.status.code(), Some(1), "{text}");
    assert!(!text.contains("panicked"), "{text}");
    text
}

#[test]
#[ignore = "needs kubectl"]
fn the_most_verbose_log_has_no_token() {
    let master = Master::new();
    let at = |name: &str| master.folder.path().join(name).display().to_string();
    let apiserver = [master.apiserver(), vec!["--enable-bootstrap-token-auth".into()]].concat();
    let log = std::fs::File::create(at("log")).unwrap();
    let mut running =
        Running(all(&[master.store(), apiserver]).env("RUST_LOG", "trace").stderr(log).spawn().unwrap());
    master.wait_ready(&mut running);
    assert!(master.kubectl(&["create", "serviceaccount", "a"]).status.success());
    let issued = String::from_utf8(master.kubectl(&["create", "token", "a"]).stdout).unwrap();
    let tokens = [(issued.trim(), true), ("abcdef.marker0123456789", false), ("another-marker", false)];
    for (token, is_valid) in tokens {
        let mut kubectl = Command::new("kubectl");
        kubectl.args(["--kubeconfig=/dev/null", &format!("--server=https://127.0.0.1:{}", master.api)]);
        kubectl.args([
            "--certificate-authority",
            &at("pki/ca.crt"),
            "--token",
            token,
            "get",
            "--raw",
            "/api",
        ]);
        assert_eq!(kubectl.output().unwrap().status.success(), is_valid, "{token}");
    }
    drop(running);
    let log = std::fs::read(at("log")).unwrap();
    let log = String::from_utf8_lossy(&log);
    assert!(log.contains("/serviceaccounts/a/token"), "requests are logged");
    for secret in tokens.iter().filter_map(|(token, _)| token.rsplit('.').next()) {
        assert_eq!(log.lines().find(|line| line.contains(secret)), None);
    }
}

#[test]
#[ignore = "needs kubectl"]
fn a_single_process_master_keeps_its_data_across_a_restart() {
    let master = Master::new();
    let mut running = master.start();
    master.wait_ready(&mut running);
    let made = master.kubectl(&["create", "configmap", "kept", "--from-literal=a=b"]);
    assert!(made.status.success(), "{made:?}");
    let stopped = Command::new("kill").arg(running.0.id().to_string()).status();
    assert!(stopped.unwrap().success());
    assert!(wait_for_exit(&mut running).success());
    let mut running = master.start();
    master.wait_ready(&mut running);
    let kept = master.kubectl(&["get", "configmap", "kept", "-o", "jsonpath={.data.a}"]);
    assert_eq!(kept.stdout, b"b", "{kept:?}");
}

#[test]
#[ignore = "needs root"]
fn only_the_stores_threads_have_a_high_priority() {
    let master = Master::new();
    let mut running = master.start();
    master.wait_ready(&mut running);
    let words = ["-L", "-o", "comm=,nice=", "-p", &running.0.id().to_string()];
    let threads = String::from_utf8(Command::new("ps").args(words).output().unwrap().stdout).unwrap();
    let has = |name: &str, nice: &str| threads.lines().any(|line| line.split_whitespace().eq([name, nice]));
    assert!(has("raft", "-10") && has("store", "-10") && has("apiserver", "0"), "{threads}");
}

/// kubeadm writes a different `--initial-cluster` on each master, so the flag may differ from the membership.
#[test]
#[ignore = "needs kubectl"]
fn initial_cluster_is_ignored_after_the_first_start() {
    let master = Master::new();
    let mut running = master.start();
    master.wait_ready(&mut running);
    drop(running);
    let mut store = master.store();
    store.pop();
    let (own, other) = (master.peer, port::free().unwrap());
    store.push(format!("--initial-cluster=default=http://127.0.0.1:{own},m2=http://127.0.0.1:{other}"));
    let mut running = Running(all(&[store, master.apiserver()]).spawn().unwrap());
    master.wait_ready(&mut running);
}

#[test]
#[ignore = "needs kubectl"]
fn the_process_exits_when_one_component_fails_to_start() {
    let master = Master::new();
    let taken = TcpListener::bind(("127.0.0.1", master.api)).unwrap();
    let text = failure(&[master.store(), master.apiserver()]);
    assert!(text.contains(&format!("cannot listen on 127.0.0.1:{}", master.api)), "{text}");
    drop(taken);
    // The store was shut down cleanly.
    let mut running = master.start();
    master.wait_ready(&mut running);
}

#[test]
fn a_process_has_one_store() {
    let (one, other) = (Master::new(), Master::new());
    let text = failure(&[one.store(), other.store()]);
    assert!(text.contains("a process can run only one store"), "{text}");
}

#[test]
fn a_wrong_flag_is_reported_before_anything_starts() {
    let master = Master::new();
    let ended =
        all(&[master.store(), vec!["kube-apiserver".into(), "--no-such-flag".into()]]).output().unwrap();
    let text = String::from_utf8_lossy(&ended.stderr);
    assert!(ended.status.code() == Some(2) && text.contains("--no-such-flag"), "{text}");
    assert!(!master.folder.path().join("store").exists(), "nothing was started");
}
