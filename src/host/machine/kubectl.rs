//! Checks for a kubectl within the supported version skew. The cluster works without one, so the result is
//! only a note.

use process::Limit;
use serde_json::Value;
use serve::version::KUBERNETES;

/// A note with a download command, if kubectl is missing or more than one minor version away.
pub fn note() -> Option<String> {
    let printed = process::output("kubectl", &["version", "--client", "--output=json"], Limit::BRIEF).ok();
    let problem = problem(printed.map(|printed| printed.text()).as_deref(), KUBERNETES)?;
    let (version, architecture) = (KUBERNETES.trim_start_matches('v'), serve::version::architecture());
    Some(format!(
        "Note: {problem}. Install a matching version:\n\n  curl -fLo /usr/local/bin/kubectl \
         https://dl.k8s.io/release/v{version}/bin/linux/{architecture}/kubectl && chmod 755 /usr/local/bin/kubectl\n"
    ))
}

/// The problem with kubectl, if any. `printed` is the output of `kubectl version`; `None` if it is not
/// installed.
fn problem(printed: Option<&str>, cluster: &str) -> Option<String> {
    let Some(printed) = printed else { return Some("kubectl is not installed".into()) };
    let printed: Value = serde_json::from_str(printed).ok()?;
    let client = printed["clientVersion"]["gitVersion"].as_str()?;
    let minor = |version: &str| version.split('.').nth(1)?.parse::<i32>().ok();
    let age = match minor(cluster)? - minor(client)? {
        2.. => "old",
        ..=-2 => "new",
        _ => return None,
    };
    Some(format!(
        "kubectl {client} is too {age} for Kubernetes {cluster}, which supports a skew of one minor version"
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn one_minor_version_of_skew_is_supported() {
        let check = |version: &str, expect: Option<&str>| {
            let printed = json!({"clientVersion": {"gitVersion": version}}).to_string();
            let found = problem(Some(&printed), "v1.35.0");
            assert_eq!(found.as_deref().and_then(|text| text.split(" for ").next()), expect);
        };
        check("v1.20.2", Some("kubectl v1.20.2 is too old"));
        check("v1.33.4-dispatcher", Some("kubectl v1.33.4-dispatcher is too old"));
        check("v1.34.0", None);
        check("v1.36.1+k3s1", None);
        check("v1.37.0", Some("kubectl v1.37.0 is too new"));
        check("unknown", None);
        assert_eq!(problem(None, "v1.35.0").as_deref(), Some("kubectl is not installed"));
    }
}
