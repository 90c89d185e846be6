//! The results of the CNI plugins, which a runtime caches without a sync. It cannot stop a sandbox whose result a power
//! loss or a full disk has damaged, but it can stop one without a result.

use std::fs;

use serde::de::IgnoredAny;

/// Removes the damaged results of a sandbox, and returns whether it had any.
pub(super) fn remove_damaged(sandbox: &str) -> bool {
    let infix = format!("-{sandbox}-");
    let mut found = false;
    for file in
        meta::network::CNI_RESULTS.iter().flat_map(fs::read_dir).flatten().flatten().map(|entry| entry.path())
    {
        if file.to_string_lossy().contains(&infix)
            && fs::read(&file).is_ok_and(|bytes| serde_json::from_slice::<IgnoredAny>(&bytes).is_err())
            && fs::remove_file(&file).is_ok()
        {
            tracing::warn!(file = %file.display(), "removed a damaged result of the CNI plugins");
            found = true;
        }
    }
    found
}
