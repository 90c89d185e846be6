//! `trireme config show`: the effective value of each key on this host, and its source.

use cluster::{api, info};
use host_base::{Output, Result, steps};
use host_config::{
    setup::Setup,
    sources::{Sources, set_keys},
    table::{self, Change, Home, KEYS, Key, NONE},
};
use machine::{
    records::{applied::Applied, last_known_good::LastKnownGood, setup},
    sources,
};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::runtime::Handle;

use super::check::unapplied;
use crate::status::Redactor;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Row {
    key: &'static str,
    source: &'static str,
    changed_by: &'static str,
    value: String,
}

pub(super) fn show(output: Output, handle: &Handle) -> Result<String> {
    let mut setup = setup::read()?;
    let endpoint = api::shared_endpoint(&setup)?;
    let files = sources::read()?;
    let running = LastKnownGood::read(setup.unit()).in_use().unwrap_or_else(|| files.clone());
    let mut notes = Vec::new();
    let mut generation = None;
    match handle.block_on(api::within_timeout(info::get_as_host(&setup.host))) {
        Ok(info) => {
            generation = Some(info.generation);
            setup.cluster.settings = info.settings.unwrap_or(setup.cluster.settings);
            notes.extend(
                info.turns.iter().map(|name| format!("note: other hosts wait until {name:?} has restarted")),
            );
        }
        Err(error) => {
            notes.push(format!("warning: {}; the cluster's values are this host's copy", error.with_cause()))
        }
    }
    for one in Applied::read(&setup).pending(&setup.cluster.settings) {
        notes.push(format!("note: this host has yet to change {one}"));
    }
    if files != running {
        notes.push("note: this host's files have changed since it started: run trireme config apply".into());
    }
    notes.extend(unapplied(&files, &setup));
    let rows = rows(&setup, endpoint.as_deref(), &running);
    if output == Output::Json {
        let change = async { info::change(&api::connect_locally(&setup.host).await?).await };
        let has_change =
            generation.is_some() && matches!(handle.block_on(api::within_timeout(change)), Ok(Some(_)));
        let all = json!({"generation": generation, "settings": rows, "notes": notes, "unfinishedChange": has_change});
        return Ok(format!("{all:#}\n"));
    }
    let cells =
        rows.into_iter().map(|row| [row.key.into(), row.source.into(), row.changed_by.into(), row.value]);
    let mut text = steps::table(["KEY", "SOURCE", "CHANGED BY", "VALUE"], cells);
    text.extend(notes.iter().map(|note| format!("{note}\n")));
    Ok(text)
}

fn rows(setup: &Setup, endpoint: Option<&str>, sources: &Sources) -> Vec<Row> {
    let mut given = Value::Object(set_keys(&sources.options().unwrap_or_default()));
    let mut redactor = Redactor::new();
    redactor.configuration(&mut given);
    redactor.strings(&mut given);
    let given = given.as_object().cloned().unwrap_or_default();
    let row = |key: &Key| {
        let (source, value) = match key.home {
            Home::File(_) if given.contains_key(key.name) => ("config.yaml", table::list(&key.items(&given))),
            Home::File(default) => ("default", default.into()),
            Home::Host(get) => ("host.json", get(&setup.host)),
            Home::Endpoint => ("cluster", endpoint.unwrap_or(NONE).trim_start_matches("https://").into()),
            Home::Settings { get, .. } => ("cluster", get(&setup.cluster.settings)),
        };
        let changed_by = match key.change {
            Change::Live | Change::Restart => "trireme config apply",
            Change::Registration => "kubectl taint",
            Change::ByCommand(command) => command,
            Change::Never => "-",
        };
        Row { key: key.name, source, changed_by, value }
    };
    KEYS.iter().filter(|key| key.applies_to(&setup.host)).map(row).collect()
}

#[cfg(test)]
mod tests {
    use host_config::components::Role;

    use super::*;

    #[test]
    fn each_value_has_its_source_and_no_password() {
        let config =
            "node-label: [a=b, c=d]\ningress: traefik\nhttp-proxy: http://me:hunter22@proxy.test\n".into();
        let rows = rows(&Setup::example(Role::Worker), None, &Sources { config });
        let text: String =
            rows.iter().map(|row| format!("{} {} {}\n", row.key, row.source, row.value)).collect();
        for line in [
            "name host.json m1",
            "node-label config.yaml a=b,c=d",
            "behind-nat default false",
            "ingress cluster none",
        ] {
            assert!(text.lines().any(|one| one == line), "{line} in {text}");
        }
        assert!(
            text.contains("@proxy.test") && !text.contains("hunter22") && !text.contains("store-arg"),
            "{text}"
        );
    }
}
