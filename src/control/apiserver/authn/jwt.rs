//! Authenticates JWTs from external OpenID Connect issuers, such as identity providers, other clusters and CI
//! systems.
//!
//! Invariants:
//! - A user comes only from claims signed by one of the issuer's published keys, for a configured audience.
//! - Errors never contain a token.

mod claims;
mod config;
mod issuer;
mod keys;
mod signature;

use serve::config_file::FileError;
use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use jsonwebtoken::dangerous;
use parking_lot::RwLock;
use serde::Deserialize;

pub(crate) use issuer::Anonymous;

use self::issuer::Loaded;
use crate::{
    flags::{Flags, reload::Configured},
    user::UserInfo,
};

/// Maximum token length, in bytes. Longer tokens are not parsed.
const MAX_TOKEN_BYTES: usize = 64 * 1024;
/// The only issuer whose tokens may name it without the scheme.
const GOOGLE: &str = "https://accounts.google.com";

/// Why the issuers cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The `--authentication-config` file is unreadable or invalid.
    #[error(transparent)]
    File(#[from] FileError),
    /// The `--oidc-*` flags are invalid.
    #[error("{0}")]
    Flags(String),
}

/// All issuers whose tokens are accepted.
pub(crate) struct Issuers {
    file: Option<PathBuf>,
    /// The issuers of service-account tokens.
    own: Vec<String>,
    loaded: RwLock<Arc<Loaded>>,
}

impl Issuers {
    /// Reads the configuration file, or the --oidc flags.
    pub(crate) fn new(flags: &Flags) -> Result<Arc<Self>, Error> {
        let (file, own) = (flags.oidc.authentication_config.clone(), flags.service_account_issuer.clone());
        let loaded = match &file {
            Some(path) => config::load(path, &own)?,
            None => {
                let issuer = config::from_flags(flags).map_err(Error::Flags)?;
                Loaded { issuers: issuer.into_iter().collect(), anonymous: None }
            }
        };
        Ok(Arc::new(Self { file, own, loaded: RwLock::new(loaded.into()) }))
    }

    fn loaded(&self) -> Arc<Loaded> {
        self.loaded.read().clone()
    }

    /// The file's setting for anonymous authentication, if it has one.
    pub(crate) fn anonymous(&self) -> Option<Anonymous> {
        self.loaded().anonymous.clone()
    }

    /// Authenticates a token. `None` if it is not from any of these issuers.
    pub(crate) async fn user(&self, token: &str) -> Option<Result<UserInfo, String>> {
        #[derive(Deserialize)]
        struct Claims {
            iss: String,
        }
        let loaded = self.loaded();
        if loaded.issuers.is_empty() || token.len() > MAX_TOKEN_BYTES {
            return None;
        }
        // The unverified claims only select the issuer, which then verifies the signature.
        let Claims { iss } = dangerous::insecure_decode_claims(token).ok()?;
        let url = if GOOGLE.strip_prefix("https://") == Some(&iss) { GOOGLE } else { &iss };
        let issuer = loaded.issuers.iter().find(|issuer| issuer.keys.issuer == url)?;
        let user = issuer.user(token).await;
        if let Err(why) = &user {
            tracing::info!(issuer = iss, why, "unable to authenticate the request");
        }
        Some(user.map_err(|why| format!("oidc: {why}")))
    }
}

#[async_trait::async_trait]
impl Configured for Issuers {
    fn file(&self) -> Option<&Path> {
        self.file.as_deref()
    }

    async fn load(&self, path: &Path) -> Result<(), String> {
        let loaded = config::load(path, &self.own).map_err(|error| error.to_string())?;
        let loaded = loaded.fetch_keys().await?;
        *self.loaded.write() = loaded.into();
        Ok(())
    }
}
