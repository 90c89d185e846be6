//! `--etcd-servers-overrides`: the store for Events, if it is not that of the other resources.

use super::Invalid;

/// The names of Events in the flag. Both API groups serve the same stored objects.
const EVENTS: [&str; 2] = ["/events", "events.k8s.io/events"];

/// Parses entries of the form `GROUP/RESOURCE#URL;URL`. Returns the servers for Events, if any.
pub(super) fn event_servers(overrides: &[String]) -> Result<Vec<String>, Invalid> {
    let invalid = |why: String| Invalid::Value { flag: "etcd-servers-overrides", why };
    let mut found: Vec<String> = Vec::new();
    for entry in overrides.iter().filter(|entry| !entry.is_empty()) {
        let parts = entry.split_once('#').filter(|(_, servers)| !servers.split(';').any(str::is_empty));
        let (resource, servers) = parts.ok_or_else(|| {
            invalid(format!(
                "{entry:?} is malformed, expected for example /events#https://a:2379;https://b:2379"
            ))
        })?;
        if !EVENTS.contains(&resource) {
            return Err(invalid(format!(
                "{resource:?} cannot have its own store, because no transaction spans stores; only /events can"
            )));
        }
        if !found.is_empty() && !found.iter().eq(servers.split(';')) {
            return Err(invalid("Events have two different stores; name one".into()));
        }
        found = servers.split(';').map(str::to_owned).collect();
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_events_can_have_their_own_store() {
        for (flag, expect) in [
            ("", Ok("")),
            ("/events#http://a;http://b", Ok("http://a http://b")),
            ("/events#http://a,events.k8s.io/events#http://a", Ok("http://a")),
            ("/events#http://a,events.k8s.io/events#http://b", Err("two different stores")),
            ("/events", Err("malformed")),
            ("/events#", Err("malformed")),
            ("/pods#http://a", Err("only /events can")),
        ] {
            let found = event_servers(&flag.split(',').map(str::to_owned).collect::<Vec<_>>());
            match (found, expect) {
                (Ok(servers), Ok(expect)) => assert_eq!(servers.join(" "), expect),
                (Err(error), Err(why)) => assert!(error.to_string().contains(why), "{error}"),
                (found, _) => panic!("{flag}: {found:?}"),
            }
        }
    }
}
