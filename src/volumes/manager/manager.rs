//! Runs the jobs for local volumes, on the master whose store member is the leader.
//!
//! The work needs no election of its own. Two masters that overlap do no harm: a kubelet creates a folder only once, and
//! each change of a volume or of a label names the state that it replaces.

use std::{fmt::Debug, hash::Hash, path::Path, sync::Arc, time::Duration};

use client::{Backoff, Change, Informer, Recorder, WorkQueue};
use cluster::{api, store_members::StoreClient};
use futures::StreamExt;
use host_base::{Error, Result};
use host_config::{
    components::{API_PORT, url},
    setup::Setup,
};
use k8s_openapi::{
    api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim},
    apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition,
};
use kube::{
    Api, ResourceExt,
    api::PartialObjectMeta,
    runtime::{WatchStreamExt, watcher},
};
use machine::{inventory, records::setup, sources};
use meta::rules::{
    local_volume::{self, BACKUPS, FILL},
    storage::{annotation, volume_name},
};
use serde_json::json;
use tokio::{sync::Notify, task::JoinSet};

use super::{
    backups::{self, Backups},
    context::Context,
    driver,
    notes::{BACKUP_REQUEST, FAILOVER_AFTER, MAX_LAG, RESTORE_IF_LOST, STANDBY, STATE},
    snapshot_api::{Content, Snapshot},
    snapshots, survey,
};

/// How often a master checks whether its store member is the leader.
pub const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// The number of snapshots that are taken at the same time.
const WORKERS: usize = 8;
const BACKOFF: Backoff = Backoff { first: Duration::from_secs(1), most: Duration::from_secs(60) };
/// A backup that fails has taken a snapshot, and may have read much of it.
const BACKUP_BACKOFF: Backoff = Backoff { first: Duration::from_secs(2), most: Duration::from_secs(600) };
/// The definition that `trireme volume enable-snapshots` creates last.
const LAST_DEFINITION: &str = "volumesnapshots.snapshot.storage.k8s.io";

#[derive(Clone)]
struct Queues {
    /// Wakes the driver of the state machine.
    changes: Arc<Notify>,
    snapshots: WorkQueue<snapshots::Job>,
    /// restic's jobs take turns, because it deletes nothing while a backup runs.
    backups: WorkQueue<backups::Job>,
    /// The nodes whose annotation [`BACKUPS`] is not `planned`.
    nodes: WorkQueue<String>,
    planned: Option<&'static str>,
}

/// Waits until this master's store member is the leader, and manages the volumes until another one is, or the
/// backup options or the credentials change.
pub async fn run() -> Result<()> {
    let setup = setup::read()?;
    let kubeconfig = setup.host.paths.admin_conf();
    tokio::select! {
        biased;
        () = client::wait_for_renewal(&kubeconfig) => Ok(()),
        result = Box::pin(manage(&setup, &kubeconfig)) => result,
    }
}

async fn manage(setup: &Setup, kubeconfig: &Path) -> Result<()> {
    let mut store = StoreClient::connect(&setup.host.paths.pki(), setup.host.address).await?;
    while leads(&mut store).await? != Some(true) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    // Copies go to this master's API server, because a load balancer ends connections that are silent for long.
    let config = api::with_server(api::config(kubeconfig).await?, &url(setup.host.address, API_PORT))?;
    let client = client::Client::new(config, "trireme-volumes").map_err(Error::api("set up a client"))?;
    let options = sources::current_options().backup;
    let keep = options.policy(&setup.cluster.settings).archive.unwrap_or_default();
    let queues = Queues {
        changes: Arc::default(),
        snapshots: WorkQueue::new(BACKOFF),
        backups: WorkQueue::new(BACKUP_BACKOFF),
        nodes: WorkQueue::new(BACKOFF),
        planned: backups::planned_claims(&options),
    };
    let mut tasks = JoinSet::new();
    let context = Arc::new(watch_volumes(setup, client, &queues, &mut tasks));
    let backups = Arc::new(Backups::new(context.clone(), options.clone(), queues.backups.clone()));
    tasks.spawn(driver::run(context.clone(), queues.changes.clone(), queues.backups.clone(), keep));
    tasks.spawn(work(context.clone(), queues.backups, move |job| backups.clone().perform(job)));
    let own = context.clone();
    tasks.spawn(work(context.clone(), queues.nodes, move |node| {
        backups::annotate_node(own.kube(), node, queues.planned)
    }));
    for _ in 0..WORKERS {
        let own = context.clone();
        let perform = move |job| snapshots::perform(own.clone(), job, keep);
        tasks.spawn(work(context.clone(), queues.snapshots.clone(), perform));
    }
    tasks.spawn(watch_snapshots(context.kube(), queues.snapshots));
    let mut history = 0;
    // An election that this member wins again does not interrupt the copies.
    while leads(&mut store).await? != Some(false)
        && json!(sources::current_options().backup) == json!(options)
    {
        // A new history closes the volumes to pods, and changes no object.
        if std::mem::replace(&mut history, client::history_start()) != history {
            queues.changes.notify_one();
        }
        if let Some(ended) = tasks.try_join_next() {
            ended.map_err(Error::api("manage the local volumes"))?;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Whether the member is the leader; `None` if there is none.
async fn leads(store: &mut StoreClient) -> Result<Option<bool>> {
    let status = store.status().await?;
    if status.leader == 0 {
        return Ok(None);
    }
    Ok(Some(status.header.is_some_and(|header| header.member_id == status.leader)))
}

impl Queues {
    fn on_volume(&self, change: &Change<PersistentVolume>) {
        if local_volume::folder(change.latest()).is_none() {
            return;
        }
        let has_news = change.differs(|volume| {
            (&volume.spec, [FILL, STATE, RESTORE_IF_LOST].map(|key| annotation(&volume.metadata, key)))
        });
        if has_news {
            self.changes.notify_one();
        }
        // The note of a failure must not cut its back-off short.
        if has_news || change.differs(|volume| annotation(&volume.metadata, BACKUP_REQUEST)) {
            self.backups.add(backups::Job::Backup(change.latest().name_any()));
        }
    }

    fn on_claim(&self, change: &Change<PersistentVolumeClaim>) {
        let claim = change.latest();
        if change.differs(|claim| {
            (
                volume_name(claim),
                [FAILOVER_AFTER, STANDBY, MAX_LAG].map(|key| annotation(&claim.metadata, key)),
                local_volume::is_created(claim),
            )
        }) {
            self.changes.notify_one();
        }
        if let Some(name) = volume_name(claim) {
            self.backups.add(backups::Job::Backup(name.into()));
        }
        if snapshots::is_held(claim) {
            let namespace = claim.namespace().unwrap_or_default();
            self.snapshots.add(snapshots::Job::Source { namespace, claim: claim.name_any() });
        }
    }

    fn on_node(&self, change: &Change<Node>) {
        if annotation(&change.latest().metadata, BACKUPS) != self.planned {
            self.nodes.add(change.latest().name_any());
        }
        let state = |node| survey::readiness(node).map(|condition| &condition.status);
        if change
            .differs(|node| (&node.spec, state(node), node.status.as_ref().map(|status| &status.node_info)))
        {
            self.changes.notify_one();
        }
    }
}

fn watch_volumes(setup: &Setup, client: client::Client, queues: &Queues, tasks: &mut JoinSet<()>) -> Context {
    let all = watcher::Config::default;
    let [volumes, claims, nodes] = std::array::from_fn(|_| queues.clone());
    Informer::start(Api::all(client.kube()), all(), tasks, move |change| nodes.on_node(&change));
    Context {
        volumes: Informer::start(Api::all(client.kube()), all(), tasks, move |change| {
            volumes.on_volume(&change)
        }),
        claims: Informer::start(Api::all(client.kube()), all(), tasks, move |change| {
            claims.on_claim(&change)
        }),
        recorder: Recorder::new(&client, "trireme-volumes", "", tasks),
        kubelet_authority: inventory::read(&setup.cluster, &setup.host).kubelet_authority(&setup.host),
        client,
    }
}

/// Watches snapshots and their contents, as soon as the cluster has these kinds.
async fn watch_snapshots(client: kube::Client, queue: WorkQueue<snapshots::Job>) {
    use snapshots::Job;

    let definitions = Api::<PartialObjectMeta<CustomResourceDefinition>>::all(client.clone());
    let only = watcher::Config::default().fields(&format!("metadata.name={LAST_DEFINITION}"));
    let mut defined = watcher(definitions, only).default_backoff().applied_objects().boxed();
    while !matches!(defined.next().await, Some(Ok(_))) {}
    drop(defined);
    let mut tasks = JoinSet::new();
    let for_contents = queue.clone();
    let on_snapshot = move |change: Change<Snapshot>| {
        let snapshot = change.latest();
        if let Some(claim) = snapshot.spec.source.persistent_volume_claim_name.clone() {
            queue.add(Job::Source { namespace: snapshot.namespace().unwrap_or_default(), claim });
        }
        if change.differs(|snapshot| (snapshot.uid(), snapshot.metadata.generation)) {
            queue.add(Job::Snapshot {
                namespace: snapshot.namespace().unwrap_or_default(),
                name: snapshot.name_any(),
            });
            change.both().for_each(|snapshot| queue.add(Job::Content(snapshots::content_name(snapshot))));
        }
    };
    let on_content = move |change: Change<Content>| {
        let owner = change.latest().spec.volume_snapshot_ref.clone();
        for_contents.add(Job::Snapshot {
            namespace: owner.namespace.unwrap_or_default(),
            name: owner.name.unwrap_or_default(),
        });
        if change.differs(|content| {
            (content.uid(), content.metadata.generation, &content.metadata.deletion_timestamp)
        }) {
            for_contents.add(Job::Content(change.latest().name_any()));
        }
    };
    Informer::start(Api::all(client.clone()), watcher::Config::default(), &mut tasks, on_snapshot);
    Informer::start(Api::all(client), watcher::Config::default(), &mut tasks, on_content);
    tasks.join_all().await;
}

/// Performs the jobs of a queue, one at a time. `perform` returns when its job is due again.
async fn work<J, F>(context: Arc<Context>, queue: WorkQueue<J>, perform: impl Fn(J) -> F)
where
    J: Clone + Debug + Hash + Ord + Send + 'static,
    F: Future<Output = Result<Option<Duration>>>,
{
    tokio::join!(context.volumes.synced(), context.claims.synced());
    loop {
        let job = queue.get().await;
        match driver::or_panic(Box::pin(perform(job.clone()))).await {
            Ok(again) => {
                queue.forget(&job);
                again.into_iter().for_each(|delay| queue.add_after(job.clone(), delay));
            }
            Err(error) => {
                if queue.failures(&job) == 0 {
                    tracing::warn!(
                        ?job,
                        error = error.with_cause(),
                        "a job for local volumes has failed, and is retried"
                    );
                }
                queue.add_rate_limited(job.clone());
            }
        }
        queue.done(&job);
    }
}
