//! Credentials that change while a component runs: a kubeconfig that does not exist yet, and renewed
//! certificates.

use crate::kubeconfig_file;
use std::{
    fs,
    path::{Path, PathBuf},
    pin::pin,
    time::Duration,
};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// How often the credential files are checked. Certificates are renewed long before they expire.
const RENEWAL_POLL_INTERVAL: Duration = Duration::from_secs(60);
/// How often to check whether a missing kubeconfig has appeared.
const CREATION_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The number of checks between log messages while waiting.
const LOG_EVERY: u32 = 50;

/// Waits until the kubeconfig exists. On a joining node, the kubelet creates it.
pub async fn wait_for_kubeconfig(path: &Path) {
    for attempt in 0_u32.. {
        if path.exists() {
            return;
        }
        if attempt % LOG_EVERY == 0 {
            tracing::info!(path = %path.display(), "waiting for the kubeconfig to be created");
        }
        sleep(CREATION_POLL_INTERVAL).await;
    }
}

/// Waits until the kubeconfig, or a certificate or token file that it references, changes. The caller should
/// then reconnect.
pub async fn wait_for_renewal(path: &Path) {
    let known = contents(path);
    loop {
        sleep(RENEWAL_POLL_INTERVAL).await;
        // An unreadable file is assumed to be in the middle of being replaced.
        let now = contents(path);
        if now.is_some() && now != known {
            return tracing::info!(path = %path.display(), "the credentials have changed");
        }
    }
}

/// Runs a component until `stop`, and restarts it whenever its credentials change. A leader releases its
/// Lease before the restart.
///
/// # Errors
/// Returns the error of `run`.
pub async fn with_credentials<E, F: Future<Output = Result<(), E>>>(
    path: PathBuf,
    stop: CancellationToken,
    run: impl Fn(CancellationToken) -> F,
) -> Result<(), E> {
    loop {
        let round = stop.child_token();
        let mut running = pin!(run(round.clone()));
        tokio::select! {
            done = &mut running => return done,
            () = wait_for_renewal(&path) => round.cancel(),
        }
        running.await?;
    }
}

/// The contents of the kubeconfig and of all files that it references; `None` if any is unreadable.
fn contents(path: &Path) -> Option<Vec<Vec<u8>>> {
    let users = kubeconfig_file(path).ok()?.auth_infos;
    let named = users.into_iter().filter_map(|user| user.auth_info).flat_map(|user| {
        [user.client_certificate, user.client_key, user.token_file].into_iter().flatten().map(PathBuf::from)
    });
    let folder = path.parent().unwrap_or(Path::new("."));
    let files = named.map(|file| folder.join(file)).chain([path.to_owned()]);
    files.map(|file| fs::read(file).ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_renewed_certificate_is_noticed_and_a_missing_one_is_not() {
        let folder = tempfile::tempdir().unwrap();
        let (config, certificate) = (folder.path().join("kubelet.conf"), folder.path().join("current.pem"));
        let user =
            r#"{"name": "a", "user": {"client-certificate": "current.pem", "client-key": "current.pem"}}"#;
        fs::write(&config, format!(r#"{{"apiVersion": "v1", "kind": "Config", "users": [{user}]}}"#))
            .unwrap();
        fs::write(&certificate, "one").unwrap();
        wait_for_kubeconfig(&config).await;
        let waiting = tokio::spawn({
            let config = config.clone();
            async move { wait_for_renewal(&config).await }
        });
        sleep(RENEWAL_POLL_INTERVAL * 3).await;
        fs::remove_file(&certificate).unwrap();
        sleep(RENEWAL_POLL_INTERVAL * 3).await;
        assert!(!waiting.is_finished());
        fs::write(&certificate, "two").unwrap();
        tokio::time::timeout(RENEWAL_POLL_INTERVAL * 2, waiting).await.unwrap().unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_component_restarts_with_renewed_credentials_until_it_is_stopped() {
        let folder = tempfile::tempdir().unwrap();
        let config = folder.path().join("scheduler.conf");
        fs::write(&config, r#"{"apiVersion": "v1", "kind": "Config"}"#).unwrap();
        let (stop, rounds) = (CancellationToken::new(), std::cell::Cell::new(0));
        let run = |round: CancellationToken| {
            rounds.set(rounds.get() + 1);
            let stop = stop.clone();
            async move {
                round.cancelled().await;
                if stop.is_cancelled() { Err("stopped") } else { Ok(()) }
            }
        };
        let renew = async {
            sleep(RENEWAL_POLL_INTERVAL / 2).await;
            fs::write(&config, r#"{"apiVersion": "v1", "kind": "Config", "users": []}"#).unwrap();
            sleep(RENEWAL_POLL_INTERVAL * 2).await;
            assert_eq!(rounds.get(), 2);
            stop.cancel();
        };
        let (done, ()) = tokio::join!(with_credentials(config.clone(), stop.clone(), run), renew);
        assert_eq!(done, Err("stopped"));
    }
}
