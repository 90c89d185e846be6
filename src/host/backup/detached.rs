//! Blocking work on a thread that the runtime does not wait for, so that a process can end while a request stalls.

use host_base::{Error, Result};
use tokio::sync::oneshot;

pub async fn detached<T: Send + 'static>(call: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    let (sender, result) = oneshot::channel();
    std::thread::Builder::new()
        .spawn(move || sender.send(call()).is_ok())
        .map_err(Error::api("start a thread"))?;
    result.await.map_err(Error::api("read the bucket"))?
}
