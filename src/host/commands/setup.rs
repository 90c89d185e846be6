//! `trireme setup`: runs `init`, `join` or `config apply`, as `config.yaml` and the host's state require.
//!
//! Invariant: it prints no secret, because its output ends up in the logs of cloud-init or Ansible.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    time::{Duration, Instant},
};

use cluster::{
    api::connect_locally,
    ca_transfer,
    join_secret::{self, WorkerSecret},
    rendezvous::{self, Founders, PORT},
    store_members::StoreClient,
};
use futures::future::{OptionFuture, try_join_all};
use host_base::{
    Consent, DryRun, Error, Result, StepProgress, Steps,
    error::warn,
    manual,
    waiting::{self, poll, retry},
};
use host_config::{
    components::{API_PORT, url},
    options::{Options, SetupOptions, endpoint_url},
    paths::CONFIG,
    setup::Setup,
    sources::{Sources, set_keys},
};
use machine::{
    preflight,
    records::{applied::published_keys, last_known_good::LastKnownGood, setup, unfinished::Job},
    sources,
};
use tokio::runtime::Handle;

use crate::{
    config::{self, ApplyFlags, ConfigCommand},
    init::{self, InitFlags},
    join::{self, JoinFlags},
    launch::{
        repetition,
        request::{Request, address_among_masters},
    },
    status,
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time for which a master waits for another one's join or restart. The store takes one new member at a time.
const TURN_TIMEOUT: Duration = Duration::from_secs(120);
const YES: Consent = Consent { yes: true };

/// The flags of `trireme setup`.
#[derive(clap::Args, Clone, Debug)]
pub struct SetupFlags {
    /// Time for which to wait for the other hosts; 0 means for ever.
    #[arg(long, value_parser = serve::flags::duration, default_value = "1h")]
    pub timeout: Duration,
    /// Whether to print the plan only.
    #[command(flatten)]
    pub plan: DryRun,
}

/// The section `setup` of this host's file.
struct Wish {
    secret: WorkerSecret,
    /// On a master, all masters and its own address.
    master: Option<(Founders, IpAddr)>,
    is_witness: bool,
    /// The places at which the cluster may be.
    urls: Vec<String>,
}

enum Way {
    Create,
    Join { url: String, ca_hash: String },
}

pub(crate) fn setup(flags: &SetupFlags, steps: &Steps, handle: &Handle) -> Result<String> {
    let plan = flags.plan;
    let request = Request::new(&Options::default())?;
    let wish = Wish::of(&request.options)?;
    if let Some(setup) = repetition::member(handle)? {
        return update(&setup, &wish, plan, steps, handle);
    }
    let unfinished = Job::read().filter(|_| setup::exists());
    if unfinished.is_none() {
        preflight::check_unused()?;
        // The rules of the other hosts depend on their cluster.
        if wish.as_first().is_some() {
            config::config(&ConfigCommand::Check { file: None }, steps, handle)?;
        }
    }
    let way = match unfinished {
        _ if plan.dry_run => return Ok(DryRun::report([wish.describe().into()])),
        Some(job) if job.command == "init" => Way::Create,
        _ => steps.step("the other hosts", |progress| handle.block_on(wish.wait(flags.timeout, progress)))?,
    };
    let secret = wish.master.as_ref().map(|(founders, _)| &founders.secret);
    let options = Options::default();
    let Way::Join { url, ca_hash } = way else {
        init::create(&InitFlags { consent: YES, plan, options }, secret, steps, handle)?;
        warn(handle.block_on(wish.end_masters_secret()));
        return Ok("\nThis host has created the cluster. The others can join within 24 hours.\n".into());
    };
    let flags = JoinFlags {
        addresses: url,
        token: wish.secret.token.text(),
        discovery_token_ca_cert_hash: ca_hash,
        master: secret.is_some(),
        witness: wish.is_witness,
        certificate_key: secret.map(|secret| secret.certificate_key().map(|key| key.text())).transpose()?,
        skip_address_check: false,
        consent: YES,
        plan,
        options,
    };
    join::join(&flags, steps, handle).inspect(|_| warn(handle.block_on(wish.end_masters_secret())))
}

/// Applies the file of a host that is in its cluster, if it has changed.
fn update(setup: &Setup, wish: &Wish, plan: DryRun, steps: &Steps, handle: &Handle) -> Result<String> {
    if setup.host.is_master() != wish.master.is_some() || setup.host.is_witness() != wish.is_witness {
        let why = "this host belongs to a cluster already, in another role: correct its file, or run trireme leave first";
        return Err(Error::Refused(why.into()));
    }
    let of_components = |files: Sources| {
        let options = Options { setup: SetupOptions::default(), ..files.options().unwrap_or_default() };
        (set_keys(&options), published_keys(&files))
    };
    if LastKnownGood::read(setup.unit()).in_use().map(of_components) == Some(of_components(sources::read()?))
    {
        return repetition::confirm(setup, &Options::default());
    }
    if setup.host.is_master() {
        handle.block_on(retry(TURN_TIMEOUT, waiting::INTERVAL, async || {
            status::check_spared(setup, &setup.host.name).await
        }))?;
    }
    config::config(&ConfigCommand::Apply(ApplyFlags { force: false, plan }), steps, handle)
}

impl Wish {
    fn of(options: &Options) -> Result<Self> {
        let wrong = |why: &str| Err(Error::Refused(format!("{CONFIG}: {why}")));
        let given = &options.setup;
        let addresses = given.all_masters();
        if given.masters.is_empty() {
            return wrong(&format!("setup.masters is missing: see {}", manual::page("unattended.md")));
        }
        if BTreeSet::from_iter(&addresses).len() < addresses.len() {
            return wrong("setup lists an address twice: name each master or witness once");
        }
        let (secret, of_masters) = join_secret::parse(given.secret.as_deref().unwrap_or_default())?;
        let own = address_among_masters(given);
        let master = match (of_masters, own) {
            (Some(secret), Some(own)) => Some((Founders { secret, addresses }, own)),
            (None, None) => None,
            (Some(_), None) => {
                return wrong(
                    "setup.secret is that of masters, but this host has none of their addresses: list its address, \
                    or give it the workers' secret",
                );
            }
            (None, Some(_)) => {
                return wrong("setup lists this host as a master: give it the masters' secret");
            }
        };
        let others =
            given.masters.iter().filter(|master| Some(**master) != own).map(|master| url(*master, API_PORT));
        let urls = others.chain(options.endpoint.as_deref().map(endpoint_url).transpose()?).collect();
        Ok(Self { secret, master, is_witness: own.is_some_and(|own| given.witnesses.contains(&own)), urls })
    }

    /// The masters, if this host is the first of them.
    fn as_first(&self) -> Option<&Founders> {
        self.master.as_ref().filter(|(all, own)| all.addresses.first() == Some(own)).map(|(all, _)| all)
    }

    /// Deletes the uploaded keys once all listed masters have them, because pods can often read the secret.
    async fn end_masters_secret(&self) -> Result<()> {
        let Some((founders, own)) = &self.master else { return Ok(()) };
        let host = setup::read()?.host;
        let members = StoreClient::connect(&host.paths.pki(), *own).await?.masters().await?;
        if founders.addresses.iter().all(|listed| members.iter().any(|member| member.address == *listed)) {
            ca_transfer::delete_secret(&connect_locally(&host).await?).await?;
        }
        Ok(())
    }

    fn describe(&self) -> &'static str {
        match self.master {
            _ if self.as_first().is_some() => {
                "create a cluster once all other masters wait for it, or join theirs"
            }
            _ if self.is_witness => "wait for the cluster, and join it as a witness",
            Some(_) => "wait for the cluster, and join it as a master",
            None => "wait for the cluster, and join it as a worker",
        }
    }

    async fn wait(&self, limit: Duration, progress: &mut StepProgress) -> Result<Way> {
        let limit = if limit.is_zero() { Duration::MAX } else { limit };
        let mut found_at = None;
        let look = async || self.look(&mut found_at).await;
        let search = poll("the other hosts", limit, POLL_INTERVAL, progress, look);
        let waiting = self.master.as_ref().filter(|_| !setup::exists());
        tokio::select! {
            way = search => way,
            Some(Err(error)) = OptionFuture::from(waiting.map(|(all, own)| all.prove_waiting((*own, PORT).into()))) => Err(error),
        }
    }

    /// The error is the reason to wait. `found_at` is the time at which the cluster first answered.
    async fn look(&self, found_at: &mut Option<Instant>) -> std::result::Result<Way, String> {
        let clusters = rendezvous::clusters(&self.urls).await;
        if let Some((url, info, ca_hash)) =
            clusters.iter().find_map(|(url, info)| Some((url, info, self.secret.signed_ca(info)?)))
        {
            let waited = found_at.get_or_insert_with(Instant::now).elapsed();
            let earlier = self
                .master
                .iter()
                .flat_map(|(all, own)| all.addresses.iter().take_while(move |one| *one != own));
            let missing = earlier.filter(|one| info.members.iter().all(|member| member.address != **one));
            return match missing.zip(1..).last() {
                Some((other, count)) if waited < TURN_TIMEOUT * count => Err(format!("{other} joins first")),
                _ => Ok(Way::Join { url: (*url).clone(), ca_hash }),
            };
        }
        if let Some((url, _)) = clusters.first() {
            return Err(format!(
                "the cluster at {url} does not know this secret. Unless it is being created, check the secret, or run \
                 trireme token activate on a master"
            ));
        }
        let founders = self.as_first().ok_or("no master has a cluster yet")?;
        try_join_all(
            founders.addresses[1..].iter().map(|other| founders.check_waiting((*other, PORT).into())),
        )
        .await?;
        Ok(Way::Create)
    }
}
