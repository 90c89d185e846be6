//! `trireme kubeconfig`: issues, lists and revokes the kubeconfigs of users and programs.

mod issued;

use std::{path::PathBuf, time::Duration};

use cluster::{
    api::{client_from_config, config_of, connect, endpoint},
    revocations,
};
use host_base::{DryRun, Error, Output, Result};
use host_config::{paths::HostPaths, time::Period};
use jiff::Timestamp;
use kube::Client;
use machine::{keys, records::setup};
use meta::revocation::Revocations;
use pki::{Kubeconfig, Mode};
use tokio::time::timeout;

use self::issued::{Issued, Target};
use crate::{certs, init};

/// The user of the masters' `admin.conf`.
const ADMIN: &str = "kubernetes-admin";
const MIN_TTL: Duration = Duration::from_secs(1);
const MAX_TTL: Duration = Duration::from_secs(3650 * 24 * 3600);
/// The time after which a kubeconfig is issued without a record. It may be needed to repair the cluster.
const RECORD_TIMEOUT: Duration = Duration::from_secs(5);

/// The flags of `trireme kubeconfig`.
#[derive(clap::Args, Clone, Debug)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    disable_help_subcommand = true
)]
pub struct KubeconfigFlags {
    #[command(subcommand)]
    what: Option<KubeconfigCommand>,
    #[command(flatten)]
    new: NewKubeconfig,
}

#[derive(clap::Args, Clone, Debug)]
struct NewKubeconfig {
    /// User name, as used in RBAC bindings.
    #[arg(required = true)]
    user: Option<String>,
    /// Group of the user, as used in RBAC bindings (repeatable). The group system:masters has full access.
    #[arg(long)]
    group: Vec<String>,
    /// Time until the kubeconfig expires, such as 8h or 30d.
    #[arg(long, value_name = "DURATION", default_value = "365d")]
    ttl: Period,
    /// File to write, with mode 0600 [default: standard output].
    #[arg(long)]
    out: Option<PathBuf>,
    /// Name or address of the API in the kubeconfig [default: the endpoint that the hosts use].
    #[arg(long, value_name = "HOST[:PORT]")]
    endpoint: Option<String>,
    #[command(flatten)]
    plan: DryRun,
}

#[derive(clap::Subcommand, Clone, Debug)]
enum KubeconfigCommand {
    /// Issue a kubeconfig. The word create is needed only for a user whose name looks like a command.
    Create(NewKubeconfig),
    /// List the kubeconfigs that have been issued and have not expired.
    List {
        /// Output format.
        #[arg(short, long, value_enum, default_value = "table")]
        output: Output,
    },
    /// Revoke one kubeconfig, or all client certificates of a user. Their open watches and streams end.
    Revoke {
        /// An ID or a user name from the list. kubernetes-admin revokes all copies of the masters' admin.conf.
        #[arg(value_name = "ID|USER")]
        target: String,
        /// Accept a user who is not in the list, such as one whose kubeconfig is older than the list.
        #[arg(long)]
        unlisted: bool,
        #[command(flatten)]
        plan: DryRun,
    },
}

pub(crate) async fn kubeconfig(flags: &KubeconfigFlags) -> Result<String> {
    let pki = pki();
    if !pki.join("ca.key").try_exists().map_err(Error::file("read", &pki))? {
        return Err(Error::Refused("only masters have the CA key: run this on a master".into()));
    }
    keys::check_usable(&pki, false)?;
    match &flags.what {
        None => match flags
            .new
            .user
            .as_deref()
            .filter(|user| looks_like_command(user) && flags.new.group.is_empty())
        {
            Some(word) => Err(Error::Refused(format!(
                "{word} is no command of trireme kubeconfig, which has create, list and revoke. For a user with that \
                 name, run trireme kubeconfig create {word}"
            ))),
            None => issue(&flags.new).await,
        },
        Some(KubeconfigCommand::Create(new)) => issue(new).await,
        Some(KubeconfigCommand::Revoke { target, unlisted, plan }) => revoke(target, *unlisted, *plan).await,
        Some(KubeconfigCommand::List { output }) => {
            let client = admin_client().await?;
            Ok(issued::format(&issued::read(&client).await?, &revocations::read(&client).await?, *output))
        }
    }
}

fn pki() -> PathBuf {
    HostPaths::standard().pki()
}

async fn admin_client() -> Result<Client> {
    connect(&HostPaths::standard().admin_conf()).await
}

fn check_name(user: &str) -> Result<()> {
    if user.trim().is_empty() {
        return Err(Error::Refused("the user name is empty".into()));
    }
    if user.contains(char::is_control) {
        return Err(Error::Refused(format!("the user name {user:?} has a control character: remove it")));
    }
    Ok(())
}

/// Whether a word is a mistyped subcommand, or one that other programs have.
fn looks_like_command(word: &str) -> bool {
    const FOREIGN: &str =
        "add del delete describe generate get help issue ls new remove renew rm show status";
    let word = word.to_lowercase();
    FOREIGN.split(' ').any(|command| command == word)
        || ["create", "list", "revoke"].iter().any(|command| strsim::osa_distance(command, &word) <= 1)
}

async fn issue(flags: &NewKubeconfig) -> Result<String> {
    let user = flags.user.as_deref().unwrap_or_default();
    check_name(user)?;
    if !(MIN_TTL..=MAX_TTL).contains(&flags.ttl.duration) {
        return Err(Error::Refused("--ttl must be from 1s to 3650d".into()));
    }
    let url = match &flags.endpoint {
        Some(given) => init::endpoint(Some(given), [0, 0, 0, 0].into())?,
        None => endpoint(&HostPaths::standard())?,
    };
    if flags.plan.dry_run {
        let written = flags.out.iter().map(|file| format!("write {}", file.display()));
        return Ok(DryRun::report(
            [format!("issue a kubeconfig for {user} at {url}")].into_iter().chain(written),
        ));
    }
    let made = pki::user_for(&pki(), &url, user, &flags.group, flags.ttl.duration)?;
    let record = Issued::of(&made)
        .ok_or_else(|| Error::Refused(format!("cannot read the new certificate of {user}")))?;
    let mut text = to_yaml(&made, flags.endpoint.is_some());
    if let Some(file) = &flags.out {
        pki::write(file, &text, Mode::Secret)?;
        text = format!(
            "Wrote {} for the user {user}. Its ID is {}, and it expires at {}.\n",
            file.display(),
            record.id(),
            record.expires
        );
    }
    let recorded =
        timeout(RECORD_TIMEOUT, async { issued::add(&admin_client().await?, &record).await }).await;
    if let Err(error) = recorded.map_err(Error::api("reach the API")).flatten() {
        eprintln!("warning: trireme kubeconfig list will not show this kubeconfig: {}", error.with_cause());
    }
    Ok(text)
}

fn to_yaml(kubeconfig: &Kubeconfig, has_other_endpoint: bool) -> String {
    let text = kubeconfig.to_yaml();
    if !has_other_endpoint {
        return text;
    }
    // The API server's certificate may lack the given name, but always has the name `kubernetes`.
    let line = "    certificate-authority-data:";
    text.replacen(line, &format!("    tls-server-name: kubernetes\n{line}"), 1)
}

async fn revoke(target: &str, is_unlisted: bool, plan: DryRun) -> Result<String> {
    check_name(target)?;
    let setup = setup::read()?;
    // The command has a certificate of its own, because it may revoke that of `admin.conf`.
    let url = endpoint(&setup.host.paths)?;
    let own =
        pki::user_for(&pki(), &url, "system:revoker", &["system:masters".into()], Duration::from_secs(600))?;
    let config = config_of(&own).await?;
    let client = client_from_config(config.clone())?;
    match issued::resolve(&issued::read(&client).await?, target, is_unlisted || target == ADMIN)
        .map_err(Error::Refused)?
    {
        Target::One(one) if plan.dry_run => {
            Ok(DryRun::report([format!("revoke the kubeconfig {target} of {}", one.user)]))
        }
        Target::User if plan.dry_run => {
            Ok(DryRun::report([format!("revoke all client certificates of {target}")]))
        }
        Target::One(one) => {
            let certificates = [(one.hash.clone(), Timestamp::now())].into();
            revocations::add(&client, Revocations { certificates, ..Revocations::default() }).await?;
            Ok(format!("The kubeconfig {target} of {} is revoked.\n", one.user))
        }
        Target::User => {
            revocations::revoke_user(&config, &setup.cluster.servers(), target).await?;
            if target != ADMIN {
                return Ok(format!(
                    "All client certificates of {target} are revoked. New ones will be valid.\n"
                ));
            }
            certs::renew(&setup, true)?;
            Ok("All copies of admin.conf are revoked. This master has a new one, and the others get theirs within a minute.\n".into())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mistyped_command_is_no_user() {
        assert!(["ls", "lst", "lsit", "List", "revok", "rm", "help"].into_iter().all(looks_like_command));
        assert!(!["alice", "li", "view", "edit", "developer"].into_iter().any(looks_like_command));
    }
}
