//! The ordered list of authorizers, and its reload from `--authorization-config`.

use super::config::{self, Mode, Step};
use crate::{
    flags::{authorization::AuthorizationFlags, reload::Configured},
    metrics::authorization::Counts,
};
use serve::config_file::FileError;
use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::RwLock;

/// Why the authorizers cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The `--authorization-config` file is unreadable or invalid.
    #[error(transparent)]
    File(#[from] FileError),
    /// The kubeconfig in `--authorization-webhook-config-file` is unreadable or invalid.
    #[error("--authorization-webhook-config-file: cannot use {}", path.display())]
    Webhook {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

/// The authorizers, in order.
pub(crate) struct Chain {
    file: Option<PathBuf>,
    steps: RwLock<Arc<[Step]>>,
    counts: Counts,
}

impl Chain {
    /// Reads the configuration file, or the flags.
    pub(super) async fn new(flags: &AuthorizationFlags, counts: Counts) -> Result<Self, Error> {
        let steps = match &flags.authorization_config {
            Some(path) => config::load(path, &counts).await?,
            None => config::from_flags(flags, &counts).await.map_err(|source| Error::Webhook {
                path: flags.authorization_webhook_config_file.clone().unwrap_or_default(),
                source,
            })?,
        };
        Ok(Self { file: flags.authorization_config.clone(), steps: RwLock::new(steps.into()), counts })
    }

    pub(super) fn steps(&self) -> Arc<[Step]> {
        self.steps.read().clone()
    }

    /// Applies a reloaded configuration. It may change webhooks and the order, but not the set of built-in
    /// authorizers, so that a typo cannot lock all users out.
    fn replace(&self, steps: Vec<Step>) -> Result<(), String> {
        let builtin = |steps: &[Step]| -> BTreeSet<_> {
            let builtin = steps.iter().filter_map(|step| match step.mode {
                Mode::Builtin(one) => Some(one),
                Mode::Webhook(_) => None,
            });
            builtin.collect()
        };
        let (before, after) = (builtin(&self.steps()), builtin(&steps));
        if before != after {
            return Err(format!(
                "authorizers: only those of type Webhook may be added or removed without a restart, but instead of \
                 {before:?} there are {after:?}"
            ));
        }
        *self.steps.write() = steps.into();
        Ok(())
    }
}

#[async_trait::async_trait]
impl Configured for Chain {
    fn file(&self) -> Option<&Path> {
        self.file.as_deref()
    }

    async fn load(&self, path: &Path) -> Result<(), String> {
        self.replace(config::load(path, &self.counts).await.map_err(|error| error.to_string())?)
    }
}
