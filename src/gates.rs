//! The flag `--feature-gates` of the components. Their features are fixed, so it takes the values that ask for those.

use clap::{Arg, ArgAction, Command};

/// The gates that the scheduler can switch.
const OF_SCHEDULER: [&str; 2] = ["GangScheduling", "GenericWorkload"];
/// The gate that release 1.0.0 had off. A component that names it as off must still start.
const FORMERLY_OFF: &str = "DRAPartitionableDevices";
const ID: &str = "feature_gates";

pub(crate) fn add_flag(mut command: Command) -> Command {
    let flag = Arg::new(ID)
        .long("feature-gates")
        .value_name("NAME=BOOL")
        .help("Feature gates. Only the values that Trireme has anyway are accepted")
        .action(ArgAction::Append)
        .value_delimiter(',')
        .value_parser(|text: &str| parse(text, &[]));
    for name in ["kube-apiserver", "kube-controller-manager", "kubelet", "kube-proxy"] {
        command = command.mut_subcommand(name, |component| component.arg(flag.clone()));
    }
    let widen = |own: Arg| own.value_parser(|text: &str| parse(text, &OF_SCHEDULER));
    command.mut_subcommand("kube-scheduler", |scheduler| scheduler.mut_arg(ID, widen))
}

fn parse(text: &str, switchable: &[&str]) -> Result<(String, bool), String> {
    let pair = text.trim().split_once('=').and_then(|(name, value)| Some((name, value.parse().ok()?)));
    let (name, is_on) = pair.ok_or("expected NAME=true or NAME=false")?;
    let fixed = serve::gates::value(name);
    if fixed == Some(is_on) || switchable.contains(&name) || name == FORMERLY_OFF {
        Ok((name.to_owned(), is_on))
    } else if fixed.is_some() {
        Err(format!("{name} is always {} in Trireme: remove it", !is_on))
    } else {
        Err(format!("unrecognized feature gate: {name}"))
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn a_gate_may_ask_for_what_a_component_does() {
        let check = |component: &str, gates: &str| {
            let words = ["trireme", component, "--feature-gates", gates];
            add_flag(crate::Arguments::command())
                .try_get_matches_from(words)
                .map(drop)
                .map_err(|error| error.to_string())
        };
        assert_eq!(check("kube-proxy", "HPAScaleToZero=true,MemoryQoS=false"), Ok(()));
        assert_eq!(check("kube-scheduler", "HPAScaleToZero=true,GangScheduling=true"), Ok(()));
        assert!(check("kube-apiserver", "HPAScaleToZero=false").unwrap_err().contains("always true"));
        assert!(check("kubelet", "GangScheduling=true").unwrap_err().contains("unrecognized"));
    }
}
