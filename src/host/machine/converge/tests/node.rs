//! A node's runtime, the kubelet's first files and a master's certificates, on a modelled machine.

use host_config::{
    components::Role,
    options::Options,
    paths::{ROOT_KUBECONFIG, RUNTIME_PROXY_FILE},
    runtime::Runtime,
    setup::Setup,
};

use super::{assert_resumes, lines};
use crate::{
    converge::{
        Goal, Stage, certificates,
        model::{ADMIN, BOOTSTRAP, DAEMON_FILE, Model},
        render::Reader,
    },
    runtime::containerd_config::FILE,
};

const OPERATORS: &str = "# The operator's.\nversion = 2\n";
const PROXY: &str = "https-proxy: http://proxy.test:3128";
const MIRROR: &str = "registries: [{name: docker.io, mirrors: ['https://mirror.test']}]";
const HOSTS_FILE: &str = "/etc/containerd/certs.d/docker.io/hosts.toml";

fn options(yaml: &str) -> Options {
    serde_saphyr::from_str(yaml).unwrap()
}

fn all_options(runtime: Runtime) -> Vec<Options> {
    let login = "registries: [{name: private.test, username: u, password: p}]";
    let mut all = vec!["{}".to_owned(), PROXY.into(), format!("http-proxy: http://other.test\n{login}")];
    if runtime == Runtime::Containerd {
        all.extend([MIRROR.into(), format!("{PROXY}\n{MIRROR}")]);
    }
    all.iter().map(|yaml| options(yaml)).collect()
}

/// A worker whose kubelet has started with these options. Each step is also killed after each action.
fn node(runtime: Runtime, options: &Options) -> (Setup, Model) {
    let mut setup = Setup::example(Role::Worker);
    setup.host.runtime = runtime;
    let mut model = Model::default();
    model.put(FILE, OPERATORS);
    model.state.is_docker_idle = true;
    for stage in [Stage::Setup, Stage::Start] {
        model = assert_resumes(&model, &setup, Goal::Runtime(stage, options));
        assert_eq!(model.runtime_files, model.files_of_runtime(), "{stage:?}, {options:?}");
    }
    model.restarts = 0;
    (setup, model)
}

#[test]
fn other_options_restart_the_runtime_once_and_only_for_its_own_files() {
    for runtime in [Runtime::Containerd, Runtime::Docker] {
        let all = all_options(runtime);
        for (from, to) in all.iter().flat_map(|from| all.iter().map(move |to| (from, to))) {
            let (setup, before) = node(runtime, from);
            let after = assert_resumes(&before, &setup, Goal::Runtime(Stage::Start, to));
            assert_eq!(after.runtime_files, after.files_of_runtime(), "{from:?} to {to:?}");
            assert_eq!(after.restarts, usize::from(before.runtime_files != after.runtime_files));
            for stage in [Stage::Setup, Stage::Start] {
                assert_eq!(lines(&after, &setup, Goal::Runtime(stage, to)), [""; 0], "{from:?} to {to:?}");
            }
        }
    }
}

#[test]
fn a_removal_takes_back_the_registries_and_the_proxy() {
    let none = Options::default();
    for runtime in [Runtime::Containerd, Runtime::Docker] {
        let (setup, plain) = node(runtime, &none);
        for options in all_options(runtime) {
            let mut model = plain.clone();
            model.converge(&setup, Goal::Runtime(Stage::Start, &options)).unwrap();
            let model = assert_resumes(&model, &setup, Goal::Runtime(Stage::Removal, &none));
            assert_eq!(model.runtime_files, plain.runtime_files, "{options:?}");
            assert_eq!(model.state, plain.state, "{options:?}");
        }
    }
}

#[test]
fn a_change_that_fails_restarts_nothing_and_holds_up_no_other() {
    let (setup, mut model) = node(Runtime::Containerd, &Options::default());
    model.failing = Some(format!("set config_path in {FILE}"));
    let both = format!("{PROXY}\n{MIRROR}");
    for (yaml, restarts) in [(MIRROR, 0), (MIRROR, 0), (&both, 1), (&both, 1)] {
        assert!(model.converge(&setup, Goal::Runtime(Stage::Start, &options(yaml))).is_err());
        assert_eq!(model.restarts, restarts);
    }
}

#[test]
fn a_restart_that_fails_stays_in_the_journal() {
    let (setup, mut model) = node(Runtime::Containerd, &Options::default());
    let options = options(PROXY);
    model.failing = Some("restart containerd".into());
    assert!(model.converge(&setup, Goal::Runtime(Stage::Start, &options)).is_err());
    model.converge(&setup, Goal::Running(&[])).unwrap();
    assert_eq!(lines(&model, &setup, Goal::Runtime(Stage::Start, &options)), ["restart containerd"]);
}

#[test]
fn the_operators_files_and_settings_stay() {
    let (setup, mut model) = node(Runtime::Containerd, &Options::default());
    model.put(HOSTS_FILE, "server = 'x'");
    let error = model.converge(&setup, Goal::Runtime(Stage::Start, &options(MIRROR))).unwrap_err();
    assert!(error.to_string().contains("was not written by Trireme"), "{error}");
    model.converge(&setup, Goal::Runtime(Stage::Removal, &Options::default())).unwrap();
    assert_eq!(model.text(HOSTS_FILE), "server = 'x'");
    assert!(model.text(FILE).starts_with(OPERATORS));
}

#[test]
fn the_limits_of_logs_stop_no_container_and_that_of_files_restarts_containerd() {
    let none = Options::default();
    let goal = Goal::Runtime(Stage::Start, &none);
    let (setup, mut docker) = node(Runtime::Docker, &none);
    docker.put(DAEMON_FILE, "{}");
    docker.state.is_docker_idle = false;
    assert_eq!(lines(&docker, &setup, goal), [format!("write {DAEMON_FILE}")]);
    assert_eq!(assert_resumes(&docker, &setup, goal).restarts, 0);

    let (setup, mut containerd) = node(Runtime::Containerd, &none);
    containerd.has_former_limit = true;
    assert_eq!(assert_resumes(&containerd, &setup, goal).restarts, 1);
}

#[test]
fn docker_restarts_once_for_its_limits_whether_or_not_its_proxy_can_be_written() {
    let (setup, mut model) = node(Runtime::Docker, &options(PROXY));
    model.put(DAEMON_FILE, "{}");
    let other = options("https-proxy: http://other.test");
    let goal = Goal::Runtime(Stage::Start, &other);
    let write_proxy = format!("write {RUNTIME_PROXY_FILE}");
    let expect = [write_proxy.clone(), format!("write {DAEMON_FILE}"), "restart Docker".to_owned()];
    assert_eq!(lines(&model, &setup, goal), expect);
    assert_eq!(assert_resumes(&model, &setup, goal).restarts, 1);

    model.failing = Some(write_proxy);
    assert!(model.converge(&setup, goal).is_err());
    assert_eq!(model.restarts, 1);
    assert_eq!(model.runtime_files, model.files_of_runtime());
}

#[test]
fn a_containerd_that_does_not_start_keeps_its_cgroup_driver() {
    let mut setup = Setup::example(Role::Worker);
    setup.host.runtime = Runtime::Containerd;
    let mut model = Model::default();
    model.put(FILE, OPERATORS);
    model.failing = Some("enable and start containerd.service".into());
    assert!(model.converge(&setup, Goal::Runtime(Stage::Setup, &Options::default())).is_err());
    assert_eq!(model.text(FILE), OPERATORS);
}

#[test]
fn the_journal_keeps_its_names() {
    let readers = [Reader::Systemd, Reader::Unit("trireme-haproxy.service"), Reader::Containerd];
    assert_eq!(readers.map(Reader::name), ["systemd", "trireme-haproxy.service", "containerd.service"]);
}

#[test]
fn the_kubelet_gets_its_first_file_and_keeps_an_edited_one() {
    let setup = Setup::example(Role::Master);
    let file = setup.host.paths.kubelet_yaml();
    let [new, kept] = [false, true].map(|keeps_config| Goal::Kubelet { keeps_config });
    let first = assert_resumes(&Model::default(), &setup, kept);
    assert!(first.state.files.contains_key(&file) && first.state.files.len() == 2);
    let mut edited = first.clone();
    edited.state.files.insert(file, "maxPods: 5".into());
    assert_eq!(assert_resumes(&edited, &setup, kept), edited);
    assert_eq!(assert_resumes(&edited, &setup, new), first);
}

#[test]
fn the_copies_of_admin_conf_follow_it_also_after_a_kill() {
    let setup = Setup::example(Role::Master);
    let wanted = certificates(&setup, "https://new.test", &Options::default());
    for (roots, expect) in [("https://old.test", "https://new.test"), ("root's own", "root's own")] {
        let mut model = Model::default();
        model.put(ADMIN, "https://old.test");
        model.put(ROOT_KUBECONFIG, roots);
        let model = assert_resumes(&model, &setup, Goal::Certificates(&wanted));
        assert_eq!([model.text(BOOTSTRAP), model.text(ROOT_KUBECONFIG)], ["https://new.test", expect]);
        assert_eq!(lines(&model, &setup, Goal::Certificates(&wanted)), [""; 0]);
    }
}
