//! Three nodes on one Ethernet segment, in simulated time.

use super::*;
use crate::addresses::CONFIRMED_FOR;
use crate::addresses::candidates::{Candidates, Drawbacks};

const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 100));
const STEP: Duration = Duration::from_millis(10);
const STRANGER: Mac = Mac([9; 6]);

fn address(node: usize) -> IpAddr {
    [10, 0, 0, node as u8 + 1].into()
}

fn mac(node: usize) -> Mac {
    Mac([node as u8; 6])
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Api {
    Answers,
    Lost,
}

struct Node {
    api: Api,
    current_until: Option<Instant>,
    election: Election,
    view: View,
    neighbours: Neighbours,
    /// Frames pass only between nodes on the same side.
    side: u8,
}

struct Segment {
    nodes: Vec<Node>,
    now: Instant,
    has_stranger: bool,
    /// Everything but frames, with the node that it came from.
    events: Vec<(usize, Output)>,
}

impl Segment {
    fn new() -> Self {
        let node = |node| Node {
            api: Api::Answers,
            current_until: None,
            election: Election::new(ADDRESS, mac(node)),
            view: View { own: Some(address(node)), ..View::default() },
            neighbours: Neighbours::new(),
            side: 0,
        };
        let nodes = (0..3).map(node).collect();
        let mut segment = Self { nodes, now: Instant::now(), has_stranger: false, events: Vec::new() };
        (0..3).for_each(|viewer| segment.show(viewer, &[(0, false), (1, false), (2, false)]));
        segment
    }

    /// Sets the candidates that a node sees, each with whether it is cordoned.
    fn show(&mut self, viewer: usize, candidates: &[(usize, bool)]) {
        let one = |&(node, is_cordoned): &(usize, bool)| {
            (address(node), Drawbacks { is_cordoned, ..Drawbacks::default() })
        };
        let candidates = Candidates { services: Vec::new(), nodes: candidates.iter().map(one).collect() };
        self.nodes[viewer].view.addresses = [(ADDRESS, candidates)].into();
    }

    /// Lets time pass, and returns the holders.
    fn after(&mut self, milliseconds: u32) -> Vec<usize> {
        for _ in 0..milliseconds / 10 {
            self.now += STEP;
            let now = self.now;
            let due = self.nodes.iter_mut().enumerate().filter(|(_, node)| node.election.due <= now);
            let outputs: Vec<_> =
                due.map(|(index, node)| (index, node.election.tick(&node.view, now))).collect();
            outputs.into_iter().for_each(|(from, outputs)| self.perform(from, outputs));
        }
        (0..3).filter(|node| self.nodes[*node].election.is_holder()).collect()
    }

    fn perform(&mut self, from: usize, outputs: Vec<Output>) {
        for output in outputs {
            if output == Output::ConfirmView {
                let node = &mut self.nodes[from];
                node.current_until = (node.api == Api::Answers).then_some(self.now + CONFIRMED_FOR);
                continue;
            }
            let Output::Send(frame) = output else {
                self.events.push((from, output));
                continue;
            };
            for to in
                (0..3).filter(|to| *to != from && [Mac::BROADCAST, mac(*to)].contains(&frame.destination))
            {
                if self.nodes[to].side == self.nodes[from].side {
                    self.deliver(to, &frame);
                }
            }
            if self.has_stranger && frame.operation == Operation::Request {
                let (destination, target) = (mac(from), frame.sender);
                let operation = Operation::Reply;
                self.deliver(
                    from,
                    &Frame { destination, operation, sender_mac: STRANGER, sender: ADDRESS, target },
                );
            }
        }
    }

    fn deliver(&mut self, to: usize, frame: &Frame) {
        let node = &mut self.nodes[to];
        if frame.sender != ADDRESS {
            node.neighbours.insert(frame.sender, frame.sender_mac);
        }
        let is_current = node.current_until > Some(self.now);
        let outputs = node.election.receive(frame, &node.view, is_current, &node.neighbours, self.now);
        self.perform(to, outputs);
    }
}

#[test]
fn the_address_leaves_a_lost_node_and_has_one_holder_when_that_returns() {
    for phase in (0..2000).step_by(70) {
        let mut segment = Segment::new();
        assert_eq!(segment.after(10_000 + phase), [0]);
        assert_eq!(segment.events, [(0, Output::Acquired)]);
        segment.nodes[0].side = 1;
        let holders = segment.after(1550);
        assert!(holders.len() == 2 && segment.nodes[holders[1]].election.predecessor().is_some(), "{phase}");
        segment.after(phase * 3);
        segment.nodes[0].side = 0;
        let holders = segment.after(2100);
        segment.events.clear();
        assert_eq!(
            (holders.len(), segment.after(20_000), &segment.events[..]),
            (1, holders, &[][..]),
            "{phase}"
        );
    }
}

#[test]
fn a_restarted_node_does_not_take_the_address_back() {
    let mut segment = Segment::new();
    segment.after(5000);
    segment.nodes[0].side = 1;
    let successor = segment.after(5000)[1];
    segment.nodes[0] = Segment::new().nodes.remove(0);
    segment.events.clear();
    assert_eq!((segment.after(20_000), segment.events), (vec![successor], Vec::new()));
}

#[test]
fn a_better_node_takes_over_even_if_the_holder_has_a_stale_view() {
    for candidates in [&[(2, false), (1, true), (0, true)][..], &[(2, false)]] {
        let mut segment = Segment::new();
        segment.after(5000);
        (1..3).for_each(|viewer| segment.show(viewer, candidates));
        assert_eq!((segment.after(1500), segment.after(20_000)), (vec![2], vec![2]));
        assert_eq!(segment.events.len(), 3, "{:?}", segment.events);
    }
}

#[test]
fn the_only_candidate_answers_although_it_is_cordoned() {
    let mut segment = Segment::new();
    (0..3).for_each(|viewer| segment.show(viewer, &[(1, true)]));
    assert_eq!(segment.after(1000), [1]);
    segment.show(1, &[]);
    assert_eq!(segment.after(2100), [0; 0]);
}

#[test]
fn a_stranger_keeps_its_address_and_is_reported_once() {
    let mut segment = Segment::new();
    segment.after(10_000);
    segment.has_stranger = true;
    assert_eq!(segment.after(2100), [0; 0]);
    segment.events.clear();
    segment.after(30_000);
    assert_eq!(
        segment.events.iter().map(|(_, event)| *event).collect::<Vec<_>>(),
        [Output::Foreign(STRANGER); 3]
    );
    segment.has_stranger = false;
    assert_eq!(segment.after(1500).len(), 1);
}

#[test]
fn nodes_without_the_api_leave_the_address_to_the_new_pod_until_its_node_is_lost() {
    for stale in [&[(0, false)][..], &[(0, false), (1, false)], &[(0, false), (2, true)]] {
        let mut segment = Segment::new();
        (0..3).for_each(|viewer| segment.show(viewer, stale));
        assert_eq!(segment.after(5000), [0]);
        segment.nodes[..2].iter_mut().for_each(|node| node.api = Api::Lost);
        segment.show(2, &[(2, false)]);
        assert_eq!(segment.after(3000), [2], "{stale:?}");
        segment.events.clear();
        assert_eq!((segment.after(30_000), &segment.events[..]), (vec![2], &[][..]), "{stale:?}");
        segment.nodes[2].side = 1;
        assert_eq!(segment.after(1550).len(), 2, "{stale:?}");
    }
}

#[test]
fn the_address_stays_while_views_differ_and_no_node_has_the_api() {
    let mut segment = Segment::new();
    segment.after(5000);
    for node in 0..3 {
        segment.nodes[node].api = Api::Lost;
        segment.show(node, &[(node, false)]);
    }
    assert_eq!((segment.after(30_000), segment.events), (vec![0], vec![(0, Output::Acquired)]));
}
