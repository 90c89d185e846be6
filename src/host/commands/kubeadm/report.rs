//! The findings about a cluster that is to be taken over.

use host_base::{Error, Result};

/// The findings, each a sentence with its remedy.
#[derive(Debug, Default)]
pub(crate) struct Report {
    /// Differences that the operator should know.
    pub(crate) notes: Vec<String>,
    /// Reasons to refuse the takeover.
    pub(crate) blockers: Vec<String>,
    /// The values of `--without`.
    without: Vec<String>,
}

impl Report {
    pub(crate) fn new(without: &[String]) -> Self {
        Self { without: without.to_vec(), ..Self::default() }
    }

    pub(crate) fn note(&mut self, text: impl Into<String>) {
        self.notes.push(text.into());
    }

    pub(crate) fn blocker(&mut self, text: impl Into<String>) {
        self.blockers.push(text.into());
    }

    /// Records something that cannot be taken over. It is an obstacle unless `--without` names it.
    pub(crate) fn unsupported(&mut self, name: &str, text: &str) {
        if self.without.iter().any(|accepted| accepted == name) {
            self.note(format!("Left out ({name}): {text}"))
        } else {
            self.blocker(format!("{text}. To leave this out, add --without {}", name.escape_debug()))
        }
    }

    /// Fails if there are obstacles.
    pub(crate) fn ensure_no_blockers(&self) -> Result<()> {
        if self.blockers.is_empty() {
            return Ok(());
        }
        let blockers = format_list(&self.blockers);
        Err(Error::Refused(format!("the cluster cannot be taken over:\n{}", blockers.trim_end())))
    }
}

/// Formats findings as a list.
pub(crate) fn format_list(findings: &[String]) -> String {
    findings
        .iter()
        .map(|text| format!("  - {}\n", text.replace(|c: char| c.is_control() && c != '\n', "?")))
        .collect()
}
