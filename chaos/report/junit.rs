//! `junit.xml`: one test case for each rule.
//!
//! Upstream's results are left out, because a CI system would count their failures against Trireme.

use maud::{Html, html};

use super::measure::counted;
use super::summary::{Status, Summary};
use crate::history::seconds;
use crate::rules::Finding;

pub(super) fn render(summary: &Summary) -> String {
    let (failures, skipped) = (summary.rules(Status::Broken), summary.rules(Status::Unobserved));
    let setup = &summary.setup;
    let document = html! {
        (Html::from_already_escaped_const(r#"<?xml version="1.0" encoding="UTF-8"?>"#))
        testsuites {
            testsuite name="chaos" tests=(summary.findings.len()) failures=(failures) errors="0" skipped=(skipped) {
                properties {
                    property name="command" value=(setup.command) {}
                    property name="seed" value=(setup.seed) {}
                    property name="version" value=(setup.version) {}
                    property name="layout" value=(setup.layout()) {}
                }
                @for (finding, status) in &summary.findings {
                    testcase classname="chaos" name=(finding.rule.name) {
                        @match status {
                            Status::Held => {}
                            Status::Unobserved | Status::NotPromised => skipped message=(status.label()) {}
                            Status::Broken => failure message=(message(finding)) { (details(finding)) }
                        }
                    }
                }
            }
        }
    };
    document.into_string().replace(is_forbidden, "\u{fffd}")
}

fn message(finding: &Finding) -> String {
    format!("{}: {}", counted(finding.count, "violation"), finding.rule.about)
}

fn details(finding: &Finding) -> String {
    let lines = finding.violations.iter().flat_map(|violation| {
        let heading = format!("at {:.3} s: {}\n", seconds(violation.at), violation.message);
        [heading].into_iter().chain(violation.evidence.iter().map(|line| format!("  {line}\n")))
    });
    lines.collect()
}

/// Whether XML 1.0 forbids the character even when it is escaped. Evidence from logs can contain such characters.
fn is_forbidden(character: char) -> bool {
    !matches!(character, '\t' | '\n' | '\r' | ' '..='\u{fffd}' | '\u{10000}'..)
}

#[cfg(test)]
mod tests {
    use super::super::example::{self, NOT_PROMISED, PROMISED};
    use super::*;

    #[test]
    fn a_broken_rule_is_a_failure_in_valid_xml() {
        let unobserved =
            Finding { checked: 0, violations: vec![], count: 0, ..example::broken(NOT_PROMISED, "") };
        let findings = vec![example::broken(PROMISED, "<a> & \x1b[0m"), unobserved];
        let xml = render(&Summary::new(&example::history(1), findings));
        assert!(xml.contains(r#"tests="2" failures="1" errors="0" skipped="1""#), "{xml}");
        assert!(xml.contains("at 1.000 s: &lt;a&gt; &amp; \u{fffd}[0m\n"), "{xml}");
    }
}
