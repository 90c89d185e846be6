//! Jobs.

use super::row::{GroupRows, Row, STATUS};
use crate::columns::workloads as columns;

pub(super) const GROUPS: &[GroupRows] = &[GroupRows {
    group: "batch",
    version: "v1",
    rows: &[
        Row::new("CronJob", "cronjobs")
            .short_names(&["cj"])
            .in_all()
            .subresources(&[STATUS])
            .columns(columns::CRON_JOBS),
        Row::new("Job", "jobs").in_all().subresources(&[STATUS]).columns(columns::JOBS),
    ],
}];
