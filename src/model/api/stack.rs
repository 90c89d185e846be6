//! A large stack for libraries that recurse as deeply as their input nests. Normal threads have 2 MB, and a
//! stack overflow aborts the process.

/// A stack size in bytes that suffices for the deepest expression or pattern.
const STACK_SIZE: usize = 64 << 20;

/// Runs `work` in a thread with a large stack.
pub(crate) fn with_large_stack<T: Send>(
    work: impl FnOnce() -> Result<T, String> + Send,
) -> Result<T, String> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("deep".into()).stack_size(STACK_SIZE);
        let thread = thread.spawn_scoped(scope, work).map_err(|error| error.to_string())?;
        thread.join().unwrap_or_else(|_| Err("internal error".into()))
    })
}
