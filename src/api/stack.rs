//! Room for libraries that recurse as deep as their input nests: a thread's stack has 2 MB, and its overflow ends the
//! process.

/// Stack that suffices for the deepest expression or pattern, bytes.
const STACK: usize = 64 << 20;

/// Runs `work` in a thread with a large stack.
pub(crate) fn deep<T: Send>(work: impl FnOnce() -> Result<T, String> + Send) -> Result<T, String> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("deep".into()).stack_size(STACK);
        let thread = thread.spawn_scoped(scope, work).map_err(|error| error.to_string())?;
        thread.join().unwrap_or_else(|_| Err("internal error".into()))
    })
}
