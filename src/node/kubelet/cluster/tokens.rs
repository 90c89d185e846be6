//! The cache of service account tokens.
//!
//! Invariants:
//! - A token is renewed after 80 % of its lifetime, measured on the monotonic clock.
//! - While the API server is unreachable, the old token is used until it expires.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use crate::error::Result;

/// A token is renewed after this time, whatever its lifetime.
const MAX_AGE: Duration = Duration::from_secs(24 * 3600);

/// Pod UID, audience and requested lifetime in seconds.
type Key = (String, Option<String>, i64);

#[derive(Debug, Clone)]
struct Cached {
    token: String,
    requested_at: Instant,
    lifetime: Duration,
}

impl Cached {
    fn is_fresh(&self) -> bool {
        self.requested_at.elapsed() < (self.lifetime * 4 / 5).min(MAX_AGE)
    }

    fn is_valid(&self) -> bool {
        self.requested_at.elapsed() < self.lifetime
    }
}

#[derive(Debug, Default)]
pub(super) struct Tokens(Mutex<HashMap<Key, Cached>>);

impl Tokens {
    /// Returns the cached token, or awaits `ask` for a new token and its lifetime.
    pub(super) async fn get(
        &self,
        key: Key,
        ask: impl Future<Output = Result<(String, Duration)>>,
    ) -> Result<String> {
        let known = self.0.lock().get(&key).cloned();
        if let Some(known) = known.as_ref().filter(|known| known.is_fresh()) {
            return Ok(known.token.clone());
        }
        // The lifetime is counted from before the request, because the response may be slow.
        let requested_at = Instant::now();
        match (ask.await, known.filter(Cached::is_valid)) {
            (Ok((token, lifetime)), _) => {
                let mut all = self.0.lock();
                all.retain(|_, known| known.is_valid());
                all.insert(key, Cached { token: token.clone(), requested_at, lifetime });
                Ok(token)
            }
            (Err(error), Some(known)) => {
                tracing::warn!(
                    pod = key.0,
                    error = error.chain(),
                    "cannot renew the token, using the old one"
                );
                Ok(known.token)
            }
            (Err(error), None) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Error;

    #[tokio::test]
    async fn tokens_are_renewed_in_time() {
        let tokens = Tokens::default();
        let key = |seconds| ("uid".to_owned(), None, seconds);
        let new = async |name: &str, lifetime| Ok((name.to_owned(), Duration::from_millis(lifetime)));
        let broken = async || Err(Error::Volume("away".into()));
        assert_eq!(tokens.get(key(1), new("a", 600_000)).await.unwrap(), "a");
        assert_eq!(tokens.get(key(1), new("b", 600_000)).await.unwrap(), "a");
        assert_eq!(tokens.get(key(2), new("c", 1)).await.unwrap(), "c");
        tokio::time::sleep(Duration::from_millis(2)).await;
        assert!(tokens.get(key(2), broken()).await.is_err());
        let age = |lifetime: u64| {
            let requested_at = Instant::now().checked_sub(Duration::from_secs(500)).unwrap();
            Cached { token: "old".into(), requested_at, lifetime: Duration::from_secs(lifetime) }
        };
        tokens.0.lock().insert(key(3), age(600));
        assert_eq!(tokens.get(key(3), broken()).await.unwrap(), "old");
        assert_eq!(tokens.get(key(3), new("new", 600_000)).await.unwrap(), "new");
    }
}
