//! Parses the output of `iptables -S`. nft does not show the matches of rules that iptables wrote.

use super::rules::{Action, Condition, Field, Hook, Rule, Table};

/// The options that compare a known field.
const FIELDS: [(&str, Field); 10] = [
    ("-s", Field::Source),
    ("-d", Field::Destination),
    ("-p", Field::Protocol),
    ("-i", Field::Input),
    ("-o", Field::Output),
    ("--dport", Field::Port),
    ("--dports", Field::Port),
    ("--state", Field::State),
    ("--ctstate", Field::State),
    ("--dst-type", Field::AddressType),
];
/// The modules that compare nothing but their options.
const MODULES: [&str; 7] = ["tcp", "udp", "multiport", "state", "conntrack", "addrtype", "comment"];

pub(super) fn parse(listing: &str) -> Table {
    let mut table = Table::default();
    for words in listing.lines().filter_map(shlex::split) {
        let [command, name, rest @ ..] = words.as_slice() else { continue };
        let chain = table.0.entry(name.clone()).or_default();
        match (command.as_str(), name.as_str()) {
            ("-A", _) => chain.rules.extend(rule(rest)),
            ("-P", "INPUT" | "FORWARD") => {
                chain.hook = Some(if name == "INPUT" { Hook::Input } else { Hook::Forward });
                chain.drops_by_policy = rest == ["DROP"];
            }
            _ => {}
        }
    }
    table
}

/// A rule; `None` if it has no target.
fn rule(words: &[String]) -> Option<Rule> {
    let (mut words, mut conditions, mut is_negated) = (words.iter().map(String::as_str), Vec::new(), false);
    loop {
        let word = words.next()?;
        match (word, FIELDS.iter().find(|(option, _)| *option == word)) {
            ("-j", _) => return Some(Rule { conditions, action: action(words.next()?) }),
            ("-g", _) => return Some(Rule { conditions, action: Action::Goto(words.next()?.into()) }),
            ("!", _) => {}
            ("--comment", _) => drop(words.next()),
            ("-m", _) if MODULES.contains(&words.next()?) => {}
            (_, Some(&(_, field))) => {
                let values = words.next()?.split(',').map(|value| match field {
                    Field::Port => value.replace(':', "-"),
                    _ => value.replace('+', "*"),
                });
                conditions.push(Condition { field, values: values.collect(), is_negated });
            }
            (_, None) => conditions.push(Condition::is(Field::Unknown, word)),
        }
        is_negated = word == "!";
    }
}

fn action(target: &str) -> Action {
    match target {
        // The program behind a queue may accept the packet.
        "ACCEPT" | "NFQUEUE" | "QUEUE" => Action::Accept,
        "DROP" | "REJECT" => Action::Drop,
        "RETURN" => Action::Return,
        chain => Action::Jump(chain.into()),
    }
}
