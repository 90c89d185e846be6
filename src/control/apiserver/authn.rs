//! Authentication: by front proxy headers, client certificate or bearer token, or as the anonymous user.
//! Permissions are checked in `authz`; impersonation follows in `chain`.
//!
//! Invariants:
//! - An identity comes only from a credential verified for this request (certificate chain, signature,
//!   secret).
//! - Credentials never appear in logs or errors.

mod account;
mod bearer;
mod bootstrap;
mod certificate;
mod front_proxy;
mod jwt;
pub(crate) mod keys;
pub(crate) mod openid;
pub(crate) mod revocation;
mod token_file;
mod token_webhook;

use std::sync::OnceLock;
use std::sync::{Arc, Weak};

use api::meta::{revocation::Credential, status::Status};
use http::{HeaderMap, request::Parts};
use serve::Peer;

pub(crate) use keys::Keys;
use token_file::TokenFile;
use token_webhook::TokenWebhook;

use crate::{flags::Config, server::Server, user::UserInfo};

/// Why the authenticator cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A CA or key file cannot be read.
    #[error("cannot set up the authentication of clients")]
    Files(#[from] serve::Error),
    /// A service account key file is invalid.
    #[error(
        "{path} holds no usable service-account key: expected a PEM file with an ECDSA (P-256, P-384) or RSA key, PKCS#8 if private"
    )]
    Key {
        /// The file.
        path: String,
        /// The parse error.
        source: jsonwebtoken::errors::Error,
    },
    /// The client CA and the front proxy CA overlap, which would let any certificate holder claim any
    /// identity.
    #[error(
        "--requestheader-client-ca-file and --client-ca-file must not hold the same CA: give the front proxies a CA of their own"
    )]
    SameCa,
    /// The static token file is malformed.
    #[error("{path}, line {line}: expected a token, a user name and a UID, separated by commas")]
    TokenFile {
        /// The file.
        path: String,
        /// The number of the line.
        line: usize,
    },
    /// The kubeconfig of the token webhook is unusable.
    #[error("cannot read {path}, the kubeconfig of the token webhook")]
    TokenWebhook {
        /// The file.
        path: String,
        /// The reason.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The configuration of external JWT issuers is invalid.
    #[error(transparent)]
    Issuers(#[from] jwt::Error),
}

/// A bearer token that was accepted.
#[derive(Clone, Debug)]
pub(crate) struct Accepted {
    pub(crate) user: Arc<UserInfo>,
    /// The requested audiences for which the token is valid.
    pub(crate) audiences: Vec<String>,
}

/// Determines the user of a request.
pub(crate) struct Authenticator {
    /// Weak, because the server owns its authenticator.
    server: Weak<Server>,
    clients: Option<certificate::Ca>,
    proxies: Option<front_proxy::FrontProxy>,
    tokens: account::Accounts,
    token_file: Option<TokenFile>,
    token_webhook: Option<TokenWebhook>,
    audiences: Vec<String>,
    bootstrap_tokens: bool,
    anonymous: jwt::Anonymous,
    issuers: Arc<jwt::Issuers>,
}

impl Authenticator {
    /// The server's authenticator. `None` only until `run` has installed it.
    pub(crate) fn of(server: &Server) -> Option<&Self> {
        server.extension::<OnceLock<Self>>().get()
    }

    /// Makes this the server's authenticator. Only the first call has an effect.
    pub(crate) fn install(self, server: &Server) {
        let _ = server.extension::<OnceLock<Self>>().set(self);
    }

    /// Reads the CA and key files named by the configuration.
    pub(crate) async fn new(config: &Config, server: &Arc<Server>) -> Result<Self, Error> {
        let flags = &config.flags;
        let clients = flags.client_ca_file.as_deref().map(certificate::Ca::new).transpose()?;
        let proxies = front_proxy::FrontProxy::new(flags)?;
        if let (Some(clients), Some(proxies)) = (&clients, &proxies)
            && clients.shares_a_root_with(proxies.ca())
        {
            return Err(Error::SameCa);
        }
        revocation::load(server);
        Ok(Self {
            server: Arc::downgrade(server),
            clients,
            proxies,
            tokens: account::Accounts::new(Arc::new(Keys::new(flags)?), flags.service_account_issuer.clone()),
            token_file: flags.token.token_auth_file.as_deref().map(TokenFile::read).transpose()?,
            token_webhook: TokenWebhook::open(&flags.token).await?,
            audiences: config.audiences.clone(),
            bootstrap_tokens: flags.enable_bootstrap_token_auth,
            anonymous: jwt::Anonymous::for_all_paths(flags.anonymous_auth),
            issuers: jwt::Issuers::new(flags)?,
        })
    }

    /// The external JWT issuers.
    pub(crate) fn issuers(&self) -> &Arc<jwt::Issuers> {
        &self.issuers
    }

    /// The service-account keys.
    pub(crate) fn keys(&self) -> &Arc<Keys> {
        self.tokens.keys()
    }

    /// The user of a request, or 401.
    pub(crate) async fn authenticate(&self, peer: &Peer, parts: &Parts) -> api::Result<Arc<UserInfo>> {
        if let Some(user) = self.proxies.as_ref().and_then(|proxies| proxies.user(peer, &parts.headers)) {
            return Ok(user.into());
        }
        if let Some(user) = self.by_certificate(peer) {
            return Ok(user.into());
        }
        let offered = bearer::in_subprotocols(&parts.headers);
        let mut has_credential = !peer.certificates.is_empty() || offered.is_err();
        let tokens = [bearer::in_header(&parts.headers), offered.as_ref().ok().and_then(Option::as_deref)];
        for token in tokens.into_iter().flatten() {
            has_credential = true;
            if let Ok(accepted) = self.review(token, &self.audiences).await {
                return Ok(accepted.user);
            }
        }
        if has_credential || !self.may_be_anonymous(parts.uri.path()) {
            return Err(Status::unauthorized());
        }
        Ok(UserInfo::anonymous().into())
    }

    /// Removes credentials and front proxy headers, trusted or not, so that later steps cannot see them.
    pub(crate) fn strip_credentials(&self, headers: &mut HeaderMap) {
        bearer::strip(headers);
        if let Some(proxies) = &self.proxies {
            proxies.strip(headers);
        }
    }

    /// Authenticates a bearer token for at least one of `audiences`. The error is the reason for a
    /// TokenReview and never contains the token.
    pub(crate) async fn review(&self, token: &str, audiences: &[String]) -> Result<Accepted, String> {
        match (self.review_locally(token, audiences).await, &self.token_webhook) {
            (Err(why), Some(webhook)) => {
                Box::pin(webhook.review(token, audiences, &self.audiences)).await?.ok_or(why)
            }
            (reviewed, _) => reviewed,
        }
    }

    async fn review_locally(&self, token: &str, audiences: &[String]) -> Result<Accepted, String> {
        let server = self.server.upgrade().ok_or("the server is stopping")?;
        if let Some(user) = self.token_file.as_ref().and_then(|file| file.user(token)) {
            return Ok(Accepted { user, audiences: account::for_api_server(audiences, &self.audiences)? });
        }
        if bootstrap::is_bootstrap_token(token) {
            if !self.bootstrap_tokens {
                return Err("bootstrap tokens are not enabled".into());
            }
            let user =
                Box::pin(bootstrap::user(&server, token)).await.ok_or("invalid bootstrap token")?.into();
            return Ok(Accepted { user, audiences: account::for_api_server(audiences, &self.audiences)? });
        }
        match self.issuers.user(token).await {
            None => self.tokens.user(&server, token, audiences).await,
            Some(user) => Ok(Accepted {
                user: user?.into(),
                audiences: account::for_api_server(audiences, &self.audiences)?,
            }),
        }
    }

    fn may_be_anonymous(&self, path: &str) -> bool {
        self.issuers.anonymous().as_ref().unwrap_or(&self.anonymous).allows(path)
    }

    /// The user of a valid client certificate.
    pub(crate) fn by_certificate(&self, peer: &Peer) -> Option<UserInfo> {
        let identity = peer.identity().filter(|identity| !identity.common_name.is_empty())?;
        if !self.clients.as_ref()?.trusts(peer) {
            return None;
        }
        let server = self.server.upgrade()?;
        server.metrics().certificate(identity.expires);
        let mut user = UserInfo::authenticated(identity.common_name.clone(), identity.organizations.clone());
        let credential = Credential::certificate(&user.name, identity.not_before, &identity.content_hash);
        let id = format!("X509SHA256={}", hex::encode(identity.fingerprint));
        user.extra.insert("authentication.kubernetes.io/credential-id".into(), vec![id]);
        user.credential = Some(credential);
        (!revocation::is_revoked(&server, &user)).then_some(user)
    }
}
