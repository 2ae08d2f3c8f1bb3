//! Blocks the writes to a volume. A process of its own freezes and thaws it, so that it is thawed when
//! the agent dies or hangs.

use std::cmp::Reverse;
use std::io::Read;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use super::command::failed;
use super::error::MachineError;
use super::volume::Volume;

/// Arguments: the tool, its two verbs, the volume, seconds. Exits with 0 only if the volume stayed
/// frozen until standard input was closed.
const SCRIPT: &str = r#"
trap '' HUP INT TERM PIPE
"$0" "$1" "$3" >&2 || exit
echo
timeout -s KILL "$4" cat
held=$?
"$0" "$2" "$3" && exit $held
"#;

/// A frozen volume. Dropping it thaws it.
pub(crate) struct Freeze {
    process: Child,
    volume: PathBuf,
    timeout: Duration,
}

impl Freeze {
    fn file_system(mount: &Path, timeout: Duration) -> Result<Self, MachineError> {
        Self::start(["fsfreeze", "--freeze", "--unfreeze"], mount, timeout)
    }

    /// Freezes its file system, too. LVM fails to take a snapshot of one that `fsfreeze` has frozen.
    pub(crate) fn logical_volume(device: &Path, timeout: Duration) -> Result<Self, MachineError> {
        Self::start(["dmsetup", "suspend", "resume"], device, timeout)
    }

    fn start(tool: [&str; 3], volume: &Path, timeout: Duration) -> Result<Self, MachineError> {
        let failed =
            |output: String| failed(tool[0], &[tool[1], &volume.to_string_lossy()], output);
        let mut shell = Command::new("sh");
        shell.args(["-c", SCRIPT]).args(tool).arg(volume).arg(timeout.as_secs().max(1).to_string());
        shell.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
        let mut process = shell.spawn().map_err(|error| failed(error.to_string()))?;
        if process.stdout.as_mut().is_some_and(|frozen| frozen.read_exact(&mut [0]).is_ok()) {
            return Ok(Self { process, volume: volume.to_owned(), timeout });
        }
        let output = process.wait_with_output().map_err(|error| failed(error.to_string()))?;
        Err(failed(String::from_utf8_lossy(&output.stderr).into_owned()))
    }

    /// Fails unless the volume was frozen until now.
    pub(crate) fn thaw(mut self) -> Result<(), MachineError> {
        if self.process.wait().is_ok_and(|status| status.success()) {
            Ok(())
        } else {
            Err(self.thawed_early())
        }
    }

    fn thawed_early(&self) -> MachineError {
        MachineError::Thawed { volume: self.volume.clone(), timeout: self.timeout }
    }
}

impl Drop for Freeze {
    fn drop(&mut self) {
        // This closes its standard input first.
        let _ = self.process.wait();
    }
}

/// Frozen file systems. Freezing and thawing an image writes to the volume with its file, so it is
/// frozen before that volume and thawed after it, also on drop.
#[derive(Default)]
pub(crate) struct FreezeStack(Vec<Freeze>);

impl FreezeStack {
    pub(crate) fn of<'v>(
        volumes: impl IntoIterator<Item = &'v Volume>,
        timeout: Duration,
    ) -> Result<Self, MachineError> {
        let (mut volumes, mut stack) = (Vec::from_iter(volumes), Self::default());
        volumes.sort_by_key(|it| (Reverse(it.loop_depth), it.blocks_lvm()));
        for mount in volumes.into_iter().filter_map(Volume::freezable) {
            stack.0.push(Freeze::file_system(mount, timeout)?);
        }
        Ok(stack)
    }

    /// Fails unless all were frozen until now.
    pub(crate) fn thaw(&mut self) -> Result<(), MachineError> {
        while let Some(freeze) = self.0.pop() {
            freeze.thaw()?;
        }
        Ok(())
    }
}

impl Drop for FreezeStack {
    fn drop(&mut self) {
        self.0.reverse();
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// Freezes a file, whose mode shows it.
    fn freeze(file: &Path, seconds: u64) -> Result<Freeze, MachineError> {
        Freeze::start(["chmod", "400", "600"], file, Duration::from_secs(seconds))
    }

    fn is_frozen(file: &Path) -> bool {
        file.metadata().expect("a file").permissions().mode() & 0o777 == 0o400
    }

    #[test]
    fn a_freeze_ends_with_its_owner_or_its_time_and_says_which() {
        let file = tempfile::Builder::new().prefix("a $(b) 'c'").tempfile().expect("a file");
        let file = file.path();
        let held = freeze(file, 600).expect("frozen");
        assert!(is_frozen(file));
        held.thaw().expect("in time");
        assert!(!is_frozen(file));
        drop(freeze(file, 600).expect("frozen"));
        assert!(!is_frozen(file));

        let mut late = freeze(file, 1).expect("frozen");
        let _open = late.process.stdin.take();
        assert!(matches!(late.thaw(), Err(MachineError::Thawed { .. })));
        assert!(!is_frozen(file));
        assert!(matches!(freeze(&file.join("missing"), 600), Err(MachineError::Command { .. })));
    }
}
