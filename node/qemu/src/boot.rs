//! Detects whether a VM boots: by its guest agent, by a serial console that QEMU records, and by
//! its screen or a TCP port if requested.

pub(crate) mod console;
pub(crate) mod port;
pub(crate) mod screen;

use std::io::{Read, Seek, SeekFrom};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{BootCheck, BootEvidence, BootReport, HypervisorError};
use outrider_proto::ids::VmGuid;
use tokio::time::Instant;

use crate::Qemu;
use crate::boot::console::{ConsoleTranscript, SerialConsole, consoles};
use crate::boot::port::PortProbe;
use crate::boot::screen::SettleDetector;
use crate::error::QemuError;
use crate::inventory::machine::Machine;
use crate::monitor::commands;
use crate::monitor::guest_agent::GuestAgent;
use crate::restore::process;

/// Interval between two checks.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const ENDED_AT_START: &str = "its QEMU ended right after its start";
/// Maximum number of console bytes per check; later checks read the rest.
const MAX_CONSOLE_READ_BYTES: u64 = 1 << 20;

/// A console and the position up to which it was read.
struct ConsoleCursor {
    console: SerialConsole,
    offset: u64,
    said: ConsoleTranscript,
}

impl ConsoleCursor {
    /// Starts at the end of the existing output. If QEMU is about to truncate the file, starts at
    /// its beginning.
    fn begin(console: SerialConsole, starts: bool) -> Self {
        let offset = match &console {
            SerialConsole::File { appends: false, .. } if starts => 0,
            SerialConsole::File { path, .. } => std::fs::metadata(path).map_or(0, |m| m.len()),
            SerialConsole::Ring { .. } => 0,
        };
        Self { console, offset, said: ConsoleTranscript::default() }
    }

    async fn read(&mut self, machine: &Machine, wanted: Option<&str>) {
        let read = match &self.console {
            SerialConsole::File { path, .. } => {
                read_console_file(path, self.offset).unwrap_or_default()
            }
            SerialConsole::Ring { chardev } => {
                let read = machine.qmp.execute(commands::ringbuf_read(chardev, 65536)).await;
                read.unwrap_or_default().into_bytes()
            }
        };
        self.offset += read.len() as u64;
        self.said.take(&read, wanted);
    }
}

/// The next output in a console's file.
///
/// # Errors
/// The file cannot be read.
pub fn read_console_file(path: &Path, offset: u64) -> std::io::Result<Vec<u8>> {
    let mut file = std::fs::File::open(path)?;
    file.seek(SeekFrom::Start(offset))?;
    let mut bytes = Vec::new();
    file.take(MAX_CONSOLE_READ_BYTES).read_to_end(&mut bytes)?;
    Ok(bytes)
}

impl Qemu {
    /// Starts a VM and watches it.
    pub(crate) async fn boot(
        &self,
        lease: &Lease,
        vm: VmGuid,
        check: &BootCheck,
    ) -> Result<BootReport, HypervisorError> {
        let began = Instant::now();
        let starts = self.fleet.find(vm).is_none();
        // Find the consoles before the VM starts: output of an earlier VM of this name is not a
        // sign.
        let kept = match (starts, self.definition(vm)) {
            (true, Some((_, defined))) => consoles(&defined.argv, &defined.cwd),
            _ => Vec::new(),
        };
        let mut readings: Vec<ConsoleCursor> =
            kept.into_iter().map(|console| ConsoleCursor::begin(console, starts)).collect();

        let ended_early = |how: String| BootReport {
            ended: Some(how),
            elapsed: began.elapsed(),
            ..BootReport::default()
        };
        match self.power_on(vm).await {
            Ok(()) => {}
            Err(QemuError::ExitedEarly { said, .. }) => {
                return Ok(ended_early(format!("its QEMU ended: {said}")));
            }
            Err(error) if self.definition(vm).is_some() && self.has_crashed(vm, &error).await => {
                return Ok(ended_early(ENDED_AT_START.to_owned()));
            }
            Err(error) => return Err(error.into()),
        }
        let Some(machine) = self.fleet.find(vm) else {
            return Ok(ended_early(ENDED_AT_START.to_owned()));
        };

        if !starts {
            let (argv, cwd) = process::started_with(machine.qmp.peer());
            readings =
                consoles(&argv, &cwd).into_iter().map(|c| ConsoleCursor::begin(c, false)).collect();
        }
        let mut settling = SettleDetector::default();
        let mut agent = String::new();
        let mut booting = BootReport::default();
        let mut probe = None;
        if let Some(guest) = check.port {
            probe = Some(PortProbe::plug_in(&machine, guest).await);
        }
        // The loop is left without an early return, so that the probe is unplugged.
        while lease.check().is_ok() {
            let left = check.timeout.saturating_sub(began.elapsed());
            booting.evidence = match &mut probe {
                Some(Ok(probe)) => probe.sign(&machine).await,
                Some(Err(_)) => None,
                None => {
                    self.poll(&machine, check, &mut readings, &mut settling, &mut agent, left).await
                }
            };
            if booting.evidence.is_none() {
                booting.ended = self.ended(&machine).await;
            }
            booting.elapsed = began.elapsed();
            let blind =
                check.text.is_some() && readings.is_empty() || matches!(probe, Some(Err(_)));
            if booting.evidence.is_some()
                || booting.ended.is_some()
                || blind
                || booting.elapsed >= check.timeout
            {
                break;
            }
            tokio::time::sleep(POLL_INTERVAL.min(check.timeout - booting.elapsed)).await;
        }
        if probe.is_some() {
            port::unplug(&machine).await;
        }
        lease.check()?;
        if booting.evidence.is_none() {
            booting.missing_evidence = match probe {
                Some(Ok(probe)) => vec![probe.missing_evidence()],
                Some(Err(why)) => vec![format!("its port cannot be checked: {why}")],
                None => missing_evidence(&machine, check, &readings, &agent),
            };
            booting.console = readings.iter().flat_map(|r| r.said.last()).collect();
            booting.screenshot =
                screen::keep(&machine, &machine.qmp.socket().with_extension("screen")).await;
        }
        Ok(booting)
    }

    /// Checks all signs once.
    async fn poll(
        &self,
        machine: &Arc<Machine>,
        check: &BootCheck,
        readings: &mut [ConsoleCursor],
        settling: &mut SettleDetector,
        agent: &mut String,
        left: Duration,
    ) -> Option<BootEvidence> {
        let wanted = check.text.as_deref();
        for reading in readings {
            reading.read(machine, wanted).await;
            if let Some(line) = reading.said.sign() {
                return Some(BootEvidence::Console(line.to_owned()));
            }
        }
        if wanted.is_some() {
            return None;
        }
        if let Some(socket) = machine.agent_socket() {
            let whole = Duration::from_secs(left.as_secs().max(1));
            match ping(&socket, self.config.guest_agent.min(whole)).await {
                Ok(()) => return Some(BootEvidence::GuestAgent),
                Err(reason) => *agent = reason,
            }
        }
        if check.screen
            && let Ok(Some(picture)) = screen::look(machine, &self.scratch).await
            && let Some((width, height)) = settling.take(picture, Instant::now())
        {
            return Some(BootEvidence::Screen { width, height });
        }
        None
    }

    /// How the VM ended or stopped permanently, if it did.
    async fn ended(&self, machine: &Machine) -> Option<String> {
        if machine.qmp.is_closed() {
            let log = machine.qmp.socket().with_extension("log");
            return Some(format!("its QEMU ended: {}", process::last_line(&log)));
        }
        match machine.run_state().await.ok()?.as_str() {
            "shutdown" => Some("the guest turned it off".into()),
            "guest-panicked" => Some("the guest panicked".into()),
            "internal-error" => Some("QEMU stopped it for an internal error".into()),
            "io-error" => Some("QEMU stopped it, since a disk could not be read or written".into()),
            _ => None,
        }
    }
}

async fn ping(socket: &Path, timeout: Duration) -> Result<(), String> {
    let mut agent = GuestAgent::connect(socket, timeout).await?;
    agent.execute(commands::guest_ping(), timeout).await.map(drop)
}

/// The signs that were checked without success, and those that could not be checked.
fn missing_evidence(
    machine: &Machine,
    check: &BootCheck,
    readings: &[ConsoleCursor],
    agent: &str,
) -> Vec<String> {
    let mut reported = Vec::new();
    let unread = "no serial console that QEMU keeps (give its character device a logfile)";
    match &check.text {
        Some(text) if readings.is_empty() => {
            reported.push(format!("the text {text:?} cannot be looked for: it has {unread}"));
            return reported;
        }
        Some(text) => {
            reported.push(format!("the text {text:?} is on none of its serial consoles"));
            return reported;
        }
        None if readings.is_empty() => reported.push(format!("it has {unread}")),
        None => reported.push("no login prompt is on its serial console".into()),
    }
    reported.push(match machine.agent_socket() {
        Some(_) => format!("its guest agent {agent}"),
        None => "it has no guest agent socket".into(),
    });
    if check.screen {
        reported.push("its screen settled on no picture but firmware's".into());
    }
    reported
}
