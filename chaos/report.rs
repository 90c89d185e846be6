//! The report of a chaos run: a verdict, and the measurements behind it.
//!
//! Each history is judged and measured once, into a `summary`. The terminal text, `report.json`, `junit.xml` and
//! `report.html` all present these summaries. Only Trireme's history decides the verdict.

mod canvas;
#[cfg(test)]
mod example;
mod junit;
mod measure;
mod page;
mod summary;
mod terminal;
mod timeline;

use std::path::{Path, PathBuf};
use std::{fmt, fs};

use serde::Serialize;

use crate::history::History;
use crate::{Error, Result, rules};
use summary::{Summary, Verdict};

/// The history files of a run: Trireme's, upstream's with its default timers, and upstream's with Trireme's
/// timers. Only the first is required.
pub(crate) const HISTORIES: [&str; 3] =
    ["history.jsonl", "history-upstream.jsonl", "history-upstream-tuned.jsonl"];

/// The result of a chaos run. `Display` prints a summary for the terminal.
#[derive(Serialize)]
pub struct Report {
    #[serde(flatten)]
    trireme: Summary,
    upstream: Vec<Summary>,
    #[serde(skip)]
    page: PathBuf,
}

impl Report {
    /// Judges the histories in `dir`, and writes `report.json`, `junit.xml` and `report.html` there.
    pub fn write(dir: &Path) -> Result<Self> {
        let (trireme, upstream) = read(dir)?;
        let summarize = |history| Summary::new(history, rules::judge(history));
        let report = Self {
            trireme: summarize(&trireme),
            upstream: upstream.iter().map(summarize).collect(),
            page: dir.join("report.html"),
        };
        let others: Vec<_> = upstream.iter().zip(&report.upstream).collect();
        let files = [
            (dir.join("report.json"), serde_json::to_string_pretty(&report).expect("a report is plain data")),
            (dir.join("junit.xml"), junit::render(&report.trireme)),
            (report.page.clone(), page::render((&trireme, &report.trireme), &others)),
        ];
        for (path, text) in files {
            fs::write(&path, text + "\n").map_err(Error::file("write", &path))?;
        }
        Ok(report)
    }

    /// Writes the report of the run in `dir`, prints its summary, and returns whether the run passed.
    pub fn print(dir: &Path) -> Result<bool> {
        let report = Self::write(dir)?;
        host_base::print(&format!("\n{}\n", report.to_string().trim_end()))?;
        Ok(report.passed())
    }

    /// Whether Trireme broke no rule.
    pub fn passed(&self) -> bool {
        self.trireme.verdict == Verdict::Pass
    }
}

impl fmt::Display for Report {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Print Trireme's summary last, so that it is next to the verdict.
        for summary in self.upstream.iter().chain([&self.trireme]) {
            terminal::describe(out, summary)?;
        }
        writeln!(out, "Report: {}", self.page.display())?;
        write!(out, "{}: {}", self.trireme.verdict, self.trireme.conclusion())
    }
}

/// Reads Trireme's history, and those of upstream that exist.
fn read(dir: &Path) -> Result<(History, Vec<History>)> {
    let [trireme, upstream @ ..] = HISTORIES.map(|name| dir.join(name));
    if !trireme.exists() {
        let path = trireme.display();
        return Err(Error::Invalid(format!("{path} does not exist: specify the directory of a chaos run")));
    }
    let upstream = upstream.iter().filter(|path| path.exists()).map(|path| History::read(path));
    Ok((History::read(&trireme)?, upstream.collect::<Result<_>>()?))
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    /// Writes the report of these history files. Returns it with the content of `report.json`.
    fn report(histories: &[&str]) -> (Report, Value) {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in HISTORIES.iter().zip(histories) {
            fs::write(dir.path().join(name), text).unwrap();
        }
        let report = Report::write(dir.path()).unwrap();
        assert!(report.page.exists() && dir.path().join("junit.xml").exists());
        (report, serde_json::from_slice(&fs::read(dir.path().join("report.json")).unwrap()).unwrap())
    }

    #[test]
    fn a_missing_history_is_named() {
        let error = Report::write(tempfile::tempdir().unwrap().path()).err().unwrap().to_string();
        assert!(error.ends_with("history.jsonl does not exist: specify the directory of a chaos run"));
    }

    #[test]
    fn an_empty_history_fails() {
        let (report, json) = report(&[""]);
        assert!(!report.passed());
        assert!(report.to_string().lines().last().unwrap().starts_with("FAIL: "));
        assert_eq!(json["verdict"], "fail");
        assert!(json["violations"][0]["rule"].is_string());
    }

    #[test]
    fn upstream_has_the_same_structure_as_trireme() {
        let (_, mut json) = report(&["", "", ""]);
        let upstream = json.as_object_mut().unwrap().remove("upstream").unwrap();
        assert_eq!(upstream, Value::Array(vec![json; 2]));
    }

    #[test]
    fn upstream_does_not_decide_the_verdict() {
        let history = example::history(1);
        let upstream = vec![Summary::new(&history, vec![example::broken(example::PROMISED, "lost")])];
        let report = Report { trireme: Summary::new(&history, vec![]), upstream, page: PathBuf::new() };
        assert!(report.passed());
        assert!(report.to_string().lines().last().unwrap().starts_with("PASS: "));
    }
}
