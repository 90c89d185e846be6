//! Runs the manual's tour with three kubectls: the one in the PATH, Debian's (the oldest) and one that the
//! manual supports. With `TRIREME_EVERY_KUBECTL`, it also uses every `kubectl.1.*` next to the one in the
//! PATH.
//!
//! The test prints the versions that ran, and fails if one of the three is missing.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use crate::demo::{Demo, client};

/// Number of kubectls that run at once; each needs a whole core to start.
const PARALLEL: usize = 2;

/// A command of the manual's tour, and what it must achieve.
struct Step {
    /// How the command starts, after `kubectl`.
    command: &'static str,
    /// Parts of its output.
    prints: &'static [&'static str],
    /// Texts that the Deployment's line in `kubectl get` must contain after the command.
    deployment: &'static [&'static str],
}

const ROLLOUT: &str = "rollout status";

const fn step(command: &'static str, prints: &'static [&'static str]) -> Step {
    Step { command, prints, deployment: &[] }
}

const fn rolled_out(deployment: &'static [&'static str]) -> Step {
    Step { command: ROLLOUT, prints: &["successfully rolled out"], deployment }
}

const STEPS: &[Step] = &[
    step("get nodes", &["w1", "w2", "INTERNAL-IP"]),
    step("get pods", &["kube-dns", "Running"]),
    step("create deployment", &["created"]),
    rolled_out(&[]),
    step("expose", &["exposed"]),
    step("exec", &["tour-"]),
    step("set image", &["image updated"]),
    rolled_out(&["demo.local/web:2"]),
    step("rollout undo", &["rolled back"]),
    rolled_out(&["IMAGES", "1/1", "demo.local/web:1"]),
    step("scale", &["scaled"]),
    rolled_out(&["2/2"]),
    step("delete", &["deleted"]),
];

/// The arguments of the `kubectl` commands under "Take a tour" in `docs/sandbox.md`, one for each of [`STEPS`].
fn manual_tour() -> Vec<&'static str> {
    let page = include_str!("../../docs/sandbox.md");
    let section = page.split("\n## ").find(|section| section.starts_with("Take a tour\n"));
    let lines = section.expect("docs/sandbox.md has the section \"Take a tour\"").lines();
    let commands: Vec<&str> = lines.filter_map(|line| line.strip_prefix("kubectl ")).collect();
    assert_eq!(commands.len(), STEPS.len(), "every command of the tour needs a row in STEPS");
    for (command, step) in commands.iter().zip(STEPS) {
        assert!(
            command.starts_with(step.command),
            "the tour has `{command}` where STEPS has `{}`",
            step.command
        );
    }
    commands
}

#[test]
fn the_manual_shows_the_tour() {
    assert!(
        manual_tour().iter().any(|command| command.contains("hello")),
        "the tour's objects are named hello"
    );
}

/// One kubectl. The names of the objects that it creates include its version.
struct Kubectl {
    path: PathBuf,
    version: String,
    kubeconfig: PathBuf,
}

pub(crate) fn with_every_kubectl(demo: &Demo) {
    let all: Vec<Kubectl> = find_kubectls(&demo.sandbox.kubeconfig()).into_values().collect();
    let (next, printed) = (parking_lot::Mutex::new(all.iter()), parking_lot::Mutex::new(()));
    let work = || {
        loop {
            let kubectl = next.lock().next();
            let Some(kubectl) = kubectl else { return };
            let start = Instant::now();
            kubectl.tour();
            let _turn = printed.lock();
            println!("      kubectl {}: {:.1} s", kubectl.version, start.elapsed().as_secs_f64());
        }
    };
    std::thread::scope(|scope| (0..PARALLEL).for_each(|_| drop(scope.spawn(work))));
    let versions: Vec<&str> = all.iter().map(|k| k.version.as_str()).collect();
    println!("      {} versions ran: {}", versions.len(), versions.join(", "));
}

/// Finds the kubectl binaries to test, one per version.
fn find_kubectls(kubeconfig: &Path) -> BTreeMap<String, Kubectl> {
    let brought = ["kubectl", "kubectl-debian"].map(client);
    assert!(brought.iter().all(|path| path.is_file()), "{brought:?}");
    let paths = std::env::var_os("PATH").unwrap_or_default();
    let plain = std::env::split_paths(&paths).map(|p| p.join("kubectl")).find(|p| p.is_file());
    let plain = plain.and_then(|p| p.canonicalize().ok()).expect("kubectl is in the PATH");
    let beside = std::fs::read_dir(plain.parent().expect("a file is in a folder")).expect("it is readable");
    let named = |p: &PathBuf| p.file_name().is_some_and(|n| n.to_string_lossy().starts_with("kubectl.1."));
    let mut all: Vec<PathBuf> = match std::env::var_os("TRIREME_EVERY_KUBECTL") {
        Some(_) => beside.flatten().map(|e| e.path()).filter(named).collect(),
        None => Vec::new(),
    };
    all.push(plain);
    all.extend(brought);
    let with_version = |path: PathBuf| {
        let version = version(&path);
        (version.clone(), Kubectl { path, version, kubeconfig: kubeconfig.into() })
    };
    all.into_iter().map(with_version).collect()
}

/// The version that this kubectl reports, such as `1.32.3`.
fn version(path: &Path) -> String {
    let done = Command::new(path).args(["version", "--client", "-o", "yaml"]).output();
    let done = done.unwrap_or_else(|e| panic!("cannot run {}: {e}", path.display()));
    let text = String::from_utf8_lossy(&done.stdout).into_owned();
    let line = text.lines().find_map(|l| l.trim().strip_prefix("gitVersion: v"));
    line.unwrap_or_else(|| panic!("{} has no version: {text}", path.display())).to_string()
}

impl Kubectl {
    /// Runs this kubectl, which must succeed.
    fn run(&self, words: &str) -> String {
        self.words(&words.split(' ').collect::<Vec<_>>())
    }

    fn words(&self, words: &[&str]) -> String {
        let mut command = Command::new(&self.path);
        // Each version needs its own discovery cache.
        let cache = self.kubeconfig.with_file_name(format!("cache-{}", self.version));
        command.arg("--kubeconfig").arg(&self.kubeconfig).arg("--cache-dir").arg(cache);
        let done = command.args(words).output().expect("kubectl runs");
        let errors = String::from_utf8_lossy(&done.stderr);
        assert!(done.status.success(), "kubectl {} {}: {errors}", self.version, words.join(" "));
        String::from_utf8_lossy(&done.stdout).trim().to_string()
    }

    fn assert_prints(&self, words: &str, expect: &[&str]) {
        let text = self.run(words);
        let missing: Vec<_> = expect.iter().filter(|e| !text.contains(**e)).collect();
        assert!(missing.is_empty(), "kubectl {} {words}: no {missing:?} in\n{text}", self.version);
    }

    /// Waits until the output has all of `expect`: logs and events lag behind the pod's status.
    fn wait_prints(&self, words: &str, expect: &[&str]) {
        let begun = Instant::now();
        let lacks = |text: String| expect.iter().any(|e| !text.contains(e));
        while lacks(self.run(words)) && begun.elapsed() < Duration::from_secs(10) {
            std::thread::sleep(Duration::from_millis(100));
        }
        self.assert_prints(words, expect);
    }

    fn tour(&self) {
        let name = format!("tour-{}", self.version.replace(|c: char| !c.is_ascii_alphanumeric(), "-"));
        self.deployment(&name);
        self.pod(&format!("{name}-pod"));
        self.assert_prints("explain deployment.spec.strategy", &["RollingUpdate", "rollingUpdate"]);
        self.assert_prints("api-resources --api-group=apps", &["deployments", "statefulsets"]);
    }

    /// Runs the manual's tour with `name` in place of `hello`, so that several kubectls can take it at once.
    fn deployment(&self, name: &str) {
        let get = format!("get deployment {name} -o wide");
        for (command, step) in manual_tour().into_iter().zip(STEPS) {
            let timeout = if step.command == ROLLOUT { " --timeout=90s" } else { "" };
            self.assert_prints(&(command.replace("hello", name) + timeout), step.prints);
            if !step.deployment.is_empty() {
                self.assert_prints(&get, step.deployment);
            }
        }
    }

    fn pod(&self, name: &str) {
        let file = self.kubeconfig.with_file_name(format!("{name}.yaml"));
        std::fs::write(&file, POD.replace("NAME", name)).expect("the sandbox's folder is writable");
        let apply = format!("apply -f {}", file.display());
        self.assert_prints(&apply, &["created"]);
        self.assert_prints(&apply, &["unchanged"]);
        self.assert_prints(
            &format!("wait --for=condition=Ready pod/{name} --timeout=90s"),
            &["condition met"],
        );
        self.assert_prints(&format!("get pod {name} -o wide"), &["NODE", "Running", "10.244."]);
        self.wait_prints(&format!("logs {name}"), &[name]);
        assert_eq!(self.run(&format!("logs {name}")), format!("this is {name}"), "kubectl {}", self.version);
        let exec = self.words(&["exec", name, "--", "sh", "-c", "echo $((6*7)) in $(hostname)"]);
        assert_eq!(exec, format!("42 in {name}"), "kubectl {}", self.version);
        self.wait_prints(&format!("describe pod {name}"), &["Scheduled", "Started", "demo.local/web:1"]);
        self.assert_prints(&format!("delete -f {}", file.display()), &["deleted"]);
    }
}

const POD: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: NAME, labels: {app: tour}}
spec:
  terminationGracePeriodSeconds: 5
  containers:
  - name: web
    image: demo.local/web:1
    command: [sh, -c, "trap 'exit 0' TERM; echo this is $(hostname); while :; do sleep 1000 & wait; done"]
"#;
