//! The Maintenance service: status, alarms, hashes, defragmentation, snapshots and leadership transfer.

use super::{
    errors, kv,
    member::{Member, VERSION},
};
use crate::{
    backup::file::Framing,
    consensus::{node::NodeError, state_machine::StateMachine},
    mvcc::command::{Alarm, AlarmKind, Command, Response as Response_},
    storage::snapshot::{self, SnapshotData},
};
use bytes::Bytes;
use etcd::pb;
use futures::{StreamExt, stream::BoxStream};
use openraft::async_runtime::watch::WatchReceiver;
use platform::threads;
use std::{io, sync::Arc};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

impl Member {
    /// The raised alarms of one kind, or all of them.
    async fn alarms(&self, kind: Option<pb::AlarmType>) -> Result<Vec<Alarm>, Status> {
        self.node.linearize().await?;
        let alarms = self.raised_alarms().into_iter();
        Ok(alarms.filter(|alarm| kind.is_none_or(|kind| alarm_type(alarm.kind) == kind)).collect())
    }

    async fn change_alarm(&self, alarm: Alarm, raise: bool) -> Result<Vec<Alarm>, Status> {
        match self.propose(Command::Alarm { alarm, raise }).await? {
            (_, Response_::Alarm(alarm)) => Ok(alarm.into_iter().collect()),
            (_, other) => Err(kv::unexpected(&other)),
        }
    }

    /// Disarms a member's alarms of one kind. An alarm for a full disk or for the quota stays while its cause does.
    async fn disarm(&self, kind: pb::AlarmType, member: u64) -> Result<Vec<Alarm>, Status> {
        let mut lifted = Vec::new();
        for alarm in self.alarms(Some(kind)).await?.into_iter().filter(|alarm| alarm.member == member) {
            lifted.extend(self.change_alarm(alarm, false).await?);
        }
        Ok(lifted)
    }

    async fn hash_at(&self, revision: i64) -> Result<(u32, i64, i64), Status> {
        let machine = self.node.local.machine.clone();
        let hashed = threads::blocking(move || machine.hash(revision)).await;
        Ok(hashed.flatten().map_err(NodeError::from)??)
    }

    fn status_response(&self) -> pb::StatusResponse {
        let metrics = self.node.local.raft.metrics().borrow_watched().clone();
        let (size, used) = self.sizes();
        let leader = self.node.leader();
        let mut errors: Vec<String> = Vec::new();
        if leader.is_none() {
            errors.push(errors::NO_LEADER.text.into());
        }
        for alarm in self.raised_alarms() {
            let kind = alarm_type(alarm.kind).as_str_name();
            errors.push(format!("memberID:{} alarm:{kind} ", alarm.member));
        }
        pb::StatusResponse {
            header: self.header_now(),
            version: VERSION.into(),
            db_size: i64::try_from(size).unwrap_or(i64::MAX),
            leader: leader.unwrap_or_default(),
            raft_index: metrics.local_committed.map_or(0, |id| id.index),
            raft_term: metrics.current_term,
            raft_applied_index: self.node.local.machine.applied(),
            errors,
            db_size_in_use: i64::try_from(used).unwrap_or(i64::MAX),
            is_learner: !self.node.local.voters().contains(&self.config.id),
        }
    }
}

fn alarm_type(kind: AlarmKind) -> pb::AlarmType {
    match kind {
        AlarmKind::NoSpace | AlarmKind::DiskFull => pb::AlarmType::Nospace,
        AlarmKind::Corrupt => pb::AlarmType::Corrupt,
    }
}

/// Streams the current state as a snapshot file.
async fn stream_snapshot(
    machine: Arc<StateMachine>,
    header: Option<pb::ResponseHeader>,
    replies: &mpsc::Sender<Result<pb::SnapshotResponse, Status>>,
) -> io::Result<()> {
    let estimate = machine.space().stored();
    let SnapshotData::Live(mut chunks) = snapshot::live(machine.engine.clone()).await?.snapshot else {
        return Err(io::Error::other("a live snapshot is not a file"));
    };
    let mut framing = Framing::default();
    // The total size is unknown until the end, so `remaining_bytes` is an estimate of at least 1.
    let send = async |blob: Bytes, remaining_bytes: u64| {
        replies.send(Ok(pb::SnapshotResponse { header, remaining_bytes, blob })).await.is_ok()
    };
    while let Some(chunk) = chunks.recv().await {
        let blob = framing.chunk(&chunk?)?;
        if !send(blob, estimate.saturating_sub(framing.bytes()).max(1)).await {
            return Ok(());
        }
    }
    send(framing.end(), 0).await;
    Ok(())
}

#[tonic::async_trait]
impl pb::maintenance_server::Maintenance for Member {
    async fn alarm(&self, request: Request<pb::AlarmRequest>) -> Result<Response<pb::AlarmResponse>, Status> {
        use pb::alarm_request::AlarmAction;
        self.require_leader(request.metadata())?;
        let request = request.into_inner();
        let unknown = || Status::invalid_argument("etcdserver: unknown alarm");
        let kind = pb::AlarmType::try_from(request.alarm).map_err(|_| unknown())?;
        let (member, wanted) = (request.member_id, (kind != pb::AlarmType::None).then_some(kind));
        let own = match kind {
            pb::AlarmType::None => None,
            pb::AlarmType::Nospace => Some(AlarmKind::NoSpace),
            pb::AlarmType::Corrupt => Some(AlarmKind::Corrupt),
        };
        let alarms = match (AlarmAction::try_from(request.action), own) {
            (Ok(AlarmAction::Get), _) => self.alarms(wanted).await?,
            (Ok(AlarmAction::Activate), Some(kind)) => {
                self.change_alarm(Alarm { kind, member }, true).await?
            }
            (Ok(AlarmAction::Deactivate), Some(_)) => self.disarm(kind, member).await?,
            (Ok(AlarmAction::Deactivate), None) => Vec::new(),
            _ => return Err(unknown()),
        };
        let to_message =
            |alarm: Alarm| pb::AlarmMember { member_id: alarm.member, alarm: alarm_type(alarm.kind).into() };
        let mut alarms: Vec<pb::AlarmMember> = alarms.into_iter().map(to_message).collect();
        alarms.sort_by_key(|alarm| (alarm.member_id, alarm.alarm));
        alarms.dedup();
        Ok(Response::new(pb::AlarmResponse { header: self.header_now(), alarms }))
    }

    async fn status(&self, _: Request<pb::StatusRequest>) -> Result<Response<pb::StatusResponse>, Status> {
        Ok(Response::new(self.status_response()))
    }

    /// A member reclaims space by itself. This does it now, without blocking reads or writes.
    async fn defragment(
        &self,
        _: Request<pb::DefragmentRequest>,
    ) -> Result<Response<pb::DefragmentResponse>, Status> {
        self.node.local.machine.reclaim().await.map_err(NodeError::from)?;
        Ok(Response::new(pb::DefragmentResponse { header: self.header_now() }))
    }

    async fn hash(&self, _: Request<pb::HashRequest>) -> Result<Response<pb::HashResponse>, Status> {
        let (hash, revision, _) = self.hash_at(0).await?;
        Ok(Response::new(pb::HashResponse { header: self.header(revision), hash }))
    }

    async fn hash_kv(
        &self,
        request: Request<pb::HashKvRequest>,
    ) -> Result<Response<pb::HashKvResponse>, Status> {
        let (hash, hash_revision, compact_revision) = self.hash_at(request.into_inner().revision).await?;
        let header = self.header_now();
        Ok(Response::new(pb::HashKvResponse { header, hash, compact_revision, hash_revision }))
    }

    type SnapshotStream = BoxStream<'static, Result<pb::SnapshotResponse, Status>>;

    async fn snapshot(
        &self,
        request: Request<pb::SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        self.require_leader(request.metadata())?;
        let (replies, stream) = mpsc::channel(2);
        let (machine, header) = (self.node.local.machine.clone(), self.header_now());
        tokio::spawn(async move {
            if let Err(error) = stream_snapshot(machine, header, &replies).await {
                // The client may have disconnected.
                let _ = replies.send(Err(NodeError::from(error).into())).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(stream).boxed()))
    }

    async fn move_leader(
        &self,
        request: Request<pb::MoveLeaderRequest>,
    ) -> Result<Response<pb::MoveLeaderResponse>, Status> {
        let target = request.into_inner().target_id;
        if self.node.leader() != Some(self.config.id) {
            return Err(errors::NOT_LEADER.into());
        }
        if !self.node.local.voters().contains(&target) {
            return Err(errors::BAD_TRANSFEREE.into());
        }
        if target != self.config.id {
            self.node.transfer_leadership(target).await?;
        }
        Ok(Response::new(pb::MoveLeaderResponse { header: self.header_now() }))
    }
}
