//! Fallback to the last working configuration. A changed configuration is on trial until the unit has run
//! with it for a while. If it is invalid, or the unit keeps failing with it, the unit starts with the last
//! one that worked.

use std::time::Duration;

use host_base::Result;
use serde::{Deserialize, Serialize};

use host_config::{paths, sources::Sources};

use crate::records::Record;

/// How long a unit must run for its configuration to count as working. A component that rejects a flag exits
/// sooner.
pub const TRIAL_PERIOD: Duration = Duration::from_secs(10);
/// The number of starts with an unproven configuration before falling back.
const MAX_ATTEMPTS: u32 = 2;
/// The units that keep a record.
pub const UNITS: [&str; 2] = ["trireme.service", "kubelet.service"];

/// A unit's record of its configurations.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct LastKnownGood {
    /// The last configuration that worked.
    pub(crate) good: Option<Sources>,
    /// The configuration on trial, and how often the unit was started with it.
    tried: Option<(Sources, u32)>,
    /// Why the host's files were rejected at the unit's last start.
    pub rejected: Option<String>,
}

impl LastKnownGood {
    /// A unit's record; an empty one if there is none.
    pub fn read(unit: &str) -> Self {
        Record::secret(paths::last_known_good(unit)).find().unwrap_or_default()
    }

    pub fn write(&self, unit: &str) -> Result<()> {
        Record::secret(paths::last_known_good(unit)).write(self)
    }

    /// Marks the configuration on trial as the last working one.
    pub fn confirm(unit: &str) -> Result<()> {
        let mut trial = Self::read(unit);
        if trial.promote() { trial.write(unit) } else { Ok(()) }
    }

    /// Records a start with files that have no errors, and returns the configuration to use.
    pub fn start(&mut self, files: Sources) -> Sources {
        let good = self.good.get_or_insert_with(|| files.clone()).clone();
        let failures = self.tried.take().filter(|(tried, _)| *tried == files).map_or(0, |(_, starts)| starts);
        self.rejected = (failures >= MAX_ATTEMPTS).then(|| {
            format!("the components exited {failures} times right after starting with the changed files")
        });
        if files == good || self.rejected.is_some() {
            return good;
        }
        self.tried = Some((files.clone(), failures + 1));
        files
    }

    /// The configuration of the unit's last start.
    pub fn in_use(self) -> Option<Sources> {
        self.tried.map(|(tried, _)| tried).or(self.good)
    }

    pub fn is_on_trial(&self) -> bool {
        self.tried.is_some()
    }

    /// Records a start with files that have errors, and returns the last configuration that worked.
    pub fn reject(&mut self, why: String) -> Option<Sources> {
        (self.tried, self.rejected) = (None, Some(why));
        self.good.clone()
    }

    /// Records that the unit has run long enough for the configuration on trial to count as working. Returns
    /// whether the record has changed.
    fn promote(&mut self) -> bool {
        self.tried.take().map(|(tried, _)| self.good = Some(tried)).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(config: &str) -> Sources {
        Sources { config: config.into() }
    }

    #[test]
    fn a_failing_config_falls_back_to_the_last_known_good() {
        let mut trial = LastKnownGood::default();
        let starts = ["old", "new", "new", "new"].map(|config| trial.start(files(config)).config);
        assert_eq!(starts, ["old", "new", "new", "old"]);
        assert!(
            trial.rejected.is_some() && !trial.promote(),
            "running with the old files proves nothing of the new"
        );
        assert_eq!(trial.start(files("new")).config, "new", "the operator may have removed the cause");
        assert!(trial.promote() && trial.rejected.is_none());
        let starts = ["new"; 4].map(|config| trial.start(files(config)).config);
        assert_eq!(starts, ["new"; 4], "later crashes are not blamed on files that have worked");
    }

    #[test]
    fn files_with_mistakes_are_never_used() {
        let mut trial = LastKnownGood::default();
        assert_eq!(trial.reject("line 1".into()), None);
        trial.start(files("old"));
        trial.start(files("unproven"));
        assert_eq!(trial.reject("line 2".into()), Some(files("old")));
        assert!(!trial.promote());
        assert_eq!(trial.rejected.as_deref(), Some("line 2"));
    }

    #[test]
    fn the_last_working_configuration_keeps_its_flags_and_its_form() {
        let stored = r#"{"good": {"config": "name: m1\n", "flags": "store --data-dir /ssd\n"}, "tried": null, "rejected": null}"#;
        let record: LastKnownGood = serde_json::from_str(stored).unwrap();
        assert_eq!(serde_json::json!(record)["good"]["flags"], "", "release 1.0.0 requires the field");
        let options = record.in_use().unwrap().options().unwrap();
        assert_eq!(options.name.as_deref(), Some("m1"));
        assert_eq!(options.arguments("store"), ["--data-dir=/ssd"]);
    }
}
