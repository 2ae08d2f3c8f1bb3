//! Blocks the writes to a volume. A process of its own thaws it when the agent dies or hangs.

use std::cmp::Reverse;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::ioctl::{NoArg, Opcode, ioctl, opcode};

use super::command::failed;
use super::error::MachineError;
use super::freeze_record::{FreezeRecord, FreezeTarget};
use super::lvm;
use super::settle::BusyReason;
use super::volume::Volume;

/// Begins each script. With this score, the OOM killer spares a process even if it ends the whole
/// control group.
const SURVIVE: &str = "trap '' HUP INT TERM PIPE; echo -1000 2>/dev/null >/proc/self/oom_score_adj";

/// Arguments: the tool, its two verbs, the volume, seconds. Exits with 0 only if the volume stayed
/// frozen until standard input was closed.
const SCRIPT: &str = r#"
"$0" "$1" "$3" >&2 || exit
echo
timeout -s KILL "$4" cat
held=$?
"$0" "$2" "$3" && exit $held
"#;

/// Arguments: seconds, the tool that thaws, its verb, the mount points. A line on standard input
/// ends it. It repeats after the timeout, because a freeze may still have been under way.
/// Each volume is thawed by a process of its own, since one whose freeze hangs blocks that process.
const WATCHDOG: &str = r#"
seconds=$0 tool=$1 verb=$2
shift 2
command -v "$tool" >/dev/null || { echo "it is not installed" >&2; exit 1; }
until timeout -s KILL "$seconds" sh -c 'echo; read line'; do
    status=$? seconds=1
    exec 2>/dev/null
    for mount; do "$tool" "$verb" "$mount" & done
    wait
    [ $status = 124 ] || [ $status -gt 128 ] || exit
done
"#;
const FIFREEZE: Opcode = opcode::read_write::<i32>(b'X', 119);
const FITHAW: Opcode = opcode::read_write::<i32>(b'X', 120);

/// Starts a shell, and waits for its first line. Fails with its error output.
fn start_shell(shell: &mut Command) -> Result<Child, String> {
    shell.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
    let mut process = shell.spawn().map_err(|error| error.to_string())?;
    if process.stdout.as_mut().is_some_and(|ready| ready.read_exact(&mut [0]).is_ok()) {
        return Ok(process);
    }
    let output = process.wait_with_output().map_err(|error| error.to_string())?;
    Err(String::from_utf8_lossy(&output.stderr).into_owned())
}

/// A frozen volume. Dropping it thaws it.
pub(crate) struct Freeze {
    process: Child,
    volume: PathBuf,
    timeout: Duration,
}

impl Freeze {
    /// Freezes its file system, too. LVM fails to take a snapshot of one that `fsfreeze` has frozen.
    pub(crate) fn logical_volume(device: &Path, timeout: Duration) -> Result<Self, MachineError> {
        Self::start(["dmsetup", "suspend", "resume"], device, timeout)
    }

    fn start(tool: [&str; 3], volume: &Path, timeout: Duration) -> Result<Self, MachineError> {
        let failed =
            |output: String| failed(tool[0], &[tool[1], &volume.to_string_lossy()], output);
        let mut shell = Command::new("sh");
        shell
            .args(["-c", &[SURVIVE, SCRIPT].concat()])
            .args(tool)
            .arg(volume)
            .arg(timeout.as_secs().max(1).to_string());
        let process = start_shell(&mut shell).map_err(failed)?;
        Ok(Self { process, volume: volume.to_owned(), timeout })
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
        let was_killed = self.process.wait().is_ok_and(|status| status.code().is_none());
        if was_killed {
            lvm::resume(&self.volume);
        }
    }
}

/// The longest time for which any of several freezes has blocked writes.
#[derive(Clone, Default)]
pub(crate) struct LongestPause(Arc<Mutex<Duration>>);

impl LongestPause {
    pub(crate) fn get(&self) -> Duration {
        *self.0.lock()
    }

    pub(super) fn note(&self, pause: Duration) {
        let mut longest = self.0.lock();
        *longest = pause.max(*longest);
    }
}

/// Frozen file systems, which are thawed on drop. Freezing a volume that is served from a file writes
/// to the volume with that file, so it is frozen first.
pub(crate) struct FreezeStack {
    frozen: Vec<(PathBuf, File)>,
    /// It starts before the first freeze, so that writes wait for no program.
    watchdog: Option<Watchdog>,
    /// After the watchdog, so that it outlasts each thaw.
    record: Option<FreezeRecord>,
    frozen_since: Option<Instant>,
    pub(super) longest_pause: LongestPause,
}

impl FreezeStack {
    pub(crate) fn of<'v>(
        volumes: impl IntoIterator<Item = &'v Volume>,
        timeout: Duration,
        longest_pause: LongestPause,
    ) -> Result<Self, MachineError> {
        let mut volumes = Vec::from_iter(volumes);
        volumes.sort_by_key(|volume| {
            (Reverse(volume.loop_depth), !volume.is_served, volume.blocks_lvm(), volume.number)
        });
        volumes.dedup_by_key(|volume| volume.number);
        let mounts = Vec::from_iter(
            volumes.iter().filter_map(|volume| Some((*volume, volume.freezable()?))),
        );

        if mounts.is_empty() {
            return Ok(Self {
                frozen: Vec::new(),
                watchdog: None,
                record: None,
                frozen_since: None,
                longest_pause,
            });
        }

        let paths = mounts.iter().map(|(_, mount)| *mount);
        let targets = paths.clone().map(|path| FreezeTarget::MountPoint(path.to_owned()));
        let record = FreezeRecord::write(&Vec::from_iter(targets));
        let watchdog = Watchdog::start(["fsfreeze", "--unfreeze"], paths, timeout)?;
        let mut stack = Self {
            frozen: Vec::new(),
            watchdog: Some(watchdog),
            record,
            frozen_since: Some(Instant::now()),
            longest_pause,
        };

        for (volume, mount) in mounts {
            stack.frozen.push((volume.name.clone(), freeze_file_system(volume, mount)?));

            // The watchdog has thawed the earlier ones, so further freezes would be in vain.
            if stack.watchdog.as_ref().is_some_and(Watchdog::is_late) {
                let reason = BusyReason::SlowFreeze;
                return Err(MachineError::Busy { volume: volume.name.clone(), reason });
            }
        }
        Ok(stack)
    }

    /// Fails unless all were frozen until now.
    pub(crate) fn thaw(&mut self) -> Result<(), MachineError> {
        let Some(watchdog) = &mut self.watchdog else { return Ok(()) };
        let is_late = watchdog.is_late();

        let frozen = std::mem::take(&mut self.frozen);
        let were_frozen = thaw_each(&frozen);
        if let Some(since) = self.frozen_since.take() {
            self.longest_pause.note(since.elapsed());
        }

        let mut results = frozen.into_iter().zip(were_frozen);
        if let Some(((volume, _), _)) = results.find(|(_, was_frozen)| is_late || !was_frozen) {
            let timeout = watchdog.timeout;
            // Dropping it makes it thaw whatever is still frozen.
            self.watchdog = None;
            return Err(MachineError::Thawed { volume, timeout });
        }
        watchdog.dismiss();
        self.record = None;
        Ok(())
    }
}

/// Returns the open mount point.
fn freeze_file_system(volume: &Volume, mount: &Path) -> Result<File, MachineError> {
    let failed = |source| MachineError::Freeze { volume: volume.name.clone(), source };
    let folder = File::open(mount).map_err(failed)?;

    // After an unmount, the path leads to the file system below, which must not be frozen.
    if Some(folder.metadata().map_err(failed)?.dev()) != volume.mount_device {
        return Err(MachineError::Changed { volume: volume.name.clone() });
    }

    match control::<FIFREEZE>(&folder) {
        Ok(()) => Ok(folder),
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
            Err(MachineError::Busy { volume: volume.name.clone(), reason: BusyReason::Frozen })
        }
        Err(error) => Err(failed(error)),
    }
}

pub(super) fn thaw_if_frozen(mount: &Path) {
    // The kernel refuses to thaw a file system that is not frozen.
    let _ = File::open(mount).and_then(|folder| control::<FITHAW>(&folder));
}

/// Thaws each volume on a thread of its own, because a thaw writes to its disk, which may hang or
/// wait for another volume. Returns whether each was still frozen.
fn thaw_each(frozen: &[(PathBuf, File)]) -> Vec<bool> {
    std::thread::scope(|scope| {
        let threads = Vec::from_iter(frozen.iter().map(|(_, folder)| {
            std::thread::Builder::new().spawn_scoped(scope, || control::<FITHAW>(folder))
        }));

        // If a thread cannot be started, the watchdog thaws its volume.
        let results = threads.into_iter().map(|thread| thread.ok()?.join().ok()?.ok());
        results.map(|result| result.is_some()).collect()
    })
}

impl Drop for FreezeStack {
    fn drop(&mut self) {
        let _ = self.thaw();
    }
}

#[expect(unsafe_code, reason = "an ioctl")]
fn control<const REQUEST: Opcode>(folder: &File) -> io::Result<()> {
    // SAFETY: FIFREEZE and FITHAW ignore their argument.
    Ok(unsafe { ioctl(folder, NoArg::<REQUEST>::new()) }?)
}

/// Thaws file systems after a timeout, or when it is dropped without being dismissed.
struct Watchdog {
    process: Child,
    started: Instant,
    timeout: Duration,
}

impl Watchdog {
    fn start<'p>(
        tool: [&str; 2],
        mounts: impl IntoIterator<Item = &'p Path>,
        timeout: Duration,
    ) -> Result<Self, MachineError> {
        let (seconds, started) = (timeout.as_secs().max(1), Instant::now());
        let mut shell = Command::new("sh");
        shell
            .args(["-c", &[SURVIVE, WATCHDOG].concat(), &seconds.to_string()])
            .args(tool)
            .args(mounts);
        let process = start_shell(&mut shell).map_err(|why| failed(tool[0], &tool[1..], why))?;
        Ok(Self { process, started, timeout: Duration::from_secs(seconds) })
    }

    fn is_late(&self) -> bool {
        self.started.elapsed() >= self.timeout
    }

    fn dismiss(&mut self) {
        if let Some(mut input) = self.process.stdin.take() {
            let _ = input.write_all(b"\n");
        }
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        let _ = self.process.wait();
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
    fn a_watchdog_thaws_when_its_owner_is_gone_or_late_and_not_otherwise() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let watch = |seconds| {
            file.as_file().set_permissions(PermissionsExt::from_mode(0o400)).expect("frozen");
            Watchdog::start(["chmod", "600"], [file.path()], Duration::from_secs(seconds))
                .expect("it runs")
        };
        watch(600).dismiss();
        assert!(is_frozen(file.path()));
        drop(watch(600));
        assert!(!is_frozen(file.path()));
        let mut late = watch(1);
        late.process.stdout.as_mut().expect("a pipe").read_exact(&mut [0]).expect("it repeats");
        assert!(!is_frozen(file.path()));
    }

    #[test]
    fn a_thaw_that_waits_for_another_volume_does_not_keep_that_one_frozen() {
        let folder = tempfile::tempdir().expect("a folder");
        let [tool, upper, lower] = ["thaw", "upper", "lower"].map(|name| folder.path().join(name));
        let script = format!(
            r#"[ "$1" = {lower:?} ] || until [ -e {lower:?} ]; do sleep 0.1; done; touch "$1""#
        );
        std::fs::write(&tool, script).expect("written");

        let command = ["sh", tool.to_str().expect("Unicode")];
        let mounts = [upper.as_path(), lower.as_path()];
        drop(Watchdog::start(command, mounts, Duration::from_secs(600)).expect("it runs"));

        assert!(upper.exists() && lower.exists());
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
