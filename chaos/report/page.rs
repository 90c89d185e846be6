//! `report.html`: one page that needs no network and no JavaScript.
//!
//! The verdict and the headline figures come first, then the timelines, rules, violations and faults.

use maud::{DOCTYPE, Html, html};

use super::canvas::Axis;
use super::measure::{Distribution, Gap, counted, grouped, or_dash};
use super::summary::{AFTERMATH, Status, Summary, Verdict};
use super::timeline;
use crate::history::{History, seconds};
use crate::rules::Finding;

#[rustfmt::skip]
const DEFINITIONS: [(&str, &str); 7] = [
    ("Write gap", "A success is a write that any API server acknowledged."),
    ("Client gap", "A success is an answer through the load balancer. The client with the longest gap counts."),
    ("Scheduler, controller gap", "A success is a successful probe. Probes run about every 100 ms."),
    ("Failed, cut", "Requests through the load balancer that failed, and those that lost their connection."),
    ("Requests", "All requests, also those sent to one master directly. Failures are counted at the load-balanced endpoint; latency excludes them."),
    ("Healed after", "The time from the end of the last fault until the desired state was observed."),
    ("Timeline", "A bar shows the worst value in its interval; failed requests are counted per interval."),
];

/// The history of a system, with its summary.
type Run<'a> = (&'a History, &'a Summary);

pub(super) fn render(trireme: Run<'_>, upstream: &[Run<'_>]) -> String {
    let runs = [&[trireme], upstream].concat();
    let systems: Vec<_> = runs.iter().map(|&(_, summary)| summary).collect();
    let axis = Axis::new(runs.iter().map(|(history, _)| history.end()).max().unwrap_or_default());
    let (_, trireme) = trireme;
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (trireme.verdict) ": chaos run, seed " (trireme.setup.seed) }
                style { (Html::from_already_escaped_const(include_str!("page.css"))) }
            }
            body {
                (verdict(trireme))
                (figures(&systems))
                @for (history, summary) in runs {
                    section {
                        div.heading { h2 { "Timeline: " (summary.name()) } (timeline::legend(history)) }
                        (timeline::render(history, summary, axis))
                    }
                }
                (rules(trireme, &systems))
                @for summary in &systems { (violations(summary)) }
                @for summary in &systems { (faults(summary)) }
                (definitions())
            }
        }
    };
    page.into_string()
}

fn verdict(trireme: &Summary) -> Html {
    let setup = &trireme.setup;
    html! {
        header class=(if trireme.verdict == Verdict::Pass { "pass" } else { "fail" }) {
            strong { (trireme.verdict) }
            div {
                h1 { (trireme.conclusion()) }
                p { code { (setup.command) } " · seed " (setup.seed) " · " (setup.version) " · " (setup.layout()) }
                @for (Finding { rule, .. }, _) in trireme.violated() {
                    a.badge.bad href={ "#" (rule.name) } { (rule.name) } " "
                }
            }
        }
    }
}

/// The headline figures, with one row for each system.
fn figures(systems: &[&Summary]) -> Html {
    let percentiles =
        |of: &Distribution| html! { td { b { (or_dash(of.p99)) } small { "p50 " (or_dash(of.p50)) } } };
    html! {
        section {
            table.figures {
                tr {
                    th { "System" } th { "Rules broken" } th { "Faults" } th { "Requests" } th { "Latency, p99" }
                    @for gap in Gap::ALL { th { (gap.title()) ", p99" } }
                    th { "Healed after" }
                }
                @for system in systems {
                    @let (broken, requests) = (system.rules(Status::Broken), &system.requests);
                    tr {
                        td { strong { (system.name()) } small { (system.setup.version) } }
                        td { b.bad[broken > 0] { (broken) } small { "of " (system.findings.len()) } }
                        td { b { (system.verified()) } small { "of " (system.setup.planned) " planned" } }
                        td { b { (grouped(requests.total)) } small { (grouped(requests.failed_through_balancer)) " failed at the endpoint" } }
                        (percentiles(&requests.latency))
                        @for gaps in system.gaps.values() { (percentiles(gaps)) }
                        td { b { (or_dash(system.healed)) } small { "from last fault" } }
                    }
                }
            }
            small { "A gap is the longest time without progress around a fault, including time without a quorum." }
        }
    }
}

/// The rules, with one column for each system. All systems have the same rules in the same order.
fn rules(trireme: &Summary, systems: &[&Summary]) -> Html {
    html! {
        section {
            h2 { "Rules" }
            table.rules {
                tr { th { "Rule" } @for system in systems { th { (system.name()) } } }
                @for (index, (Finding { rule, .. }, _)) in trireme.findings.iter().enumerate() {
                    tr {
                        td {
                            strong { (rule.name) }
                            small { (rule.about) @if !rule.promised_upstream { " (Upstream does not promise this.)" } }
                        }
                        @for (finding, status) in systems.iter().filter_map(|system| system.findings.get(index)) {
                            td {
                                (badge(*status))
                                small {
                                    @if finding.count > 0 { (counted(finding.count, "violation")) " in " }
                                    (counted(finding.checked, "observation"))
                                }
                            }
                        }
                    }
                }
            }
        }
    }
}

fn badge(status: Status) -> Html {
    html! { span.badge.good[status == Status::Held].bad[status == Status::Broken] { (status.label()) } }
}

fn violations(summary: &Summary) -> Html {
    html! {
        @for (finding, status) in summary.violated() {
            section id=[(!summary.setup.upstream).then_some(finding.rule.name)] {
                h2 { "Violations of " (finding.rule.name) ": " (summary.name()) " " (badge(*status)) }
                @for (index, violation) in finding.violations.iter().enumerate() {
                    details open[index == 0] {
                        summary { (format!("At {:.3} s: ", seconds(violation.at))) (violation.message) }
                        @if !violation.evidence.is_empty() { pre { (violation.evidence.join("\n")) } }
                    }
                }
                @if finding.count > finding.violations.len() {
                    small { "These are the first " (finding.violations.len()) " of " (grouped(finding.count)) "." }
                }
            }
        }
    }
}

fn faults(summary: &Summary) -> Html {
    html! {
        section {
            details open[!summary.setup.upstream] {
                summary { h2 { "Faults: " (summary.name()) } }
                table.faults {
                    tr {
                        th { "Fault" } th { "Victims" } th { "Proof" } th { "Time" }
                        @for gap in Gap::ALL { th { (gap.title()) } }
                        th { "Failed" } th { "Cut" }
                    }
                    @for fault in &summary.faults {
                        tr {
                            td { (fault.kind) }
                            td { (fault.victims.join(", ")) }
                            td { @if !fault.verified { span.badge { "not verified" } " " } (fault.proof) }
                            td { (format!("{:.1}–{:.1} s", seconds(fault.start), seconds(fault.end))) }
                            @for gap in Gap::ALL { td { (or_dash(fault.gaps.get(&gap).copied())) } }
                            td { (grouped(fault.failed_requests)) }
                            td { (grouped(fault.connections_cut)) }
                        }
                    }
                }
            }
        }
    }
}

fn definitions() -> Html {
    html! {
        section {
            h2 { "Definitions" }
            dl {
                dt { "Gap" }
                dd {
                    "The longest interval between two consecutive successes that overlaps a verified fault or "
                    "the " (seconds(AFTERMATH)) " s after it. Percentiles are taken over the faults. Faults "
                    "that overlap can share a gap."
                }
                @for (term, meaning) in DEFINITIONS { dt { (term) } dd { (meaning) } }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::example::{self, PROMISED};
    use super::*;

    #[test]
    fn text_from_the_cluster_is_escaped() {
        let mut history = example::history(1);
        history.faults[0].kind = "<script>".into();
        let page =
            render((&history, &Summary::new(&history, vec![example::broken(PROMISED, "<script>")])), &[]);
        assert!(page.contains("<pre>&lt;script&gt;</pre>") && !page.contains("<script>"));
    }

    #[test]
    fn an_hour_of_three_systems_fits_into_a_megabyte() {
        let history = example::history(360);
        let run = (&history, &Summary::new(&history, vec![]));
        let size = render(run, &[run, run]).len();
        assert!(size < 1_000_000, "{size} bytes");
    }
}
