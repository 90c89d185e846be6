//! The groups of commands in `trireme --help`. clap has headings only for flags.

use clap::Command;

pub(crate) const GROUPS: [(&str, &[&str]); 8] = [
    ("Development", &["dev"]),
    ("Hosts", &["init", "join", "setup", "apply", "takeover", "node", "move", "leave", "remove", "reset"]),
    ("Operation", &["status", "doctor", "config", "change", "upgrade", "reboot", "image"]),
    ("Data", &["backup", "restore", "recover", "history", "undo", "volume"]),
    ("Credentials", &["token", "kubeconfig", "certs"]),
    ("Control plane components", &["store", "kube-apiserver", "kube-scheduler", "kube-controller-manager"]),
    ("Node components", &["kubelet", "kube-proxy", "dns"]),
    ("Other commands", &["run", "all", "admin", "completion"]),
];

pub(crate) fn grouped(command: Command) -> Command {
    let mut template = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    for (title, names) in GROUPS {
        let width = names.iter().map(|name| name.len()).max().unwrap_or(0);
        template += &format!("\n{title}:\n");
        for name in names {
            let about =
                command.find_subcommand(name).and_then(Command::get_about).cloned().unwrap_or_default();
            template += &format!("  {name:<width$}  {about}\n");
        }
    }
    command.help_template(template + "\nOptions:\n{options}")
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::reference::all_below;

    #[test]
    fn every_command_is_in_one_group() {
        let mut listed = GROUPS.map(|(_, names)| names).concat();
        let all = all_below(&crate::Arguments::command(), "");
        let mut names: Vec<&str> =
            all.iter().map(|(path, _)| path.as_str()).filter(|path| !path.contains(' ')).collect();
        listed.sort_unstable();
        names.sort_unstable();
        assert_eq!(listed, names);
    }

    #[test]
    fn an_operators_command_has_a_dry_run_or_prints_json() {
        let commands = <commands::Command as clap::Subcommand>::augment_subcommands(Command::new("trireme"));
        let has_flag = |one: &Command| {
            let mut names = one.get_arguments().filter_map(clap::Arg::get_long_and_visible_aliases).flatten();
            names.any(|name| matches!(name, "dry-run" | "output"))
        };
        let mut others = all_below(&commands, "");
        others.retain(|(_, one)| !one.is_subcommand_required_set() && !has_flag(one));
        assert_eq!(
            Vec::from_iter(others.iter().map(|(path, _)| path)),
            ["config check", "config schema", "run"]
        );
    }
}
