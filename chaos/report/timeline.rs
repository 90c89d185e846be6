//! The timeline of one system: an SVG chart whose lanes share one time axis.
//!
//! Each lane is drawn in its own coordinates, with the start of the run at x = 0 and its upper edge at y = 0.

use std::collections::{BTreeMap, BTreeSet};

use maud::{Html, html};

use super::canvas::{Axis, BUCKET_WIDTH, BUCKETS, Scale, WIDTH, pack, rectangle};
use super::measure::{Elapsed, Gap, MILLISECOND, latency};
use super::summary::{Impact, Summary};
use crate::history::{History, LeaderRole, SECOND, Time, seconds};

/// The width of the lanes' titles, to the left of the axis.
const MARGIN: usize = 180;
const LANE_SPACING: usize = 10;
/// The height of a lane that has no vertical scale.
const BAND: usize = 16;
/// An upper estimate of the width of one character of a label.
const CHARACTER: usize = 7;
/// Faults have labels only if those fit into this many rows.
const LABELLED_ROWS: usize = 5;
/// The number of host colors in `page.css`.
const COLORS: usize = 6;

const LEADER_ROLES: [(LeaderRole, &str); 3] = [
    (LeaderRole::Store, "Store leader"),
    (LeaderRole::Scheduler, "Scheduler"),
    (LeaderRole::ControllerManager, "Controller manager"),
];
const DECADES: [(Time, &str); 4] =
    [(10 * MILLISECOND, "10 ms"), (100 * MILLISECOND, "100 ms"), (SECOND, "1 s"), (10 * SECOND, "10 s")];

struct Lane {
    title: &'static str,
    height: usize,
    content: Html,
}

pub(super) fn render(history: &History, summary: &Summary, axis: Axis) -> Html {
    let mut lanes = vec![faults(&summary.faults, axis)];
    lanes.extend(LEADER_ROLES.map(|(office, title)| leaders(history, office, title, axis)));
    lanes.push(write_gaps(history, axis));
    lanes.extend(requests(history, axis));
    lanes.extend(census(history, axis));
    lanes.push(events(history, summary, axis));

    let top = |index| lanes[..index].iter().map(|lane| lane.height + LANE_SPACING).sum::<usize>();
    let bottom = top(lanes.len());
    let shade = |fault: &Impact| rectangle(&axis.span(fault.start, fault.end), 0..bottom);
    html! {
        svg viewBox={ "-" (MARGIN) " -4 " (MARGIN + WIDTH + 24) " " (bottom + 22) } role="img"
            aria-label={ "Timeline of " (summary.name()) } {
            path.shade d=(summary.faults.iter().filter(|fault| fault.verified).map(shade).collect::<String>()) {}
            path.axis d={ "M0 " (bottom) "H" (WIDTH) } {}
            @for (x, label) in axis.ticks() {
                path.axis d={ "M" (x) " " (bottom) "v4" } {}
                text.time x=(x) y=(bottom + 16) { (label) }
            }
            @for (index, lane) in lanes.iter().enumerate() {
                g transform={ "translate(0 " (top(index)) ")" } {
                    text.lane x={ "-" (MARGIN) } y=(lane.height / 2 + 4) { (lane.title) }
                    (lane.content)
                }
            }
        }
    }
}

/// Renders the legend: the color of each host that was a leader, and the colors of the other marks.
pub(super) fn legend(history: &History) -> Html {
    let hosts: BTreeSet<_> = history.leaders.iter().filter_map(|leader| leader.host.as_ref()).collect();
    let marks = [("p50", "p50"), ("p99", "p99"), ("restart", "restart"), ("violation", "violation")];
    html! {
        ul.legend {
            @for host in hosts { li class=(color(history, host)) { (host) } }
            @for (class, label) in marks { li class=(class) { (label) } }
        }
    }
}

/// The CSS class of a host.
fn color(history: &History, host: &str) -> String {
    let index = history.setup.hosts.iter().position(|name| name == host);
    format!("host{}", index.unwrap_or_default() % COLORS)
}

fn faults(faults: &[Impact], axis: Axis) -> Lane {
    let label_width = |fault: &Impact| fault.kind.len() * CHARACTER;
    let label_x = |fault: &Impact| axis.x(fault.start).min(WIDTH.saturating_sub(label_width(fault)));
    let with_label = |fault| label_x(fault)..axis.x(fault.end).max(label_x(fault) + label_width(fault));
    let rows = pack(faults.iter().map(with_label));
    let labelled = rows.iter().all(|&row| row < LABELLED_ROWS);
    let (rows, pitch) =
        if labelled { (rows, 23) } else { (pack(faults.iter().map(|fault| fault.start..fault.end)), 10) };
    let content = html! {
        @for (fault, row) in faults.iter().zip(&rows) {
            @let bottom = (row + 1) * pitch;
            @if labelled { text.label x=(label_x(fault)) y=(bottom - 10) { (fault.kind) } }
            path class=(if fault.verified { "fault" } else { "unverified" })
                d=(rectangle(&axis.span(fault.start, fault.end), bottom - 7..bottom)) {
                title { (fault.kind) " " (fault.victims.join(", ")) (format!(" at {:.1} s", seconds(fault.start))) }
            }
        }
    };
    Lane { title: "Faults", height: rows.iter().max().map_or(BAND, |last| (last + 1) * pitch), content }
}

/// Bands in the color of the leading host. Where there was no leader, the lane is empty.
fn leaders(history: &History, office: LeaderRole, title: &'static str, axis: Axis) -> Lane {
    let mut changes: Vec<_> = history.leaders.iter().filter(|leader| leader.office == office).collect();
    changes.sort_by_key(|change| change.at);
    let ends = changes.iter().skip(1).map(|next| next.at).chain([history.end()]);
    let mut terms = BTreeMap::<_, Vec<_>>::new();
    for (change, end) in changes.iter().zip(ends) {
        if let Some(host) = &change.host {
            terms.entry(host).or_default().push(axis.span(change.at, end));
        }
    }
    let content = html! {
        @for (host, spans) in terms {
            @let bands: String = spans.iter().map(|span| rectangle(span, 0..BAND)).collect();
            path class=(color(history, host)) d=(bands) { title { (host) } }
            @for span in spans.iter().filter(|span| span.len() > (host.len() + 1) * CHARACTER) {
                text.host x=(span.start + 4) y="12" { (host) }
            }
        }
    };
    Lane { title, height: BAND, content }
}

fn write_gaps(history: &History, axis: Axis) -> Lane {
    let successes = Gap::Write.successes(history);
    let gaps: Vec<_> =
        (0..BUCKETS).map(|bucket| Some(successes.longest_gap(&axis.window(bucket))?.0)).collect();
    let scale = Scale { height: 72, range: 20 * MILLISECOND..30 * SECOND, logarithmic: true };
    let content = html! {
        (decades(&scale))
        path.gap d=(scale.bars(&gaps)) {}
        (tooltips(&gaps, &scale, 100 * MILLISECOND, |gap| Elapsed(gap).to_string()))
    };
    Lane { title: Gap::Write.title(), height: scale.height, content }
}

/// The latency and the failures of the requests, by the time at which they ended.
fn requests(history: &History, axis: Axis) -> [Lane; 2] {
    let buckets = axis.buckets(&history.calls, |call| call.end);
    let latencies = buckets.iter().map(|calls| latency(calls.iter().copied()));
    let time = |duration: Option<Elapsed>| duration.map(|duration| duration.0);
    let (p50, p99): (Vec<_>, Vec<_>) = latencies.map(|bucket| (time(bucket.p50), time(bucket.p99))).unzip();
    let failures = buckets.iter().map(|calls| calls.iter().filter(|call| call.failure().is_some()).count());
    let failures: Vec<_> = failures.map(|count| Some(count as u64)).collect();
    let scale = Scale { height: 92, range: MILLISECOND / 2..20 * SECOND, logarithmic: true };
    let content = html! {
        (decades(&scale))
        path.line.p99 d=(scale.line(&p99)) {}
        path.line.p50 d=(scale.line(&p50)) {}
        (tooltips(&p99, &scale, 100 * MILLISECOND, |p99| format!("p99 {}", Elapsed(p99))))
    };
    [
        Lane { title: "Request latency", height: scale.height, content },
        counts("Failed requests", "failed", &failures, 26),
    ]
}

/// Draws two lanes: the lowest number of Ready pods and the highest number of unready nodes in each bucket. A
/// bucket without a sample repeats the previous sample.
fn census(history: &History, axis: Axis) -> [Lane; 2] {
    let (mut pods, mut nodes, mut latest) = (Vec::new(), Vec::new(), None);
    let last = history.censuses.iter().map(|census| census.at).max().unwrap_or_default();
    for (bucket, mut censuses) in axis.buckets(&history.censuses, |census| census.at).into_iter().enumerate()
    {
        if censuses.is_empty() && axis.window(bucket).start < last {
            censuses.extend(latest);
        }
        latest = censuses.last().copied();
        pods.push(censuses.iter().map(|census| census.ready_pods as u64).min());
        nodes.push(censuses.iter().map(|census| census.unready_nodes.len() as u64).max());
    }
    [counts("Ready pods", "pods", &pods, 26), counts("Unready nodes", "nodes", &nodes, BAND)]
}

fn events(history: &History, summary: &Summary, axis: Axis) -> Lane {
    let restarts = axis.buckets(&history.restarts, |restart| restart.at);
    let content = html! {
        path.grid d={ "M0 8H" (WIDTH) } {}
        @for (bucket, restarts) in restarts.iter().enumerate().filter(|(_, restarts)| !restarts.is_empty()) {
            @let names: BTreeSet<_> = restarts.iter().map(|it| format!("{}/{}", it.host, it.component)).collect();
            circle.restart cx=(bucket * BUCKET_WIDTH) cy="8" r="3.5" { title { (Vec::from_iter(names).join(", ")) } }
        }
        @for (finding, _) in summary.violated() {
            @for violation in &finding.violations {
                path.violation d={ "M" (axis.x(violation.at)) " 1l7 7-7 7-7-7z" } { title { (finding.rule.name) } }
            }
        }
    };
    Lane { title: "Restarts, violations", height: BAND, content }
}

/// A lane of bars, with the largest count at its upper edge.
fn counts(title: &'static str, class: &str, values: &[Option<u64>], height: usize) -> Lane {
    let scale = Scale::fitting(values, height);
    let content = html! {
        path.grid d={ "M0 " (height) "H" (WIDTH) } {}
        text.value x="-6" y="8" { (values.iter().flatten().max().unwrap_or(&0)) }
        path class=(class) d=(scale.bars(values)) {}
        (tooltips(values, &scale, 1, |count| count.to_string()))
    };
    Lane { title, height, content }
}

/// Draws the grid lines of a logarithmic scale of durations.
fn decades(scale: &Scale) -> Html {
    html! {
        @for (duration, label) in DECADES.into_iter().filter(|(duration, _)| scale.range.contains(duration)) {
            path.grid d={ "M0 " (scale.y(duration)) "H" (WIDTH) } {}
            text.value x="-6" y=(scale.y(duration) + 3) { (label) }
        }
    }
}

/// One tooltip for each series of equal values that are at least `threshold`.
fn tooltips(values: &[Option<u64>], scale: &Scale, threshold: u64, text: impl Fn(u64) -> String) -> Html {
    let series = values.chunk_by(PartialEq::eq).scan(0, |x, equal| {
        let span = *x..*x + equal.len() * BUCKET_WIDTH;
        *x = span.end;
        Some((span, equal[0]))
    });
    html! {
        g.tooltips {
            @for (span, value) in series {
                @if let Some(value) = value.filter(|&value| value >= threshold) {
                    path d=(rectangle(&span, 0..scale.height)) { title { (text(value)) } }
                }
            }
        }
    }
}
