//! Hands a test's thread over to libFuzzer.
//!
//! Limits are in CPU time, unlike libFuzzer's own, because a fuzzer on idle time may not run for minutes.

use std::collections::BTreeSet;
use std::ffi::{CString, c_char, c_int, c_void};
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{env, fs, panic, process, slice, thread};

use nix::libc::{RTLD_DEFAULT, dlsym};
use nix::sys::signal::{Signal, raise};
use nix::time::ClockId;

/// An input that takes longer counts as a hang.
const MAX_INPUT_TIME: Duration = Duration::from_secs(20);
/// Words for every dictionary: the limits of number types, and characters of several bytes.
const EXTREMES: &str =
    "-1 2147483648 4294967295 9223372036854775807 -9223372036854775808 18446744073709551615 1e308 null é € 𝄞";
/// The last folder is read too, so a run fails at once while an earlier finding is not mended.
const ARGUMENTS: &str = "fuzz -timeout=0 -report_slow_units=86400 -reload=0 -print_funcs=0 -print_final_stats=1 \
                         -dict=dictionary -artifact_prefix=findings/ corpus findings";

type Check = Box<dyn Fn(&[u8]) + Send + Sync>;
type Callback = unsafe extern "C" fn(*const u8, usize) -> c_int;
type Driver = unsafe extern "C" fn(*mut c_int, *mut *const *const c_char, Callback) -> c_int;

static CHECK: OnceLock<Check> = OnceLock::new();
static HAS_ADVANCED: AtomicBool = AtomicBool::new(false);

/// Fuzzes until the first finding or for `TRIREME_FUZZ_SECONDS`, and then ends the process.
pub(super) fn run(folder: &Path, seeds: &[Vec<u8>], check: Check) {
    assert!(CHECK.set(check).is_ok(), "a process can fuzz only one target");
    env::set_current_dir(folder).expect("tests/fuzz has made the folder");
    for (number, seed) in seeds.iter().enumerate() {
        fs::write(format!("corpus/seed-{number}"), seed).expect("the corpus is writable");
    }
    fs::write("dictionary", dictionary(seeds)).expect("the folder is writable");
    // libFuzzer saves the input at an abort. A panic counts even if the code under test would catch it.
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        report(info);
        process::abort();
    }));
    let seconds = env::var("TRIREME_FUZZ_SECONDS").ok().and_then(|seconds| seconds.parse().ok());
    let total = Duration::from_secs(seconds.expect("TRIREME_FUZZ_SECONDS is a number"));
    thread::spawn(move || watch(total));
    drive();
}

/// The words of the seeds, in the format of libFuzzer's dictionaries.
fn dictionary(seeds: &[Vec<u8>]) -> String {
    let words = seeds.iter().flat_map(|seed| seed.split(|byte| !byte.is_ascii_alphanumeric()));
    let words: BTreeSet<_> = words.chain(EXTREMES.split(' ').map(str::as_bytes)).collect();
    let usable = words.into_iter().filter(|word| (2..=64).contains(&word.len()));
    usable.map(|word| format!("\"{}\"\n", word.escape_ascii())).collect()
}

fn watch(total: Duration) {
    let mut advanced_at = Duration::ZERO;
    loop {
        thread::sleep(Duration::from_millis(500));
        let used = Duration::from(ClockId::CLOCK_PROCESS_CPUTIME_ID.now().expect("Linux has this clock"));
        if HAS_ADVANCED.swap(false, Ordering::Relaxed) {
            advanced_at = used;
            if used >= total {
                raise(Signal::SIGUSR1).expect("libFuzzer ends at this signal");
            }
        }
        assert!(used - advanced_at < MAX_INPUT_TIME, "one input has taken {MAX_INPUT_TIME:?} of CPU time");
    }
}

/// The driver is looked up at run time, so that ordinary test programs link without libFuzzer.
#[expect(unsafe_code, reason = "libFuzzer has a C interface")]
fn drive() {
    unsafe extern "C" fn one_input(data: *const u8, length: usize) -> c_int {
        // SAFETY: libFuzzer passes an allocation of this length, also for the empty input.
        CHECK.wait()(unsafe { slice::from_raw_parts(data, length) });
        HAS_ADVANCED.store(true, Ordering::Relaxed);
        0
    }
    let arguments: Vec<_> = ARGUMENTS.split(' ').flat_map(CString::new).collect();
    let pointers: Vec<_> = arguments.iter().map(|argument| argument.as_ptr()).collect();
    // SAFETY: the type is the function's documented signature, and the arguments outlive the call.
    unsafe {
        let symbol = dlsym(RTLD_DEFAULT, c"LLVMFuzzerRunDriver".as_ptr());
        let driver = std::mem::transmute::<*mut c_void, Option<Driver>>(symbol);
        let driver = driver.expect("tests/fuzz has linked libFuzzer");
        driver(&mut (pointers.len() as c_int), &mut pointers.as_ptr(), one_input);
    }
}
