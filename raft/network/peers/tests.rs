//! A real leader with scripted peers: which acknowledgements confirm a read, and how an interrupted
//! membership change is completed.

use super::*;
use crate::{
    consensus::{applier::Raft, local::Local, node::Node, pace::Pace, state_machine::StateMachine},
    identity::Identity,
    level,
    mvcc::command::Command,
    network::{
        frames::{Frames, frame, framed, next_frame, parse},
        messages::Refusal,
    },
    run::start,
    storage::{codec, log::Log},
};
use futures::SinkExt;
use openraft::{ChangeMembers, ServerState, async_runtime::watch::WatchReceiver};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::{
    net::TcpListener,
    sync::{Mutex, mpsc},
    time::{Instant, sleep, timeout},
};

const TIMEOUT: Duration = Duration::from_secs(10);
/// How long each answer takes.
const LATENCY: Duration = Duration::from_millis(5);

/// How a peer answers appends.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Answers {
    /// Answers arrive normally.
    Arrive,
    /// The answer to the next append with entries is held. Then the peer falls silent, as if it followed a
    /// new leader.
    OnTheirWay,
    /// The held answers are delivered.
    Arrived,
}

/// A peer that grants every vote and acknowledges every append.
struct Peer {
    url: String,
    answers: watch::Sender<Answers>,
    /// The number of held answers.
    held: watch::Sender<usize>,
    /// Answers wait while a test holds this lock.
    gate: Mutex<()>,
}

impl Peer {
    async fn start() -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let (answers, held) = (watch::Sender::new(Answers::Arrive), watch::Sender::new(0));
        let peer = Arc::new(Self { url, answers, held, gate: Mutex::new(()) });
        let serving = peer.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serving.clone().serve(framed(Box::new(stream))));
            }
        });
        peer
    }

    async fn serve(self: Arc<Self>, mut frames: Frames) {
        let mut held = Vec::new();
        let mut answers = self.answers.subscribe();
        loop {
            tokio::select! {
                request = next_frame(&mut frames) => {
                    let Ok(request) = request else { return };
                    let (id, request) = parse::<Request>(&request).unwrap();
                    let turns = *self.answers.borrow() != Answers::Arrive;
                    let silent = turns && *self.held.borrow() > 0;
                    match (answer(&request), request) {
                        (reply, Request::Append(append)) if turns && !append.entries.is_empty() => {
                            held.push((id, reply));
                            self.held.send_modify(|held| *held += 1);
                        }
                        (_, Request::Append(_)) if silent => {}
                        (reply, _) => {
                            drop(self.gate.lock().await);
                            sleep(LATENCY).await;
                            send(&mut frames, id, &reply).await;
                        }
                    }
                }
                _ = answers.changed() => {
                    if *answers.borrow_and_update() == Answers::Arrived {
                        for (id, reply) in held.drain(..) {
                            send(&mut frames, id, &reply).await;
                        }
                    }
                }
            }
        }
    }
}

async fn send(frames: &mut Frames, id: u64, reply: &Reply) {
    // The leader may be gone at the end of the test.
    let _ = frames.send(frame(id, &codec::encode(reply))).await;
}

fn answer(request: &Request) -> Reply {
    match request {
        Request::Vote(asked) | Request::PreVote(asked) => {
            Reply::Vote(VoteResponse::new(asked.vote, asked.last_log_id, true))
        }
        Request::Append(_) => Reply::Append(Appended::Success),
        _ => Reply::Done,
    }
}

/// Starts member 1 as the leader of the peers, which have IDs 2 and 3.
async fn leader(folder: &std::path::Path, peers: &[Arc<Peer>]) -> Arc<Local> {
    simulation::disk::Disk::default().mount(folder);
    let log = Log::open(&folder.join("log"), |_| {}).unwrap();
    let (machine, applier) = StateMachine::open(folder, level::NEWEST).unwrap();
    let transport = Arc::new(Transport::new(None).unwrap());
    let network = Peers::new(7, 1, machine.levels.clone(), transport, Handle::current());
    let config = openraft::Config {
        heartbeat_interval: 20,
        election_timeout_min: 2000,
        election_timeout_max: 3000,
        ..openraft::Config::default()
    };
    let disk_latency = log.disk_latency();
    let raft = Raft::new(1, Arc::new(config), network.clone(), log, applier).await.unwrap();
    let node = |url: &str| PeerNode { urls: vec![url.into()], joining: false };
    let others = (2u64..).zip(peers).map(|(id, peer)| (id, node(&peer.url)));
    let members: BTreeMap<u64, PeerNode> = others.chain([(1, node("http://127.0.0.1:1"))]).collect();
    raft.initialize(members).await.unwrap();
    raft.wait(Some(TIMEOUT)).state(ServerState::Leader, "it leads").await.unwrap();
    let pace = Pace::new(Duration::from_millis(20), Duration::from_secs(5));
    Arc::new(Local::new(&Identity::new(7, 1, 7), raft, machine, &network, disk_latency, pace))
}

/// A member must know the membership as soon as it has started. A peer that lost its data asks for the member
/// list, and would bootstrap a new cluster if the list were empty.
#[tokio::test]
async fn membership_is_known_immediately_after_startup() {
    let folder = tempfile::tempdir().unwrap();
    simulation::disk::Disk::default().mount(folder.path());
    for known in 0..2 {
        let (open, mut closed) = mpsc::channel(1);
        let log = Log::open(&folder.path().join("log"), |_| {}).unwrap();
        let (machine, applier) = StateMachine::open(folder.path(), level::NEWEST).unwrap();
        log.hold_guard(open.clone());
        machine.engine.hold_guard(open);
        let network = Peers::new(
            7,
            1,
            machine.levels.clone(),
            Arc::new(Transport::new(None).unwrap()),
            Handle::current(),
        );
        let raft = start(1, Arc::default(), network, log, applier).await.unwrap();
        assert_eq!(raft.metrics().borrow_watched().membership_config.nodes().count(), known);
        if known == 0 {
            let node = PeerNode { urls: vec!["http://127.0.0.1:1".into()], joining: false };
            raft.initialize(BTreeMap::from([(1_u64, node)])).await.unwrap();
        }
        raft.shutdown().await.unwrap();
        drop((raft, machine));
        timeout(TIMEOUT, closed.recv()).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn earlier_acknowledgements_do_not_confirm_a_read_index() {
    let folder = tempfile::tempdir().unwrap();
    let peers = [Peer::start().await, Peer::start().await];
    let leader = leader(folder.path(), &peers).await;
    timeout(TIMEOUT, leader.linearizable()).await.unwrap().unwrap();
    // Both peers acknowledge a write and then elect a new leader, whose writes the old leader does not know.
    peers.iter().for_each(|peer| _ = peer.answers.send_replace(Answers::OnTheirWay));
    let writer = leader.clone();
    tokio::spawn(async move { writer.propose([Command::Compact(1)].into_iter().collect()).await });
    for peer in &peers {
        timeout(TIMEOUT, peer.held.subscribe().wait_for(|held| *held > 0)).await.unwrap().unwrap();
    }
    let reader = leader.clone();
    let read = tokio::spawn(async move { reader.read_index().await });
    sleep(Duration::from_millis(50)).await;
    // The first answer commits the write, and the leader sends the commit index to the other peer. That
    // peer's old answer arrives afterwards.
    for peer in peers {
        peer.answers.send_replace(Answers::Arrived);
        sleep(Duration::from_millis(50)).await;
    }
    let read = timeout(TIMEOUT, read).await.unwrap().unwrap();
    assert_eq!(read, Err(Refusal::NotLeader), "no peer has answered a request sent after the read arrived");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_abandoned_joint_configuration_is_completed() {
    let folder = tempfile::tempdir().unwrap();
    let peers = [Peer::start().await, Peer::start().await];
    let leader = leader(folder.path(), &peers).await;
    // A leader accepts no membership change before its first entry is committed.
    timeout(TIMEOUT, leader.linearizable()).await.unwrap().unwrap();
    let is_half_done = || leader.membership().get_joint_config().len() > 1;
    let begun = async {
        while !is_half_done() {
            sleep(LATENCY / 5).await;
        }
    };
    // The first step cannot be committed without answers, so the second cannot begin, however late this
    // thread runs.
    let gates = (peers[0].gate.lock().await, peers[1].gate.lock().await);
    // Drop the change halfway, as happens when leadership moves. That of a single voter would have one step.
    tokio::select! {
        begun = timeout(TIMEOUT, begun) => begun.expect("the change begins"),
        done = leader.raft.change_membership(ChangeMembers::RemoveVoters(BTreeSet::from([2, 3])), false) => {
            panic!("nothing interrupted it: {done:?}")
        }
    }
    drop(gates);
    sleep(LATENCY * 20).await;
    assert!(is_half_done(), "openraft does not complete the change by itself");
    let (mut half, begun) = (None, Instant::now());
    while is_half_done() {
        assert!(begun.elapsed() < TIMEOUT, "the change was not completed");
        leader.leave_joint_config(&mut half).await;
        sleep(LATENCY).await;
    }
    assert_eq!(leader.voters(), BTreeSet::from([1]));
}

/// After a panic openraft records no error. The member must exit instead of refusing all requests.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_stops_when_its_raft_task_panics() {
    let folder = tempfile::tempdir().unwrap();
    let leader = leader(folder.path(), &[]).await;
    let (node, queues) = Node::new(leader.clone(), TIMEOUT);
    leader.raft.external_request(|_| panic!("a bug")).await.unwrap();
    let why = timeout(TIMEOUT, Box::pin(node.run(queues))).await.unwrap();
    assert!(why.contains("panicked"), "{why}");
}
