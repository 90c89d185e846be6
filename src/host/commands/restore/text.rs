//! The messages of `trireme restore`: the plan, and what remains to be done.

use std::net::IpAddr;

use host_config::paths::REMOVED_FILE;

use super::{
    endpoint::Endpoint,
    journal::{Journal, Phase},
    plan::Plan,
    rivals::Rivals,
};

/// The advice for a restore that has stopped halfway.
pub(super) const UNFINISHED: &str =
    "run the same command again to finish it, or take it back with trireme restore --roll-back";

/// The advice for giving up a restore on a host that was no master.
pub(super) const WAY_BACK: &str = "To return to the former masters, run trireme reset here and on masters that have \
    joined since. Then start the former ones, and run trireme recover --keep-history on one of them: until then, \
    workers refuse them";

/// Says what will be restored, and what will happen to this host.
pub(super) fn plan(Plan { journal, keeps_authorities, changes, .. }: &Plan) -> String {
    let (host, settings) = (&journal.setup.host, &journal.setup.cluster.settings);
    let kubelet = if host.is_master_node() { "" } else { ", without a kubelet of Trireme's" };
    let workers = journal.endpoint.move_command(&journal.former);
    let this_host = if journal.was_master {
        "its control plane is stopped, and its store and keys are set aside; its local volumes and config.yaml stay"
    } else {
        "becomes the first master"
    };
    let facts = [
        ("Time", journal.moment()),
        ("Master", format!("{} at {}{kubelet}", host.name, host.address)),
        ("Endpoint", journal.endpoint.describe(&journal.former)),
        ("Networks", format!("{} for pods, {} for Services", settings.pod_network, settings.service_network)),
        ("Tunnel", settings.pod_tunnel.name()),
        ("CAs", if *keeps_authorities { "this host's, which are newer" } else { "the backup's" }.into()),
        ("Store", host.paths.store.display().to_string()),
        ("This host", this_host.into()),
        ("Workers", workers.map_or("reconnect automatically".into(), |command| format!("need {command}"))),
    ];
    let facts = facts.into_iter().chain(changes.iter().map(|one| ("Changes", one.to_string())));
    let facts: String = facts.map(|(name, value)| format!("  {name:<12}{value}\n")).collect();
    format!("\nThe restored cluster:\n{facts}\n")
}

/// The result of `--check`.
pub(super) fn checked(Plan { journal, running, volumes, .. }: &Plan) -> String {
    let verdict = format!("The backup can be restored on this host. Nothing was changed.\n{volumes}");
    match running.as_slice() {
        [] => verdict,
        running => {
            format!("{verdict}\nThe restore itself is refused while {}.\n", journal.rivals.advice(running))
        }
    }
}

/// The question before a master's state is replaced.
pub(super) fn question(journal: &Journal) -> String {
    format!("This stops the control plane, and takes the whole cluster back to {}.", journal.moment())
}

/// The steps for an endpoint that does not lead to this host yet.
pub(super) fn unreachable(journal: &Journal) -> String {
    format!(
        "\nThe endpoint {} does not lead to this host yet, and until it does, no pod is scheduled or started. Point \
         it to port 6443 of {}. trireme token create [--master] then prints a join command.\n",
        journal.endpoint.url(),
        journal.setup.host.address
    )
}

/// Says what was restored, and what to do on the other hosts. `deleted` are the Nodes of former masters.
pub(super) fn restored(journal: &Journal, deleted: &[String]) -> String {
    let mut text = format!("\nThe cluster is as it was at {}.\n", journal.moment());
    if let Some(sentence) = &journal.set_aside {
        let way_back = if journal.was_master { " trireme restore --roll-back returns to them." } else { "" };
        text += &format!("{sentence}{way_back}\n");
    }
    text.extend(
        journal.former_store.iter().map(|store| format!("The former store stays in {}.\n", store.display())),
    );
    text += &workers(&journal.endpoint, &journal.former, journal.is_taken_over());
    text += "On a worker that has joined after the restored time, run systemctl restart kubelet.\n";
    if !deleted.is_empty() {
        text += &format!("The Nodes of the former masters {} are deleted.\n", deleted.join(", "));
    }
    if !journal.was_master {
        text += &format!("{WAY_BACK}.\n");
    }
    text + "If the restored cluster is to stay, other former masters must not start with their old data: run trireme reset --force on each, and join it \
            again. Their local volumes stay.\n"
}

fn workers(endpoint: &Endpoint, former: &Endpoint, is_taken_over: bool) -> String {
    let url = endpoint.url();
    let ours = match endpoint.move_command(former) {
        None => "Workers reconnect automatically.\n".into(),
        Some(command) => format!(
            "\nThe API has a new address. Put {url} into users' kubeconfigs, and run on each worker:\n\n  {command}\n\n"
        ),
    };
    if !is_taken_over || former.urls() == [url.clone()] {
        return ours;
    }
    format!(
        "{ours}On each node that still has kubeadm's kubelet, run:\n\n  sed -i 's|server: .*|server: {url}|' \
         /etc/kubernetes/kubelet.conf && systemctl restart kubelet\n\n"
    )
}

/// The result of `--roll-back`. `phase` is the one that the restore had reached.
pub(super) fn rolled_back(journal: &Journal, phase: Phase, restored: Option<String>) -> String {
    let mut text = "\nThe restore is taken back, and this host is as it was before.\n".to_owned();
    text.extend(
        restored.map(|sentence| sentence.replacen("The former files", "The restored files", 1) + "\n"),
    );
    if journal.was_master {
        text += &other_masters(&journal.rivals, &journal.joined);
    }
    if phase == Phase::Installed && journal.was_master {
        text += "Run systemctl restart kubelet on the other nodes, and restart the pods that watch the API: they may \
                 have seen higher resource versions than this store has.\n";
        text.extend(
            journal
                .former
                .move_command(&journal.endpoint)
                .map(|command| format!("On workers that you have moved, run: {command}\n")),
        );
    }
    text
}

/// The steps on the other masters after a roll-back. Those that `joined` the restored cluster have its data, and
/// together they would serve it.
fn other_masters(rivals: &Rivals, joined: &[IpAddr]) -> String {
    let joined: Vec<String> = joined.iter().map(ToString::to_string).collect();
    let start = format!("systemctl enable --now {}", rivals.units());
    let removed =
        format!("If one says that it was removed, delete {REMOVED_FILE} there, and start it again.");
    match (joined.join(", ").as_str(), rivals.masters.len()) {
        ("", 0 | 1) => String::new(),
        ("", _) => format!(
            "Start the other masters that you stopped for it with: {start}\n{removed} If most of them were reset \
             since, run trireme recover here.\n"
        ),
        (joined, _) => format!(
            "Do not start the masters at {joined}: they have the restored data. Start only those that were not reset \
             since the restore. {removed} If this host then has no majority, run trireme recover here. Then run \
             trireme reset --force at {joined}, and join them again.\n"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn masters_with_the_restored_data_are_not_started_after_a_roll_back() {
        let all = [1, 2, 3].map(|last| IpAddr::from([10, 0, 0, last]));
        let rivals = Rivals { masters: all.into(), ..Rivals::default() };
        assert!(other_masters(&rivals, &[]).contains("systemctl enable --now trireme\n"));
        let text = other_masters(&rivals, &all[1..]);
        assert!(
            text.starts_with("Do not start the masters at 10.0.0.2, 10.0.0.3") && !text.contains("enable"),
            "{text}"
        );
    }

    #[test]
    fn every_kind_of_node_gets_a_command_for_a_new_address() {
        let at = |last: u8| Endpoint::Masters(vec![[10, 0, 0, last].into()]);
        assert_eq!(workers(&at(1), &at(1), true), "Workers reconnect automatically.\n");
        let moved = workers(&at(9), &at(1), false);
        assert!(
            moved.contains("\n  trireme move --master 10.0.0.9\n") && !moved.contains("kubeadm"),
            "{moved}"
        );
        let moved = workers(&at(9), &at(1), true);
        assert!(moved.contains("server: https://10.0.0.9:6443|") && !moved.contains("reset"), "{moved}");
    }
}
