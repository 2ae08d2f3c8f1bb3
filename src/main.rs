//! The one binary of Outrider: it joins the commands of the crates `manage`, `data` and `members`.
//! The features `demo`, `bench` and `lab` add the commands of these folders of `tools`.
//!
//! | module | idea |
//! | --- | --- |
//! | [`cli`] | the command line, noun then verb |
//! | [`report`] | codes and remedies for the errors of libraries |

#![deny(clippy::print_stdout, clippy::print_stderr, reason = "names could forge lines")]

mod cli;
mod report;

use std::process::ExitCode;

use outrider_terminal::CommandError;

fn main() -> ExitCode {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    keep_freed_memory();
    // Before any thread starts, so that all inherit its limits and its priority.
    if std::env::args_os().nth(1).is_some_and(|word| word == outrider_scan::process::SUBCOMMAND) {
        return outrider_scan::process::serve();
    }
    outrider_terminal::set_classifier(report::classify);
    let line = outrider_cli_manage::connect::shared_last(std::env::args_os());
    let (cli, matches) = match cli::spellings::parse(&line) {
        Ok(parsed) => parsed,
        // A mistake in a `restore_command` must not look like the end of the log.
        Err(error)
            if error.use_stderr()
                && line.get(1..3).is_some_and(|words| words == ["postgres", "fetch"]) =>
        {
            let _ = error.print();
            return outrider_cli_data::postgres::fetch_failure();
        }
        Err(error) => error.exit(),
    };
    let json = cli.wants_json();
    if let Err(refusal) = cli::quantities::review(&matches) {
        return refusal.print(json);
    }

    let mut builder = tokio::runtime::Builder::new_multi_thread();
    // PostgreSQL starts a process for each WAL file, which needs no thread for each processor.
    if line.get(1).is_some_and(|noun| noun == "postgres") {
        builder.worker_threads(1);
    }
    let runtime = match builder.enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return CommandError::from(error).print(json),
    };
    let result = runtime.block_on(Box::pin(cli.run()));
    // A library's task that is still waiting must not delay the exit.
    runtime.shutdown_timeout(std::time::Duration::from_secs(2));
    match result {
        Ok(code) => code,
        Err(failure) => failure.print(json),
    }
}

/// By default glibc returns the memory of each chunk to the kernel, which zeroes it for the next one.
/// That costs about a fifth of the rate at which storage is read.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[expect(unsafe_code, reason = "calls of the C library")]
fn keep_freed_memory() {
    // Each arena keeps freed memory of its own, and the default is eight for each processor.
    let arenas = std::thread::available_parallelism().map_or(2, |cores| cores.get().min(8));
    // SAFETY: the calls take plain numbers, and no other thread exists yet.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, arenas as i32);
        libc::mallopt(libc::M_MMAP_THRESHOLD, 8 << 20);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 32 << 20);
    }
}
