//! Parses the output of `nft --json list table`.

use serde_json::Value;

use super::rules::{Action, Condition, Field, Hook, Rule, Table};

/// The objects of one type, such as `chain`, in a listing.
pub(super) fn objects<'a>(listing: &'a Value, kind: &'a str) -> impl Iterator<Item = &'a Value> {
    items(&listing["nftables"]).filter_map(move |entry| entry.get(kind))
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(super) fn parse(listing: &Value) -> Table {
    let mut table = Table::default();
    for listed in objects(listing, "chain") {
        let chain = table.0.entry(text(&listed["name"]).into()).or_default();
        chain.drops_by_policy = listed["policy"] == "drop";
        chain.hook = match text(&listed["hook"]) {
            "input" => Some(Hook::Input),
            "forward" => Some(Hook::Forward),
            _ => None,
        };
    }
    for listed in objects(listing, "rule") {
        table.0.entry(text(&listed["chain"]).into()).or_default().rules.extend(rules(&listed["expr"]));
    }
    table
}

/// The rules for a list of statements: none without a verdict, and one for each element of a verdict map.
fn rules(statements: &Value) -> Vec<Rule> {
    let mut conditions = Vec::new();
    for statement in items(statements) {
        if let Some(action) = action(statement) {
            return vec![Rule { conditions, action }];
        } else if let Some(map) = statement.get("vmap") {
            return verdict_map(&conditions, map);
        } else if let Some(test) = statement.get("match") {
            conditions.extend(compare(&test["left"], text(&test["op"]), &test["right"]));
        } else if ["counter", "log"].iter().all(|harmless| statement.get(harmless).is_none()) {
            conditions.push(Condition::is(Field::Unknown, ""));
        }
    }
    Vec::new()
}

fn verdict_map(before: &[Condition], map: &Value) -> Vec<Rule> {
    let rule = |own: Vec<Condition>, action| Rule { conditions: [before, &own].concat(), action };
    let Some(elements) = map["data"].get("set") else {
        // A named map may hold any verdict.
        return vec![rule(vec![Condition::is(Field::Unknown, "")], Action::Accept)];
    };
    items(elements)
        .filter_map(|element| Some(rule(compare(&map["key"], "==", &element[0]), action(&element[1])?)))
        .collect()
}

fn action(statement: &Value) -> Option<Action> {
    let (verdict, details) = statement.as_object()?.iter().next()?;
    match verdict.as_str() {
        // The program behind a queue may accept the packet.
        "accept" | "queue" => Some(Action::Accept),
        "drop" | "reject" => Some(Action::Drop),
        "return" => Some(Action::Return),
        "jump" => Some(Action::Jump(text(&details["target"]).into())),
        "goto" => Some(Action::Goto(text(&details["target"]).into())),
        _ => None,
    }
}

/// The conditions of a comparison. A field of a header also implies that header's protocol.
fn compare(left: &Value, operator: &str, right: &Value) -> Vec<Condition> {
    let header = text(&left["payload"]["protocol"]);
    let implied = match header {
        "" | "th" | "ether" | "vlan" => None,
        "ip" => Some(Condition::is(Field::Family, "ipv4")),
        "ip6" => Some(Condition::is(Field::Family, "ipv6")),
        protocol => Some(Condition::is(Field::Protocol, protocol)),
    };
    let field = if ["==", "!=", "in"].contains(&operator) { field(left) } else { Field::Unknown };
    let own = Condition { field, values: values(right), is_negated: operator == "!=" };
    implied.into_iter().chain([own]).collect()
}

fn field(left: &Value) -> Field {
    let (payload, fib) = (&left["payload"], &left["fib"]);
    match (text(&payload["protocol"]), text(&payload["field"]), text(&left["meta"]["key"])) {
        ("ip" | "ip6", "saddr", _) => Field::Source,
        ("ip" | "ip6", "daddr", _) => Field::Destination,
        ("ip", "protocol", _) | ("ip6", "nexthdr", _) | (_, _, "l4proto") => Field::Protocol,
        (_, "dport", _) => Field::Port,
        (_, _, "nfproto") => Field::Family,
        (_, _, "iif" | "iifname") => Field::Input,
        (_, _, "oif" | "oifname") => Field::Output,
        _ if ["state", "status"].contains(&text(&left["ct"]["key"])) => Field::State,
        _ if fib["result"] == "type" && fib["flags"][0] == "daddr" => Field::AddressType,
        _ => Field::Unknown,
    }
}

fn values(right: &Value) -> Vec<String> {
    let plain = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    if right.is_array() || right["set"].is_array() {
        items(right.get("set").unwrap_or(right)).flat_map(values).collect()
    } else if let Some(prefix) = right.get("prefix") {
        vec![format!("{}/{}", text(&prefix["addr"]), prefix["len"])]
    } else if let Some(range) = right.get("range") {
        vec![format!("{}-{}", plain(&range[0]), plain(&range[1]))]
    } else if right.is_object() {
        // Any other expression is as unknown as a named set.
        vec!["@".into()]
    } else {
        vec![plain(right)]
    }
}
