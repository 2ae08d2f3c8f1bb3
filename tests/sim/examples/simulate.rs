//! The simulator's command line: `cargo run -p outrider-sim --example simulate -- --help`.

#[cfg(target_os = "linux")]
fn main() -> Result<std::process::ExitCode, Box<dyn std::error::Error>> {
    outrider_sim::cli::main()
}

#[cfg(not(target_os = "linux"))]
fn main() -> Result<(), &'static str> {
    Err("the simulator runs on Linux only")
}
