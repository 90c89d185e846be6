//! Auditing: records requests as `audit.k8s.io/v1` events.
//!
//! The [`policy`] sets each request's level, the request's [`AuditContext`] collects the data, and the backends (log
//! file, webhook) write the events. Without a policy, no data is collected.

mod backend;
pub(crate) mod body;
mod budget;
pub(crate) mod context;
mod counts;
mod event;
mod log;
mod policy;
mod webhook;

use crate::{
    attributes::Attributes,
    flags::audit::{AuditFlags, Format},
    user::UserInfo,
};
use backend::{Backend, Writer};
use budget::Budgets;
use context::AuditContext;
use policy::{Decision, Policy};
use serve::config_file::FileError;
use std::{path::PathBuf, sync::Arc};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

pub(crate) use counts::Counts;

/// Default size at which the log file is rotated, in MiB.
const DEFAULT_LOG_SIZE: u64 = 100;

/// Why the audit log cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The policy file is unreadable or invalid.
    #[error(transparent)]
    Policy(#[from] FileError),
    /// The log file cannot be opened.
    #[error("--audit-log-path: cannot open {}", path.display())]
    Log {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
    /// The webhook's kubeconfig is unreadable or invalid.
    #[error("--audit-webhook-config-file: cannot use {}", path.display())]
    Webhook {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

/// The audit policy with its backends.
pub(crate) struct Auditor {
    policy: Policy,
    backends: Vec<Backend>,
    budgets: Option<Arc<Budgets>>,
    counts: Counts,
}

impl Auditor {
    /// Opens the configured backends and spawns their writers, which run until `stop`. `None` without a
    /// policy or without backends.
    pub(crate) async fn new(
        flags: &AuditFlags,
        counts: Counts,
        tasks: &mut JoinSet<()>,
        stop: &CancellationToken,
    ) -> Result<Option<Arc<Self>>, Error> {
        let policy = flags.audit_policy_file.as_deref().map(Policy::load).transpose()?;
        let pairs: Vec<(Backend, Writer)> =
            [log(flags, &counts)?, webhook(flags, &counts).await?].into_iter().flatten().collect();
        let Some(policy) = policy else {
            if !pairs.is_empty() {
                tracing::warn!("no --audit-policy-file is given: no audit events are recorded");
            }
            return Ok(None);
        };
        if pairs.is_empty() {
            tracing::warn!(
                "neither --audit-log-path nor --audit-webhook-config-file is given: no audit events are recorded"
            );
            return Ok(None);
        }
        let mut backends = Vec::new();
        for (backend, writer) in pairs {
            tasks.spawn(platform::tasks::vital(writer.run(stop.clone())));
            backends.push(backend);
        }
        let capacity = file_size(flags).saturating_mul(flags.audit_log_maxbackup as u64);
        let budgets = Budgets::new(capacity, flags.audit_log_min_retention);
        Ok(Some(Arc::new(Self { policy, backends, budgets, counts })))
    }

    /// Starts the audit record of a new request.
    pub(crate) fn context(self: &Arc<Self>, id: &str) -> AuditContext {
        AuditContext::new(self.clone(), id)
    }

    fn decide(&self, user: Option<&UserInfo>, info: &Attributes<'_>) -> Decision {
        let decision = self.policy.decide(user, info);
        self.counts.count_level(decision.level);
        decision
    }
}

/// The size at which the log file is rotated, in bytes.
fn file_size(flags: &AuditFlags) -> u64 {
    let size = if flags.audit_log_maxsize == 0 { DEFAULT_LOG_SIZE } else { flags.audit_log_maxsize };
    size.saturating_mul(1 << 20)
}

fn log(flags: &AuditFlags, counts: &Counts) -> Result<Option<(Backend, Writer)>, Error> {
    let Some(path) = &flags.audit_log_path else { return Ok(None) };
    let limits = log::Limits {
        size: file_size(flags),
        days: flags.audit_log_maxage,
        backups: flags.audit_log_maxbackup,
        compress: flags.audit_log_compress,
    };
    let sink = log::Log::open(path, limits).map_err(|source| Error::Log { path: path.clone(), source })?;
    let mode = flags.audit_log_mode;
    let queue = flags.audit_log_queue.queue(mode);
    Ok(Some(backend::backend("log", (mode, flags.audit_log_format), queue, Box::new(sink), counts)))
}

async fn webhook(flags: &AuditFlags, counts: &Counts) -> Result<Option<(Backend, Writer)>, Error> {
    let Some(path) = &flags.audit_webhook_config_file else { return Ok(None) };
    let sink = webhook::Webhook::open(path, flags.audit_webhook_initial_backoff).await;
    let sink = sink.map_err(|source| Error::Webhook { path: path.clone(), source })?;
    let mode = flags.audit_webhook_mode;
    let queue = flags.audit_webhook_queue.queue(mode);
    Ok(Some(backend::backend("webhook", (mode, Format::Json), queue, Box::new(sink), counts)))
}
