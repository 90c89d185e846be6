//! The cluster's record of the kubeconfigs that have been issued. It has no keys, and decides about no request.

use cluster::records;
use host_base::{Output, Result, printable};
use jiff::Timestamp;
use kube::Client;
use meta::revocation::{Credential, Revocations};
use pki::Kubeconfig;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

const CONFIG_MAP: &str = "trireme-kubeconfigs";
const ID_LENGTH: usize = 12;

/// The client certificate of a kubeconfig.
#[derive(Debug, Deserialize, PartialEq, Serialize)]
pub(super) struct Issued {
    pub(super) user: String,
    groups: Vec<String>,
    issued: Timestamp,
    pub(super) expires: Timestamp,
    pub(super) hash: String,
}

impl Issued {
    pub(super) fn of(kubeconfig: &Kubeconfig) -> Option<Self> {
        let pki::Credential::Certificate { certificate, .. } = &kubeconfig.credential else { return None };
        let identity = serve::Identity::of(&pki::ca_certificates(certificate).next()?.1)?;
        let credential =
            Credential::certificate(&identity.common_name, identity.not_before, &identity.content_hash);
        Some(Self {
            user: credential.holder,
            groups: identity.organizations,
            issued: Timestamp::from_second(credential.issued).ok()?,
            expires: Timestamp::from_second(identity.expires).ok()?,
            hash: credential.hash,
        })
    }

    /// A record, unless it is damaged or has expired.
    fn parse(text: &str) -> Option<Self> {
        serde_json::from_str(text).ok().filter(|one: &Self| one.expires >= Timestamp::now())
    }

    pub(super) fn id(&self) -> &str {
        self.hash.get(..ID_LENGTH).unwrap_or_default()
    }

    fn is_in(&self, revoked: &Revocations) -> bool {
        let hash = self.hash.clone();
        revoked.contains(&Credential { holder: self.user.clone(), issued: self.issued.as_second(), hash })
    }
}

/// The kubeconfigs that have not expired, by user and age.
pub(super) async fn read(client: &Client) -> Result<Vec<Issued>> {
    let mut all: Vec<Issued> =
        records::read(client, CONFIG_MAP).await?.values().filter_map(|text| Issued::parse(text)).collect();
    all.sort_by_key(|one| (one.user.clone(), one.issued));
    Ok(all)
}

/// Adds a record, and removes those that have expired.
pub(super) async fn add(client: &Client, new: &Issued) -> Result<()> {
    records::update(client, CONFIG_MAP, |data| {
        data.retain(|_, text| Issued::parse(text).is_some());
        data.insert(new.id().into(), json!(new).to_string());
    })
    .await
}

/// The output of `trireme kubeconfig list`.
pub(super) fn format(all: &[Issued], revoked: &Revocations, output: Output) -> String {
    if output == Output::Json {
        let row = |one: &Issued| {
            let mut row = json!(one);
            row["id"] = one.id().into();
            row["revoked"] = one.is_in(revoked).into();
            row
        };
        return format!("{:#}\n", all.iter().map(row).collect::<Value>());
    }
    let width = all.iter().map(|one| one.user.chars().count()).fold("USER".len(), usize::max);
    let line = |[id, user, issued, expires, state, groups]: [&str; 6]| {
        let text = format!("{id:ID_LENGTH$}  {user:width$}  {issued:20}  {expires:20}  {state:7}  {groups}");
        printable(text.trim_end()) + "\n"
    };
    let rows = all.iter().map(|one| {
        let state = if one.is_in(revoked) { "revoked" } else { "issued" };
        line([
            one.id(),
            &one.user,
            &one.issued.to_string(),
            &one.expires.to_string(),
            state,
            &one.groups.join(","),
        ])
    });
    line(["ID", "USER", "ISSUED", "EXPIRES", "STATE", "GROUPS"]) + &rows.collect::<String>()
}

/// The meaning of the argument of `trireme kubeconfig revoke`.
#[derive(Debug, PartialEq)]
pub(super) enum Target<'a> {
    One(&'a Issued),
    User,
}

/// Resolves the argument. An unknown one is refused, so that a typing error does not look like a revocation.
pub(super) fn resolve<'a>(
    all: &'a [Issued],
    target: &str,
    may_be_unlisted: bool,
) -> std::result::Result<Target<'a>, String> {
    if let Some(one) = all.iter().find(|one| one.id() == target) {
        return Ok(Target::One(one));
    }
    if target.starts_with("system:") || target == "kube-apiserver-kubelet-client" {
        return Err(format!(
            "{target} is a component of the cluster: trireme remove revokes a node, and trireme certs rotate-ca \
             replaces the certificates of masters"
        ));
    }
    if may_be_unlisted || all.iter().any(|one| one.user == target) {
        return Ok(Target::User);
    }
    Err(format!(
        "trireme kubeconfig list has no ID or user {target}, and nothing was revoked: check the spelling, or add \
         --unlisted to revoke a user of this name"
    ))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use machine::keys;

    use super::*;

    fn example() -> Issued {
        let life = Duration::from_secs(60);
        let made =
            pki::user_for(keys::example().path(), "https://10.0.0.1:6443", "ada", &["dev".into()], life);
        Issued::of(&made.unwrap()).unwrap()
    }

    #[test]
    fn the_lifetime_begins_at_the_time_of_issue() {
        let before = Timestamp::now().as_second();
        let one = example();
        assert!((before..=Timestamp::now().as_second()).contains(&one.issued.as_second()));
        assert_eq!(one.expires.as_second() - one.issued.as_second(), 60);
        let revoked = Revocations { users: [("ada".into(), one.issued)].into(), ..Revocations::default() };
        assert!(format(&[one], &revoked, Output::Table).ends_with("Z  revoked  dev\n"));
    }

    #[test]
    fn neither_a_typing_error_nor_a_component_is_revoked() {
        let all = [example()];
        assert_eq!(resolve(&all, all[0].id(), false), Ok(Target::One(&all[0])));
        assert_eq!(resolve(&all, "ada", false), Ok(Target::User));
        assert_eq!(resolve(&all, "adda", true), Ok(Target::User));
        assert!(resolve(&all, "adda", false).unwrap_err().contains("--unlisted"));
        assert!(resolve(&all, "system:kube-scheduler", true).unwrap_err().contains("component"));
    }
}
