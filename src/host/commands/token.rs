//! `trireme token`: bootstrap tokens, which let a host join the cluster until they expire.

use std::{fs, path::Path, time::Duration};

use cluster::{
    api::{authority, connect},
    ca_transfer::{self, Key},
    info::{self, ClusterInfo},
    join_secret::{self, MasterSecret},
    revocations,
};
use host_base::{DryRun, Error, Output, OutputFlags, Result, waiting::retry};
use host_config::{components::Host, paths::HostPaths};
use k8s_openapi::{ByteString, api::core::v1::Secret, apimachinery::pkg::apis::meta::v1::OwnerReference};
use kube::{
    Api, Client, Resource, ResourceExt,
    api::{DeleteParams, ListParams, ObjectMeta, Patch, PatchParams},
};
use machine::sources;
use meta::revocation::TOKEN_NODE_KEY;
use pki::{Credential, Kubeconfig, Token};
use serde_json::json;
use tokio::runtime::Handle;

/// How long to wait for a new token's signature to appear in cluster-info. A controller manager that is down adds it later.
const SIGNATURE_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// `trireme token …`
#[derive(clap::Subcommand, Clone, Debug)]
pub enum TokenCommand {
    /// Create a token and print the join command for a new host.
    Create {
        /// Time until the token expires; 0 means never. With --master, the default is 2h.
        #[arg(long, value_parser = serve::flags::duration, default_value = "24h", default_value_if("master", "true", "2h"))]
        ttl: Duration,
        /// Print the join command for a master instead of a worker. This also uploads the cluster's CA keys,
        /// encrypted, to a Secret from which the new master fetches them.
        #[arg(long)]
        master: bool,
        /// Whether to print the plan only.
        #[command(flatten)]
        plan: DryRun,
    },
    /// Print new secrets for `trireme setup`: one for masters, and one for workers. This needs no cluster.
    Generate(OutputFlags),
    /// Let hosts join with the secret in this master's config.yaml, and with the workers' secret that belongs to it.
    Activate {
        /// Time until the secrets expire; 0 means never.
        #[arg(long, value_parser = serve::flags::duration, default_value = "24h")]
        ttl: Duration,
        /// Whether to print the plan only.
        #[command(flatten)]
        plan: DryRun,
    },
    /// List the tokens, without their secrets.
    List(OutputFlags),
    /// Delete a token.
    #[command(visible_alias = "delete")]
    Revoke {
        /// The token, or its ID (the part before the dot).
        token: String,
        /// Whether to print the plan only.
        #[command(flatten)]
        plan: DryRun,
    },
}

pub(crate) fn token(command: &TokenCommand, kubeconfig: &Path, handle: &Handle) -> Result<String> {
    let client = || handle.block_on(connect(kubeconfig));
    match command {
        TokenCommand::Create { ttl, master, plan } => {
            let client = &client()?;
            let action =
                if *master { "create a token, and upload the encrypted CA keys" } else { "create a token" };
            plan.perform(action, || handle.block_on(invite(client, *ttl, *master)))
        }
        TokenCommand::Generate(flags) => generate(flags.output),
        TokenCommand::Activate { ttl, plan } => {
            let client = &client()?;
            let (_, secret) =
                join_secret::parse(&sources::current_options().setup.secret.unwrap_or_default())?;
            let secret = secret.ok_or_else(|| {
                Error::Refused("setup.secret is that of workers: use that of masters".into())
            })?;
            plan.perform("create the secrets' token, and upload the encrypted CA keys", || {
                handle
                    .block_on(activate(client, &secret, *ttl))
                    .map(|()| "Hosts can join with trireme setup.\n".into())
            })
        }
        TokenCommand::List(flags) => handle.block_on(list(&client()?, flags.output)),
        TokenCommand::Revoke { token, plan } => {
            let id = token.split('.').next().unwrap_or_default();
            let client = &client()?;
            let recorded = if plan.dry_run {
                Ok(())
            } else {
                handle.block_on(record_revocation(client, id, kubeconfig))
            };
            // The token is also deleted if the list cannot be written, as in a full store.
            handle.block_on(delete(client, id, *plan))?;
            let warning = recorded.err().map(|error| {
                format!(
                    "warning: the token is deleted, but a restore may bring it back: {}\n",
                    error.with_cause()
                )
            });
            plan.perform(&format!("delete the token {id}"), || Ok(warning.unwrap_or_default()))
        }
    }
}

async fn invite(client: &Client, ttl: Duration, is_for_master: bool) -> Result<String> {
    let command = if is_for_master {
        invite_master(client, ttl).await?
    } else {
        create(client, ttl).await?.command(None)
    };
    Ok(format!("{command}\n"))
}

/// Uploads the cluster's keys, and returns the join command that opens them.
pub(crate) async fn invite_master(client: &Client, ttl: Duration) -> Result<String> {
    let (invitation, key) = (create(client, ttl).await?, Key::random()?);
    let pki = HostPaths::standard().pki();
    ca_transfer::publish(client, &pki, &key, invitation.secret.clone()).await?;
    Ok(invitation.command(Some(&key)))
}

fn generate(output: Output) -> Result<String> {
    let master = MasterSecret::random()?;
    let worker = master.of_workers()?;
    Ok(match output {
        Output::Json => format!("{:#}\n", json!({"master": master.text(), "worker": worker.text()})),
        Output::Table => format!("{}\n{}\n", master.text(), worker.text()),
    })
}

/// Lets hosts join with a secret of `trireme setup`. They wait for the signature, so that comes last.
pub(crate) async fn activate(client: &Client, secret: &MasterSecret, ttl: Duration) -> Result<()> {
    let paths = HostPaths::standard();
    let signature = secret.sign(&authority(&paths)?)?;
    let workers = secret.of_workers()?;
    delete_if_revoked(client, workers.token.id()).await?;
    let owner = store(client, &workers.token, ttl, None).await?.owner_ref(&());
    ca_transfer::publish(client, &paths.pki(), &secret.certificate_key()?, owner).await?;
    signed_info(client, &workers.token).await?;
    info::update(client, |info| info.ca_signature.clone_from(&signature)).await.map(drop)
}

/// The contents of a join command.
pub(crate) struct JoinCommand {
    pub(crate) token: Token,
    /// An owner reference to the token's Secret, for objects that must be deleted with the token.
    pub(crate) secret: Option<OwnerReference>,
    /// The addresses of the API, separated by commas.
    pub(crate) addresses: String,
    pub(crate) ca_hash: String,
}

impl JoinCommand {
    /// The join command. For a master it includes the key that decrypts the cluster's CAs.
    pub(crate) fn command(&self, master: Option<&Key>) -> String {
        let (addresses, token, hash) = (&self.addresses, self.token.text(), &self.ca_hash);
        let worker =
            format!("trireme join {addresses} --token {token} --discovery-token-ca-cert-hash {hash}");
        master.map_or_else(
            || worker.clone(),
            |key| format!("{worker} --master --certificate-key {}", key.text()),
        )
    }
}

/// Creates a token that expires after `ttl`, or never if `ttl` is zero.
pub(crate) async fn create(client: &Client, ttl: Duration) -> Result<JoinCommand> {
    let token = Token::random();
    let secret = store(client, &token, ttl, None).await?.owner_ref(&());
    let info = signed_info(client, &token).await?;
    Ok(JoinCommand { token, secret, addresses: info.addresses(), ca_hash: pki::ca_hash(&info.authority)? })
}

/// Creates a token that gets the certificate of one node, also while that node runs.
pub(crate) async fn create_for_node(client: &Client, ttl: Duration, node: &str) -> Result<Token> {
    let token = Token::random();
    store(client, &token, ttl, Some(node)).await.map(|_| token)
}

async fn store(client: &Client, token: &Token, ttl: Duration, node: Option<&str>) -> Result<Secret> {
    let data = token.data(ttl)?.into_iter().chain(node.map(|node| (TOKEN_NODE_KEY, node.to_owned())));
    let data = data.map(|(key, value)| (key.to_owned(), ByteString(value.into_bytes())));
    let secret = Secret {
        metadata: ObjectMeta { name: Some(Token::secret_name(token.id())), ..ObjectMeta::default() },
        type_: Some(Token::SECRET_TYPE.into()),
        data: Some(data.collect()),
        ..Secret::default()
    };
    let api: Api<Secret> = Api::namespaced(client.clone(), "kube-system");
    let stored =
        api.patch(&secret.name_any(), &PatchParams::apply("trireme").force(), &Patch::Apply(&secret)).await;
    stored.map_err(Error::api("create a bootstrap token"))
}

/// Removes the token from the disk of a worker that has joined. A thief could add nodes with it.
pub(crate) fn erase(host: &Host) -> Result<()> {
    let file = host.paths.bootstrap_conf();
    match fs::read_to_string(&file).ok().and_then(|text| Kubeconfig::parse(&text)) {
        Some(old @ Kubeconfig { credential: Credential::Token(_), .. }) => {
            Ok(Kubeconfig { credential: Credential::Token("erased".into()), ..old }.write(&file)?)
        }
        _ => Ok(()),
    }
}

/// Waits for cluster-info to be signed with `token`, so that a host can use the token immediately, and
/// returns its contents.
async fn signed_info(client: &Client, token: &Token) -> Result<ClusterInfo> {
    let look = async || match info::read(client).await {
        Ok(found) if !info::is_signed(&found, token) => Err(found),
        read => Ok(read),
    };
    ClusterInfo::of(&retry(SIGNATURE_TIMEOUT, POLL_INTERVAL, look).await.unwrap_or_else(Ok)?)
}

/// Lists the tokens, without their secrets.
async fn list(client: &Client, output: Output) -> Result<String> {
    let api: Api<Secret> = Api::namespaced(client.clone(), "kube-system");
    let tokens = ListParams::default().fields(&format!("type={}", Token::SECRET_TYPE));
    let found = api.list(&tokens).await.map_err(Error::api("list bootstrap tokens"))?;
    let revoked = revocations::revoked_tokens(client).await;
    let valid = found.items.iter().filter(|secret| !revoked.contains(&secret.uid().unwrap_or_default()));
    let rows = valid.map(|secret| {
        let text = |key: &str| {
            let value = secret.data.as_ref().and_then(|data| data.get(key));
            value.map(|value| String::from_utf8_lossy(&value.0).into_owned())
        };
        (text("token-id").unwrap_or_default(), text("expiration").filter(|end| !end.is_empty()))
    });
    if output == Output::Json {
        return Ok(Output::json(rows.map(|(id, end)| json!({"id": id, "expires": end}))));
    }
    let rows = rows.map(|(id, end)| format!("{id:<8}{}\n", end.as_deref().unwrap_or("never")));
    Ok(format!("{:<8}EXPIRES\n{}", "TOKEN", rows.collect::<String>()))
}

async fn secret_uid(client: &Client, id: &str) -> Result<Option<String>> {
    let api: Api<Secret> = Api::namespaced(client.clone(), "kube-system");
    let found = api.get_opt(&Token::secret_name(id)).await;
    Ok(found.map_err(Error::api(format!("read the token {id}")))?.and_then(|secret| secret.metadata.uid))
}

/// Adds a token to the revocations, which outlast a restore.
async fn record_revocation(client: &Client, id: &str, kubeconfig: &Path) -> Result<()> {
    let Some(uid) = secret_uid(client, id).await? else { return Ok(()) };
    revocations::revoke_token(client, &uid).await?;
    // Another kubeconfig may be of another cluster. The masters' agents then update their copies.
    let own = HostPaths::standard().admin_conf();
    if kubeconfig == own.as_path() { revocations::sync(client).await } else { Ok(()) }
}

/// Deletes a revoked token that a restore has brought back. An update would keep its revoked UID.
async fn delete_if_revoked(client: &Client, id: &str) -> Result<()> {
    let Some(uid) = secret_uid(client, id).await? else { return Ok(()) };
    if !revocations::revoked_tokens(client).await.contains(&uid) {
        return Ok(());
    }
    // The garbage collector would delete the token's CA keys during the next upload.
    ca_transfer::delete_secret(client).await?;
    delete(client, id, DryRun::default()).await
}

pub(crate) async fn delete(client: &Client, id: &str, DryRun { dry_run }: DryRun) -> Result<()> {
    let api: Api<Secret> = Api::namespaced(client.clone(), "kube-system");
    match api.delete(&Token::secret_name(id), &DeleteParams { dry_run, ..DeleteParams::default() }).await {
        Err(kube::Error::Api(status)) if status.is_not_found() => {
            Err(Error::Refused(format!("there is no token {id}: trireme token list shows all tokens")))
        }
        done => done.map(drop).map_err(Error::api(format!("delete the token {id}"))),
    }
}
