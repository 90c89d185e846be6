//! Fails a test whose server has panicked. The server itself survives, and answers 500 or restarts the task.

use std::{panic, sync::Once, thread};

use parking_lot::Mutex;

/// The panics outside test code, with the names of their threads.
static PANICS: Mutex<Vec<(String, String)>> = Mutex::new(Vec::new());

fn thread_name() -> String {
    thread::current().name().unwrap_or_default().to_owned()
}

/// Checks for new panics when it is dropped.
pub struct NoPanics {
    earlier: usize,
}

impl Default for NoPanics {
    fn default() -> Self {
        static HOOK: Once = Once::new();
        HOOK.call_once(|| {
            let print = panic::take_hook();
            panic::set_hook(Box::new(move |info| {
                if !info.location().is_some_and(|at| at.file().contains("/tests/")) {
                    PANICS.lock().push((thread_name(), info.to_string()));
                }
                print(info);
            }));
        });
        Self { earlier: PANICS.lock().len() }
    }
}

impl Drop for NoPanics {
    fn drop(&mut self) {
        let mut new = PANICS.lock()[self.earlier..].to_vec();
        // A test's thread is named by its path. A runtime's thread may belong to any test, so it fails all that run.
        new.retain(|(name, _)| *name == thread_name() || !name.contains("::"));
        assert!(new.is_empty() || thread::panicking(), "the server has panicked: {new:?}");
    }
}

#[test]
#[should_panic = "the server has panicked"]
fn a_contained_panic_fails_the_test() {
    let _guard = NoPanics::default();
    platform::tasks::contain(|| bytes::Bytes::new().split_to(1));
}
