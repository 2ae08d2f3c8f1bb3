//! The guest of the tests with real VMs. It is the guest's only program, and the kernel starts it
//! as the first process.
//!
//! It mounts the ext4 file system of each virtio disk, and reports over the second serial port in
//! which state it found them. It checks its own journal against the content of the disks. Then it
//! executes commands from that port: write a pattern that depends on a seed, stop, check again,
//! suspend its guest agent, power off.
//!
//! | file | idea |
//! | --- | --- |
//! | [`kernel`] | calls to the C library and kernel that `std` does not offer |
//! | [`boot`] | devices, modules, mounts, the guest agent |
//! | [`pattern`] | content and position of each record, derived from seed and sequence |
//! | [`journal`] | what was written: intents before, commits after, on the first disk |
//! | [`verify`] | compares the disks with the journal |
//! | [`writer`] | writes batches at a rate and measures each fsync |
//! | [`steer`] | commands and replies, one line each |

// These modules are compiled twice: for the guest without any dependency (see build.rs), and as a
// program of the workspace, so that lints and unit tests include them.
#[cfg(target_os = "linux")]
mod boot;
#[cfg(target_os = "linux")]
mod journal;
#[cfg(target_os = "linux")]
mod kernel;
#[cfg(target_os = "linux")]
mod pattern;
#[cfg(target_os = "linux")]
mod steer;
#[cfg(target_os = "linux")]
mod verify;
#[cfg(target_os = "linux")]
mod writer;

#[cfg(target_os = "linux")]
fn main() {
    const SHUTDOWN: &str = "/sbin/shutdown";
    // The guest agent runs that to shut the machine down.
    if std::env::args().next().is_some_and(|name| name.ends_with("shutdown"))
        && std::env::current_exe().is_ok_and(|it| it.as_os_str() == "/init")
    {
        kernel::sync_all();
        kernel::power_off();
    }
    if std::process::id() != 1 {
        eprintln!("this is the first process of a virtual machine; it does nothing elsewhere");
        std::process::exit(2);
    }
    let _ = std::fs::create_dir_all("/sbin")
        .and_then(|()| std::os::unix::fs::symlink("/init", SHUTDOWN));
    if let Err(error) = boot::boot().and_then(steer::serve) {
        // The message stays in the console's log. The first process must not return.
        eprintln!("guest: {error}");
    }
    kernel::power_off();
}

#[cfg(not(target_os = "linux"))]
fn main() {}
