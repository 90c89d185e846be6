//! Files and surveys, with their plans. The host `hN` has the address 10.0.0.N.

use host_config::{
    components::{self, Cluster, Master},
    paths::PASSWORD_FILE,
};

use super::*;
use crate::{
    bucket::Files,
    package::Package,
    survey::{Facts, Lag, Status, Volume},
};

const THREE: &str = "master master master";

fn file(roles: &str, options: &str) -> Result<ClusterFile, String> {
    let hosts = roles
        .split_whitespace()
        .zip(1..)
        .map(|(role, n)| format!("- {{address: 10.0.0.{n}, role: {role}}}\n"));
    ClusterFile::parse(
        &format!("options: {{{options}}}\nhosts:\n{}", hosts.collect::<String>()),
        "c.yaml".as_ref(),
    )
}

/// The plan or the problems for a cluster whose first hosts have the roles `now`.
fn outcome(now: &str, roles: &str, options: &str, edit: impl FnOnce(&mut Survey)) -> String {
    let wanted = file(roles, options).unwrap();
    let package = Package { version: "2".into(), architecture: "amd64".into(), ..Package::default() };
    let mut survey = Survey { package: Some(package), ..Survey::default() };
    survey.status.endpoint = "https://10.0.0.1:6443".into();
    let present = file(now, "").map(|file| file.hosts).unwrap_or_default();
    for (index, entry) in wanted.hosts.iter().cloned().enumerate() {
        let name = format!("h{}", index + 1);
        let mut facts = Facts { hostname: name.clone(), architecture: "amd64".into(), ..Facts::default() };
        if let Some(host) = present.get(index).map(|entry| entry.host(&name)) {
            let cluster = Cluster {
                masters: vec![Master { name: name.clone(), address: host.address }],
                ..Cluster::default()
            };
            survey.status.hosts.push(Member {
                name,
                address: host.address.to_string(),
                role: host.role(),
                ready: true,
                lag: None,
            });
            facts = Facts {
                version: "2".into(),
                authorities: ["ca".into()].into(),
                setup: Some(Setup { cluster, host }),
                ..facts
            };
        }
        survey.hosts.push(Site { entry, facts });
    }
    edit(&mut survey);
    let shown = |actions: Vec<Action>| {
        actions.iter().filter(|one| !matches!(one, Action::WriteKubeconfig)).map(Action::to_string).collect()
    };
    plan(&wanted, &survey).map_or_else(|problems| problems, shown).join("; ")
}

#[test]
fn bare_hosts_become_one_cluster_also_after_an_interruption() {
    assert_eq!(
        outcome("", "worker witness master master worker", "", |_| {}),
        "copy 2 to h3, h4, h2, h1, h5; install 2 on h3, h4, h2, h1, h5; create a cluster on h3; join h4 as master; join h2 as witness; join h1, h5 as worker"
    );
    let begun = outcome("", THREE, "", |survey| survey.hosts[1].facts.unfinished = Some("init".into()));
    assert!(begun.contains("create a cluster on h2; join h1, h3 as master"), "{begun}");
    assert_eq!(
        outcome(THREE, THREE, "", |survey| survey.hosts[2].facts.unfinished = Some("join".into())),
        "join h3 as master"
    );
}

#[test]
fn each_option_changes_by_its_own_command() {
    for (options, expect) in [
        ("endpoint: none, tls-san: [], node-label: []", ""),
        ("endpoint: 10.0.0.1", ""),
        ("disable: dns", "restart h1 to change the cluster's disable from none to dns"),
        ("dedicated: true, backup: {keep: 3}", "restart h1 to set dedicated, set backup"),
        ("node-label: a=b", "restart h1 to set node-label; restart h2 to set node-label"),
        (
            "pod-tunnel: vxlan",
            "note on h1 that the cluster keeps its pod-tunnel; restart cluster DNS; restart all hosts for trireme change --pod-tunnel=vxlan",
        ),
        ("endpoint: 10.0.0.9", "restart all hosts for trireme change --endpoint=10.0.0.9"),
        (
            "cluster-domain: a",
            "a cluster cannot change cluster-domain from cluster.local to a: correct the file",
        ),
    ] {
        assert_eq!(outcome("master worker", "master worker", options, |_| {}), expect);
    }
    let written = |survey: &mut Survey| {
        survey.hosts[0].facts.running.push(Keys::from_iter([("no-proxy".into(), json!(["a"]))]))
    };
    assert_eq!(outcome(THREE, THREE, "", written), "restart h1 to remove no-proxy");
}

#[test]
fn the_file_must_have_a_hosts_own_flags() {
    let has_flags = |survey: &mut Survey| survey.hosts[0].facts.flags = "kubelet --max-pods 200".into();
    assert_eq!(
        outcome("master", "master", "", has_flags),
        "10.0.0.1: it has flags in /etc/trireme/flags: add them to its kubelet-arg in the file"
    );
    assert_eq!(
        outcome("master", "master", "kubelet-arg: [max-pods=200]", has_flags),
        "restart h1 to set kubelet-arg"
    );
}

#[test]
fn an_upgrade_keeps_the_files_choices_against_safe_defaults() {
    let options = "pod-tunnel: auto, hardening: none";
    assert_eq!(
        outcome("master", "master", options, |survey| survey.hosts[0].facts.version = "1".into()),
        "copy 2 to h1; note on h1 that the cluster keeps its hardening and pod-tunnel; restart h1 with 2; restart cluster DNS"
    );
    let recorded = |survey: &mut Survey| {
        let settings = &mut survey.hosts[0].facts.setup.as_mut().unwrap().cluster.settings;
        settings.declined = settings.lacking_defaults();
    };
    assert_eq!(outcome("master", "master", options, recorded), "");
}

#[test]
fn an_upgrade_begins_with_the_master_that_is_down() {
    let edit = |survey: &mut Survey| {
        survey.hosts[0].facts.needs_restart = true;
        survey.hosts[2].facts.version = "1".into();
        survey.status.hosts[2].ready = false;
    };
    assert_eq!(
        outcome(THREE, THREE, "", edit),
        "copy 2 to h3, h1; restart h3 with 2; restart h1 with 2; restart cluster DNS"
    );
}

#[test]
fn workers_restart_in_batches_after_the_first() {
    let roles = "master worker worker worker";
    assert_eq!(
        outcome(roles, roles, "node-label: a=b", |survey| survey
            .hosts
            .iter_mut()
            .for_each(|site| site.facts.version = "1".into())),
        "copy 2 to h1, h2, h3, h4; restart h1 with 2; restart h2 with 2; restart h3, h4 with 2; restart cluster DNS; \
         restart h1 to set node-label; restart h2 to set node-label; restart h3 to set node-label and h4 to set node-label"
    );
}

#[test]
fn an_upgrade_begins_with_the_master_that_lags() {
    let edit = |survey: &mut Survey| {
        survey.hosts.iter_mut().for_each(|site| site.facts.version = "1".into());
        survey.status.hosts[1].lag = Some(Lag { seconds: 10 });
    };
    assert!(
        outcome(THREE, THREE, "", edit)
            .starts_with("copy 2 to h2, h1, h3; restart h2 with 2; restart h1 with 2")
    );
}

#[test]
fn the_quorum_does_not_rely_on_a_member_that_lags() {
    let is_spared = |lags: &[u64]| {
        let hosts = lags.iter().zip(1..).map(|(seconds, n)| {
            json!({"name": format!("h{n}"), "address": "", "role": components::Role::Master, "ready": true,
                "lag": {"entries": 1, "seconds": seconds}})
        });
        let status: Status =
            serde_json::from_value(json!({"endpoint": "", "hosts": Vec::from_iter(hosts)})).unwrap();
        status.check_spared("h1").is_ok()
    };
    assert!(is_spared(&[0, 9, 9]) && !is_spared(&[0, 10, 0]));
    assert!(is_spared(&[10, 0, 0]) && !is_spared(&[10, 10, 0]));
    assert!(is_spared(&[0, 10, 0, 0, 0]) && !is_spared(&[0, 10, 10, 0, 0]));
}

#[test]
fn a_working_master_leaves_after_its_replacement_has_joined_and_a_lost_one_before() {
    let roles = "removed master master master";
    assert!(outcome(THREE, roles, "", |_| {}).contains("join h4 as master; drain h1"));
    let lose = |survey: &mut Survey| {
        survey.hosts[0].facts = Facts::default();
        survey.status.hosts[0].ready = false;
    };
    assert!(outcome(THREE, roles, "", lose).starts_with("remove h1"));
    let replace = |survey: &mut Survey| survey.status.hosts[0].address = "10.0.0.9".into();
    assert_eq!(outcome(THREE, "removed master master", "", replace), "", "its replacement has its name");
    let silent = outcome("", "removed master", "", |survey| survey.hosts[0].facts = Facts::default());
    assert!(silent.contains("may be the master of a cluster"), "{silent}");
}

#[test]
fn causes_are_named() {
    let check = |roles: &str, edit: fn(&mut Survey), expect: &str| {
        let found = outcome(THREE, roles, "", edit);
        assert!(found.starts_with("10.0.0.") && found.contains(expect), "{found}");
    };
    let two = "master master removed";
    check(two, |all| all.status.hosts[1].ready = false, "the quorum needs it while h2 is down");
    check(
        two,
        |all| all.status.hosts[1].lag = Some(Lag { seconds: 10 }),
        "the quorum needs it while h2 lags",
    );
    check(
        two,
        |all| all.volumes.push(Volume { claim: "a/b".into(), node: "h3".into(), status: "Bound".into() }),
        "data of a/b",
    );
    check(two, |all| all.hosts[2].facts = Facts::default(), "SSH does not reach it");
    check(two, |all| all.hosts[2].facts.authorities = ["other".into()].into(), "another cluster than h1");
    check(THREE, |all| all.hosts[2].facts.architecture = "arm64".into(), "its architecture is arm64");
    check(THREE, |all| all.hosts[0].facts.setup = None, "it has lost its data");
    check(THREE, |all| all.status.hosts.truncate(2), "the cluster does not list it");
    check("master master worker", |_| {}, "it is a master");
    check(
        "master master master worker",
        |all| all.hosts[3].facts.hostname = "H1".into(),
        "another host has its name h1",
    );
    let orphan = outcome("master worker", "master worker", "", |all| all.hosts[0].facts.setup = None);
    assert!(orphan.contains("the file has no master of that"), "{orphan}");
}

#[test]
fn mistakes_in_the_file() {
    for (roles, options, expect) in [
        ("worker", "", "needs a host with the role master"),
        ("server", "", "must be one of master"),
        ("master", "tls_san: a", "line 1: unknown key \"tls_san\": use tls-san"),
        ("master", "name: a", "name cannot be among these options"),
        ("master", "node-label: a", "must be KEY=VALUE"),
    ] {
        let why = file(roles, options).err().unwrap();
        assert!(why.contains(expect), "{why}");
    }
}

#[test]
fn the_password_is_saved_and_sent_before_an_upgrade_and_never_replaced() {
    let folder = tempfile::tempdir().unwrap();
    let sources = [(PASSWORD_FILE, folder.path().join("c.password"))].into();
    let check = |of_cluster: Option<&str>| {
        let mut sent = Err(String::new());
        let plan = outcome("master worker", "master worker", "", |survey| {
            survey.hosts[0].facts.version = "1".into();
            survey.hosts[0].facts.cluster_password = of_cluster.map(Into::into);
            sent = Files::read(&sources, &survey.hosts).map_err(|error| error.to_string()).map(|files| {
                survey.files = files;
                survey.files.texts[PASSWORD_FILE].clone()
            });
        });
        sent.map(|sent| (sent, plan))
    };
    let (made, plan) = check(None).unwrap();
    assert!(made.len() > 40 && made != check(None).unwrap().0);
    assert_eq!(
        plan,
        "save the bucket's password on this machine; copy the bucket's files to h1; copy 2 to h1; restart h1 with 2; restart cluster DNS"
    );
    assert_eq!(check(Some("theirs")).unwrap(), ("theirs\n".into(), plan));
    std::fs::write(&sources[PASSWORD_FILE], "\u{feff}ours\r\n").unwrap();
    assert!(check(Some("theirs")).unwrap_err().contains("is not the password of the cluster's bucket"));
    for of_cluster in [None, Some("ours")] {
        let (sent, plan) = check(of_cluster).unwrap();
        assert!(sent == "ours\n" && plan.starts_with("copy"), "{plan}");
    }
}
