//! Runs the jobs for local volumes, on the master whose store member is the leader.
//!
//! The work needs no election of its own. Two masters that overlap do no harm: a kubelet creates a folder only once, and
//! each change of a volume has its resourceVersion.

use std::{sync::Arc, time::Duration};

use client::{Backoff, Change, Informer, Recorder, WorkQueue};
use futures::StreamExt;
use k8s_openapi::{
    api::core::v1::{PersistentVolume, PersistentVolumeClaim},
    apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition,
};
use kube::{
    Api, ResourceExt,
    api::PartialObjectMeta,
    runtime::{WatchStreamExt, watcher},
};
use meta::rules::{
    local_volume::{self, FILL},
    storage::{annotation, volume_name},
};
use serde_json::json;
use tokio::task::JoinSet;

use super::{
    backups,
    context::Context,
    fill,
    notes::{LAST_BACKUP, RESTORE_IF_LOST},
    snapshot_api::{Content, Snapshot},
    snapshots,
};
use crate::{
    Error, Result,
    backup::options::BackupOptions,
    cluster::{api, store_members::StoreClient},
    config::{
        components::{API_PORT, url},
        options::Options,
        setup::Setup,
    },
};

/// How often a master checks whether its store member is the leader.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// The number of copies that run at the same time, beside one backup.
const WORKERS: usize = 8;
const BACKOFF: Backoff = Backoff { first: Duration::from_secs(1), most: Duration::from_secs(60) };
/// A backup that fails has taken a snapshot, and may have read much of it.
const BACKUP_BACKOFF: Backoff = Backoff { first: Duration::from_secs(2), most: Duration::from_secs(600) };
/// The definition that `trireme volume enable-snapshots` creates last.
const LAST_DEFINITION: &str = "volumesnapshots.snapshot.storage.k8s.io";

#[derive(Clone, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
enum Job {
    Fill(String),
    Backup(String),
    Expire,
    Snapshot { namespace: String, name: String },
    Content(String),
}

#[derive(Clone)]
struct Queues {
    copies: WorkQueue<Job>,
    /// restic's jobs take turns, because it deletes nothing while a backup runs.
    backups: WorkQueue<Job>,
}

/// Waits until this master's store member is the leader, and manages the volumes until another one is, or the
/// backup options change.
pub(crate) async fn run() -> Result<()> {
    let setup = Setup::read()?;
    let mut store = StoreClient::connect(&setup.host.paths.config.join("pki"), setup.host.address).await?;
    while leads(&mut store).await? != Some(true) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    // Copies go to this master's API server, because a load balancer ends connections that are silent for long.
    let mut config = api::config(&setup.host.paths.config.join("admin.conf")).await?;
    config.cluster_url = url(setup.host.address, API_PORT).parse().map_err(Error::api("call the API"))?;
    let client = client::Client::new(config, "trireme-volumes").map_err(Error::api("set up a client"))?;
    let (mut tasks, options) = (JoinSet::new(), Options::current().backup);
    let queues = Queues { copies: WorkQueue::new(BACKOFF), backups: WorkQueue::new(BACKUP_BACKOFF) };
    let keep = options.policy(&setup.cluster.settings).archive.unwrap_or_default();
    let context = watch_volumes(client, &queues, &mut tasks);
    let manager = Arc::new(Manager { context, options, keep });
    queues.backups.add_after(Job::Expire, manager.expiry_interval().min(Duration::from_secs(600)));
    for queue in std::iter::repeat_n(&queues.copies, WORKERS).chain([&queues.backups]) {
        tasks.spawn(manager.clone().work(queue.clone()));
    }
    tasks.spawn(watch_snapshots(manager.context.kube(), queues.copies));
    // An election that this member wins again does not interrupt the copies.
    while leads(&mut store).await? != Some(false)
        && json!(Options::current().backup) == json!(manager.options)
    {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Whether the member is the leader; `None` if there is none.
async fn leads(store: &mut StoreClient) -> Result<Option<bool>> {
    let status = store.status().await?;
    Ok((status.leader != 0).then(|| status.header.is_some_and(|header| header.member_id == status.leader)))
}

fn watch_volumes(client: client::Client, queues: &Queues, tasks: &mut JoinSet<()>) -> Context {
    let queues = queues.clone();
    let wake = move |name: &str| {
        queues.copies.add(Job::Fill(name.into()));
        queues.backups.add(Job::Backup(name.into()));
    };
    let wake_volume = wake.clone();
    let on_volume = move |change: Change<PersistentVolume>| {
        // The note of a failure must not cut its back-off short.
        let has_news = change.differs(|volume| {
            [FILL, LAST_BACKUP, RESTORE_IF_LOST].map(|key| annotation(&volume.metadata, key))
        });
        if local_volume::folder(change.latest()).is_some()
            && (has_news || change.differs(|volume| &volume.spec))
        {
            wake_volume(&change.latest().name_any());
        }
    };
    let on_claim = move |change: Change<PersistentVolumeClaim>| {
        wake(
            &volume_name(change.latest())
                .map_or_else(|| local_volume::volume_name(change.latest()), str::to_owned),
        );
    };
    let all = watcher::Config::default;
    Context {
        volumes: Informer::start(Api::all(client.kube()), all(), tasks, on_volume),
        claims: Informer::start(Api::all(client.kube()), all(), tasks, on_claim),
        recorder: Recorder::new(&client, "trireme-volumes", "", tasks),
        absent: parking_lot::Mutex::default(),
        client,
    }
}

/// Watches snapshots and their contents, as soon as the cluster has these kinds.
async fn watch_snapshots(client: kube::Client, queue: WorkQueue<Job>) {
    let definitions = Api::<PartialObjectMeta<CustomResourceDefinition>>::all(client.clone());
    let only = watcher::Config::default().fields(&format!("metadata.name={LAST_DEFINITION}"));
    let mut defined = watcher(definitions, only).default_backoff().applied_objects().boxed();
    while !matches!(defined.next().await, Some(Ok(_))) {}
    drop(defined);
    let (mut tasks, for_contents) = (JoinSet::new(), queue.clone());
    let on_snapshot = move |change: Change<Snapshot>| {
        let snapshot = change.latest();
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

struct Manager {
    context: Context,
    options: BackupOptions,
    /// How long a node keeps the data of a deleted snapshot.
    keep: Duration,
}

impl Manager {
    async fn work(self: Arc<Self>, queue: WorkQueue<Job>) {
        tokio::join!(self.context.volumes.synced(), self.context.claims.synced());
        loop {
            let job = queue.get().await;
            match Box::pin(self.perform(&job)).await {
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

    /// Returns when the job is due again.
    async fn perform(&self, job: &Job) -> Result<Option<Duration>> {
        let context = &self.context;
        match job {
            Job::Fill(name) | Job::Backup(name) => {
                let Some(bound) = context.bound(name) else { return Ok(None) };
                let (reason, done) = match job {
                    Job::Fill(_) => ("CopyFailed", Box::pin(fill::reconcile(context, &bound)).await),
                    _ => ("BackupFailed", backups::reconcile(context, &self.options, &bound).await),
                };
                if let Some(error) = done.as_ref().err().filter(|error| !is_conflict(error)) {
                    context.report(&bound, reason, error).await;
                }
                done
            }
            Job::Expire if self.options.volume_interval().is_none() => Ok(None),
            Job::Expire => backups::expire(context, self.options.volume_retention())
                .await
                .map(|()| Some(self.expiry_interval())),
            Job::Snapshot { namespace, name } => snapshots::reconcile(context, namespace, name).await,
            Job::Content(name) => snapshots::reconcile_content(context, name, self.keep).await.map(|()| None),
        }
    }

    fn expiry_interval(&self) -> Duration {
        (self.options.volume_retention() / 4).clamp(Duration::from_secs(10), Duration::from_secs(24 * 3600))
    }
}

/// Whether a write has failed because the cache was behind.
fn is_conflict(error: &Error) -> bool {
    matches!(error, Error::Api { source, .. } if source.downcast_ref::<client::RequestError>().is_some_and(|error| error.code() == Some(409)))
}
