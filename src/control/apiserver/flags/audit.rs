//! The flags of the audit log.

use clap::ArgAction;
use std::{path::PathBuf, time::Duration};

/// kube-apiserver's flags for auditing.
#[derive(clap::Args, Debug, Clone)]
#[command(next_help_heading = "Auditing")]
pub struct AuditFlags {
    /// Path to the file that defines the audit policy configuration.
    #[arg(long)]
    pub audit_policy_file: Option<PathBuf>,
    /// Requests coming to the apiserver are logged to this file. '-' means standard out.
    #[arg(long)]
    pub audit_log_path: Option<PathBuf>,
    /// The maximum number of days to retain old audit log files based on the timestamp encoded in their filename.
    #[arg(long, default_value_t = 0)]
    pub audit_log_maxage: u32,
    /// The maximum number of old audit log files to retain. 0 means there's no restriction on the number of files.
    #[arg(long, default_value_t = 0)]
    pub audit_log_maxbackup: usize,
    /// The maximum size in megabytes of the audit log file before it gets rotated; 0 means 100.
    #[arg(long, default_value_t = 0)]
    pub audit_log_maxsize: u64,
    /// Trireme only: the least time that a user needs to fill the files of --audit-log-maxbackup, and so to push an event
    /// out. Faster requests get 429, unless the user may create pods in kube-system. 0 means no limit.
    #[arg(long, default_value = "0s", value_parser = serve::flags::duration)]
    pub audit_log_min_retention: Duration,
    /// Format of the audit log: "json" writes each event as a JSON object, and "legacy" as one line of text.
    #[arg(long, value_enum, default_value_t = Format::Json)]
    pub audit_log_format: Format,
    /// Strategy for writing audit events. "blocking" delays the response until the event is written; "batch"
    /// buffers events and writes them asynchronously.
    #[arg(long, value_enum, default_value_t = Mode::Blocking)]
    pub audit_log_mode: Mode,
    /// Whether rotated log files are compressed using gzip.
    #[arg(long, default_value_t = false, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set)]
    pub audit_log_compress: bool,
    /// Batching and truncation of the log backend.
    #[command(flatten)]
    pub audit_log_queue: LogQueue,
    /// Path to a kubeconfig formatted file that defines the audit webhook configuration.
    #[arg(long)]
    pub audit_webhook_config_file: Option<PathBuf>,
    /// Strategy for sending audit events to the webhook. Takes the same values as --audit-log-mode.
    #[arg(long, value_enum, default_value_t = Mode::Batch)]
    pub audit_webhook_mode: Mode,
    /// Time to wait before the first retry of a failed request to the audit webhook.
    #[arg(long, default_value = "10s", value_parser = serve::flags::duration)]
    pub audit_webhook_initial_backoff: Duration,
    /// Batching and truncation of the webhook backend.
    #[command(flatten)]
    pub audit_webhook_queue: WebhookQueue,
}

/// Defines a backend's batching and truncation flags. The log and the webhook differ only in flag names and
/// batch defaults.
macro_rules! queue_flags {
    ($(#[$doc:meta])* $name:ident, $flag:literal, $wait:literal, $throttled:literal, $rate:literal, $burst:literal) => {
        $(#[$doc])*
        #[derive(clap::Args, Debug, Clone)]
        pub struct $name {
            /// Maximum number of audit events that may be queued for writing.
            #[arg(id = concat!($flag, "-buffer-size"), long = concat!($flag, "-batch-buffer-size"), default_value_t = 10_000)]
            buffer: usize,
            /// Maximum number of events in a batch. Only used in batch mode.
            #[arg(id = concat!($flag, "-size"), long = concat!($flag, "-batch-max-size"), default_value_t = 400)]
            size: usize,
            /// Maximum time to wait before writing a batch that is not full. Only used in batch mode.
            #[arg(id = concat!($flag, "-wait"), long = concat!($flag, "-batch-max-wait"), default_value = $wait, value_parser = serve::flags::duration)]
            wait: Duration,
            /// Limit the number of batches written per second. Only used in batch mode.
            #[arg(id = concat!($flag, "-throttled"), long = concat!($flag, "-batch-throttle-enable"), default_value_t = $throttled, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set)]
            throttled: bool,
            /// Maximum average number of batches per second. Only used in batch mode.
            #[arg(id = concat!($flag, "-rate"), long = concat!($flag, "-batch-throttle-qps"), default_value_t = $rate)]
            rate: f64,
            /// Maximum number of batches sent in a burst above the average rate. Only used in batch mode.
            #[arg(id = concat!($flag, "-burst"), long = concat!($flag, "-batch-throttle-burst"), default_value_t = $burst)]
            burst: u32,
            /// Truncate events and split batches that exceed their maximum sizes.
            #[arg(id = concat!($flag, "-truncated"), long = concat!($flag, "-truncate-enabled"), default_value_t = false, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set)]
            truncated: bool,
            /// Maximum size of the batch sent to the underlying backend, in bytes. A larger batch is split.
            #[arg(id = concat!($flag, "-batch-bytes"), long = concat!($flag, "-truncate-max-batch-size"), default_value_t = 10 << 20)]
            batch_bytes: usize,
            /// Maximum size of an event, in bytes. The request and response objects are removed from a larger
            /// event; if it is still too large, it is discarded.
            #[arg(id = concat!($flag, "-event-bytes"), long = concat!($flag, "-truncate-max-event-size"), default_value_t = 100 << 10)]
            event_bytes: usize,
        }

        impl $name {
            /// The queue settings for a backend in `mode`.
            pub(crate) fn queue(&self, mode: Mode) -> Queue {
                let pace = match mode {
                    Mode::Batch => BatchSettings {
                        size: self.size.max(1),
                        wait: self.wait,
                        throttle: (self.throttled && self.rate > 0.0).then_some((self.rate, self.burst)),
                    },
                    Mode::Blocking | Mode::BlockingStrict => BatchSettings::UNBATCHED,
                };
                let limit = |bytes: usize| if self.truncated { bytes } else { usize::MAX };
                Queue { length: self.buffer, pace, batch: limit(self.batch_bytes), event: limit(self.event_bytes) }
            }
        }
    };
}

queue_flags!(
    /// Batching and truncation of the log backend.
    LogQueue,
    "audit-log",
    "0s",
    false,
    0.0,
    0
);
queue_flags!(
    /// Batching and truncation of the webhook backend.
    WebhookQueue,
    "audit-webhook",
    "30s",
    true,
    10.0,
    15
);

/// Whether requests wait for a backend (`--audit-log-mode`, `--audit-webhook-mode`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Mode {
    /// Buffer events and write them asynchronously.
    Batch,
    /// Block the request until its event is written or the write has failed.
    Blocking,
    /// Like blocking, but fail the request if its RequestReceived event cannot be written.
    BlockingStrict,
}

/// The output format of events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// Structured JSON.
    Json,
    /// 1-line text.
    Legacy,
}

/// Batching and throttling settings.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchSettings {
    /// Maximum number of events in a batch.
    pub(crate) size: usize,
    /// Time that a batch waits for more events.
    pub(crate) wait: Duration,
    /// Writes per second, and the burst that may exceed them.
    pub(crate) throttle: Option<(f64, u32)>,
}

impl BatchSettings {
    /// Writes queued events immediately, without waiting for a full batch.
    pub(crate) const UNBATCHED: BatchSettings =
        BatchSettings { size: 400, wait: Duration::ZERO, throttle: None };
}

/// Limits of a queue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Queue {
    /// Maximum number of queued events.
    pub(crate) length: usize,
    pub(crate) pace: BatchSettings,
    /// Maximum bytes per write. A single larger event is written alone.
    pub(crate) batch: usize,
    /// Maximum bytes per event.
    pub(crate) event: usize,
}
