//! Installs `hook.sh`, with which a revert to an internal snapshot works whatever the agent is doing.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use rustix::process::{Pid, Signal, kill_process};

use crate::client::daemon_name;

/// Where the agent installs its hook.
pub const PATH: &str = "/etc/libvirt/hooks/qemu.d/outrider";
/// Exists from before the hook is written until the daemon has been reloaded. A reboot removes it,
/// and starts a daemon that finds the hook.
pub(crate) const RELOAD_MARKER: &str = "/run/outrider-libvirt-hook.pending";
const SCRIPT: &str = include_str!("hook.sh");
const MODE: u32 = 0o755;

/// Whether this release's hook is in place. Blocks.
pub(crate) fn is_installed() -> bool {
    let is_executable = |file: std::fs::Metadata| file.permissions().mode() & MODE == MODE;
    std::fs::read(PATH).is_ok_and(|script| script == SCRIPT.as_bytes())
        && std::fs::metadata(PATH).is_ok_and(is_executable)
}

/// Whether the daemon may not have found the hook yet. Blocks.
pub(crate) fn awaits_reload() -> bool {
    Path::new(RELOAD_MARKER).exists()
}

/// Writes the hook and reloads the daemon, unless an administrator has emptied the hook's file.
/// Completes what an earlier call left undone. Call it while the daemon answers: one that is still
/// starting would die of the signal. Blocks.
pub(crate) fn install() -> io::Result<()> {
    let path = Path::new(PATH);
    if path.metadata().is_ok_and(|file| file.len() == 0) {
        return Ok(());
    }
    if !is_installed() {
        std::fs::write(RELOAD_MARKER, "")?;
        path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        outrider_process::io::fs::write_atomic(path, SCRIPT.as_bytes())
            .map_err(io::Error::other)?;
        std::fs::set_permissions(path, Permissions::from_mode(MODE))?;
    }
    if awaits_reload() {
        reload_daemon()?;
        std::fs::remove_file(RELOAD_MARKER)?;
    }
    Ok(())
}

/// libvirt looks for hooks only when it starts or reloads.
fn reload_daemon() -> io::Result<()> {
    let name = daemon_name();
    let pid = std::fs::read_to_string(format!("/run/{name}.pid")).unwrap_or_default();
    let is_daemon = |pid: &i32| {
        std::fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|comm| comm.trim() == name)
    };
    let pid = pid.trim().parse().ok().filter(is_daemon).and_then(Pid::from_raw);
    let pid = pid.ok_or_else(|| {
        io::Error::other(format!(
            "/run/{name}.pid does not name the running daemon; run `systemctl reload {name}`"
        ))
    })?;
    Ok(kill_process(pid, Signal::HUP)?)
}
