//! The CPU time and memory of processes, for the benchmarks.

use procfs::process::Process;

/// Processor time that a process and the programs that it ran have used so far, in seconds.
pub fn cpu_seconds(process: &Process) -> procfs::ProcResult<f64> {
    let stat = process.stat()?;
    Ok(((stat.utime + stat.stime) as f64 + (stat.cutime + stat.cstime) as f64)
        / procfs::ticks_per_second() as f64)
}

/// One field of a process's `smaps_rollup`, such as `Pss`, in MB.
pub fn megabytes(process: &Process, field: &str) -> procfs::ProcResult<f64> {
    let maps = process.smaps_rollup()?.memory_map_rollup;
    Ok(maps.iter().filter_map(|map| map.extension.map.get(field)).sum::<u64>() as f64 / 1e6)
}
