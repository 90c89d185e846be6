//! `trireme certs rotate-ca`: replaces the certificate authorities of a running cluster.
//!
//! Invariants:
//! - Every host trusts the new CAs before any host uses them, and trusts the former CAs until `--finish`.
//! - An interrupted rotation continues when the command is run again.

use std::{
    fs,
    io::{self, Read},
    path::Path,
    time::Duration,
};

use cluster::{api::connect, ca_transfer, info};
use host_base::{DryRun, Error, Result, Steps, os::files::remove};
use host_config::{components::Role, setup::Setup, units::Unit};
use machine::{
    converge::Lock,
    keys,
    records::{journal::Entry, setup},
};
use pki::{Credential, Files, Kubeconfig, Token};
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;

use crate::{
    certs, restart,
    rolling::{self, Rollout, Ssh},
    token,
};

/// Validity of the bootstrap token with which a worker requests new certificates.
const TOKEN_TTL: Duration = Duration::from_secs(3600);
/// The only CA file of a worker.
const WORKER_CA_FILE: &str = "ca.crt";

/// The name of the stage that `--finish` runs.
const LAST_STAGE: &str = "trusts only the new CAs";

/// The flags of `trireme certs rotate-ca`.
#[derive(clap::Args, Clone, Debug)]
pub struct RotateFlags {
    /// Stop trusting the old CAs. Use this in a second run, after replacing all users' kubeconfigs:
    /// certificates and kubeconfigs that the old CAs signed are rejected from then on.
    #[arg(long)]
    pub finish: bool,
    /// Give the kubelets' serving certificates a CA of their own, so that no node can get a certificate that clients
    /// accept from an API server. Only a cluster from a takeover lacks one.
    #[arg(long, conflicts_with = "finish")]
    pub own_kubelet_ca: bool,
    /// Whether to print the plan only.
    #[command(flatten)]
    pub plan: DryRun,
    /// SSH access to the other hosts.
    #[command(flatten)]
    pub ssh: Ssh,
}

/// One stage of a rotation: the files to install on all hosts.
#[derive(Debug, Deserialize, Serialize)]
struct Stage {
    name: String,
    files: Files,
}

/// Input of `trireme certs take` on a host.
#[derive(Debug, Deserialize, Serialize)]
struct HostPayload {
    files: Files,
    /// For workers: bootstrap token with which the kubelet requests new certificates.
    token: Option<String>,
}

/// Runs the remaining stages, or with `--finish` the last one, on all hosts.
pub(crate) fn rotate(flags: &RotateFlags, steps: &Steps, handle: &Handle) -> Result<String> {
    let setup = setup::read()?;
    let mut hosts = Rollout::begin(&setup, &flags.ssh, "", handle)?;
    hosts.restarts_kubelets = true;
    restart::check(&setup)?;
    let mut stages = plan(&setup.host.paths.pki(), flags)?;
    if flags.plan.dry_run {
        return Ok(DryRun::report(stages.iter().flat_map(|stage| hosts.preview(&stage.name))));
    }
    save(&stages)?;
    let is_last = stages.iter().any(|stage| stage.name == LAST_STAGE);
    while let Some(stage) = stages.first() {
        run_stage(stage, &setup, &hosts, &flags.ssh, steps, handle).map_err(|error| {
            Error::Refused(format!(
                "{error}. All hosts keep running with their current certificates; run the command again to resume the \
                 rotation"
            ))
        })?;
        stages.remove(0);
        save(&stages)?;
    }
    Ok(if is_last {
        "\nThe old CAs are no longer trusted.\n".into()
    } else {
        format!(
            "\nAll {} hosts use the new CAs, and still trust the old ones. Replace all users' kubeconfigs (trireme \
         kubeconfig, or {}). Then stop trusting the old CAs:\n\n  trireme certs rotate-ca --finish\n",
            hosts.targets().len(),
            setup.host.paths.admin_conf().display()
        )
    })
}

/// Returns the remaining stages.
fn plan(pki: &Path, flags: &RotateFlags) -> Result<Vec<Stage>> {
    let left: Vec<Stage> = Entry::Rotation.record().read()?.unwrap_or_default();
    let former = pki::without_old_authorities(pki)?;
    let stages = match (flags.finish, left.is_empty(), former) {
        (false, false, _) if flags.own_kubelet_ca && !gives_kubelets_own_ca(&left) => {
            return Err(Error::Refused(
                "the incomplete rotation began without --own-kubelet-ca: resume and finish it without that flag, then \
                 start another with it"
                    .into(),
            ));
        }
        (false, false, _) => left,
        (true, false, _) if left[0].name == LAST_STAGE => left,
        (true, false, _) => {
            return Err(Error::Refused(
                "a rotation started on this master is incomplete: run trireme certs rotate-ca to resume it"
                    .into(),
            ));
        }
        (false, true, None) => {
            let [trust, issue] = new_authorities(pki, flags.own_kubelet_ca)?;
            vec![
                Stage { name: "trusts the old and new CAs".into(), files: trust },
                Stage { name: "uses the new CAs".into(), files: issue },
            ]
        }
        (false, true, Some(_)) => {
            return Err(Error::Refused(
                "the old CAs are still trusted: run trireme certs rotate-ca --finish first, or, if a rotation was \
                 interrupted on another master, resume it there"
                    .into(),
            ));
        }
        (true, true, Some(files)) => vec![Stage { name: LAST_STAGE.into(), files }],
        (true, true, None) => {
            return Err(Error::Refused("no old CAs are trusted: there is nothing to finish".into()));
        }
    };
    Ok(stages)
}

/// The files of the first two stages. The cluster's CA goes on signing for kubelets if it does now, unless they are to get
/// their own: scrapers may verify them with it.
fn new_authorities(pki: &Path, own_kubelet_ca: bool) -> Result<[Files; 2]> {
    let mut stages = pki::new_authorities(pki)?;
    if own_kubelet_ca || !keys::cluster_ca_signs_kubelets(pki) {
        return Ok(stages);
    }
    for files in &mut stages {
        for (from, to) in keys::AS_KUBELET_CA {
            files.insert(to.into(), files.get(from).cloned().unwrap_or_default());
        }
    }
    Ok(stages)
}

/// Whether the kubelets' CA has a key of its own after these stages.
fn gives_kubelets_own_ca(stages: &[Stage]) -> bool {
    let [_, (of_cluster, of_kubelets)] = keys::AS_KUBELET_CA;
    stages.last().is_some_and(|stage| stage.files.get(of_cluster) != stage.files.get(of_kubelets))
}

fn save(stages: &[Stage]) -> Result<()> {
    if stages.is_empty() {
        Entry::Rotation.record().remove()
    } else {
        Entry::Rotation.record().write(&stages)
    }
}

fn run_stage(
    stage: &Stage,
    setup: &Setup,
    hosts: &Rollout,
    ssh: &Ssh,
    steps: &Steps,
    handle: &Handle,
) -> Result<()> {
    let paths = &setup.host.paths;
    // A new client each time: this host's kubeconfig changes with the stage.
    let client = async || connect(&paths.admin_conf()).await;
    handle.block_on(async { ca_transfer::delete_secret(&client().await?).await })?;
    hosts.for_each_host(&stage.name, steps, handle, |target| {
        let install = |token: Option<&Token>| {
            let text =
                serde_json::to_vec(&host_payload(stage, token)).map_err(Error::api("write the files"))?;
            rolling::execute(ssh, target, "trireme certs take", std::io::Cursor::new(text)).map(drop)
        };
        if target.role == Role::Master {
            return install(None);
        }
        let client = handle.block_on(client())?;
        let token = handle.block_on(token::create_for_node(&client, TOKEN_TTL, &target.name))?;
        install(Some(&token))?;
        handle.block_on(token::delete(&client, token.id(), DryRun::default()))
    })?;
    handle.block_on(async {
        let client = client().await?;
        let authority = stage.files.get(WORKER_CA_FILE).map(String::as_str).unwrap_or_default();
        info::update(&client, |info| info.authority = authority.into()).await.map(drop)
    })
}

/// The files for a host. A worker has a token, and gets the CA certificate only.
fn host_payload(stage: &Stage, token: Option<&Token>) -> HostPayload {
    let mut files = stage.files.clone();
    files.retain(|file, _| token.is_none() || file == WORKER_CA_FILE);
    HostPayload { files, token: token.map(Token::text) }
}

/// Installs the CA files from standard input, and restarts this host's components with them.
pub(crate) fn install_from_stdin(steps: &Steps, handle: &Handle) -> Result<String> {
    let mut text = String::new();
    io::stdin().read_to_string(&mut text).map_err(Error::file("read", "the standard input"))?;
    let wrong = |why: String| {
        Error::Refused(format!("this command is only for use by trireme certs rotate-ca: {why}"))
    };
    let delivery: HostPayload = serde_json::from_str(&text).map_err(|error| wrong(error.to_string()))?;
    if let Some(file) = delivery.files.keys().find(|file| !ca_transfer::is_shared(file)) {
        return Err(wrong(format!("{file} is not a CA file")));
    }
    let setup = setup::read()?;
    restart::check(&setup)?;
    let paths = &setup.host.paths;
    for (file, text) in &delivery.files {
        keys::write(&paths.pki(), file, text)?;
    }
    match setup.host.role() {
        Role::Master => certs::renew(&setup, false)?,
        Role::Worker => write_bootstrap(&setup, delivery)?,
    }
    Lock::wait()?.converge_and_restart(&setup, Unit::of(&setup.host), &|unit| {
        if unit != Unit::ControlPlane {
            remove_kubelet_certificates(&setup)?;
        }
        restart::one(unit, &setup, steps, handle)
    })?;
    Ok(format!("\n{} has the new CAs.\n", setup.host.name))
}

/// Gives a worker's kubelet the new CA and the token.
fn write_bootstrap(setup: &Setup, delivery: HostPayload) -> Result<()> {
    let paths = &setup.host.paths;
    let bootstrap = paths.bootstrap_conf();
    let text = fs::read_to_string(&bootstrap).map_err(Error::file("read", &bootstrap))?;
    let (endpoint, _) = Kubeconfig::parse_cluster(&text)
        .ok_or_else(|| Error::Refused(format!("{} names no cluster", bootstrap.display())))?;
    Kubeconfig {
        endpoint,
        authority: delivery.files.get(WORKER_CA_FILE).cloned().unwrap_or_default(),
        user: "kubelet-bootstrap".into(),
        credential: Credential::Token(delivery.token.unwrap_or_default()),
    }
    .write(&bootstrap)?;
    Ok(())
}

/// Makes the kubelet request new certificates as at its first start. Its pods keep running.
fn remove_kubelet_certificates(setup: &Setup) -> Result<()> {
    let paths = &setup.host.paths;
    let own = ["kubelet-client-current.pem", "kubelet-server-current.pem"];
    let own = own.map(|file| paths.kubelet_pki().join(file));
    for file in own.into_iter().chain([paths.kubelet_conf()]) {
        remove(&file)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rotation_keeps_the_signer_of_kubelets_unless_they_get_their_own() {
        let pki = keys::example();
        let is_shared = |own, [cluster, kubelets]: [&str; 2]| {
            new_authorities(pki.path(), own).unwrap().map(|files| files[cluster] == files[kubelets])
        };
        let (certificates, signers) = (["ca.crt", "kubelet-ca.crt"], ["ca.key", "kubelet-ca.key"]);
        assert_eq!(is_shared(false, certificates), [false; 2]);
        keys::sign_kubelets_with_cluster_ca(pki.path()).unwrap();
        assert_eq!(is_shared(false, certificates), [true; 2]);
        assert_eq!(is_shared(true, signers), [true, false]);
        for own in [false, true] {
            let stages =
                new_authorities(pki.path(), own).unwrap().map(|files| Stage { name: String::new(), files });
            assert_eq!([&stages[..], &stages[1..]].map(gives_kubelets_own_ca), [own; 2]);
        }
    }
}
