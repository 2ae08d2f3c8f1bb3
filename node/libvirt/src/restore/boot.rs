//! Detects whether a domain boots: by its guest agent, its first serial console, or its screen.

use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{
    BackendError, BootCheck, BootEvidence, BootReport, BootTest, HypervisorError,
};
use outrider_proto::ids::VmGuid;
use outrider_qemu::commands;
use outrider_qemu::{ConsoleTranscript, Screenshot, SettleDetector, read_console_file};
use tokio::time::Instant;

use crate::client::{Client, DomainState};
use crate::error::LibvirtError;
use crate::rpc::Connection;
use crate::{Host, Libvirt};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Where the output of a serial console is read.
enum ConsoleSource {
    /// libvirt streams a pty.
    Stream(Connection),
    File {
        path: PathBuf,
        offset: u64,
    },
}

impl ConsoleSource {
    /// Adds the output until `deadline` to the transcript.
    async fn read(
        &mut self,
        transcript: &mut ConsoleTranscript,
        text: Option<&str>,
        deadline: Instant,
    ) {
        match self {
            Self::Stream(connection) => {
                while Instant::now() < deadline
                    && let Ok(Ok(output)) =
                        tokio::time::timeout_at(deadline, connection.notification()).await
                {
                    transcript.take(output.payload.rest(), text);
                }
            }
            Self::File { path, offset } => {
                let output = read_console_file(path, *offset).unwrap_or_default();
                *offset += output.len() as u64;
                transcript.take(&output, text);
            }
        }
    }
}

#[async_trait]
impl BootTest for Libvirt {
    fn boot_obstacle(&self, check: &BootCheck) -> Option<&'static str> {
        check.port.map(
            |_| "a port of a libvirt domain cannot be checked; use its guest agent or --boot-text",
        )
    }

    async fn boot_vm(
        &self,
        lease: &Lease,
        vm: VmGuid,
        check: &BootCheck,
    ) -> Result<BootReport, HypervisorError> {
        let host = &self.host;
        let began = Instant::now();
        let mut console = host.start_with_console(lease, vm).await?;
        let mut transcript = ConsoleTranscript::default();
        let mut screen = SettleDetector::default();
        let mut report = BootReport::default();
        let text = check.text.as_deref();
        while report.evidence.is_none() && report.ended.is_none() && began.elapsed() < check.timeout
        {
            lease.check()?;
            let next = Instant::now() + POLL_INTERVAL;
            match &mut console {
                Some(console) => console.read(&mut transcript, text, next).await,
                None if text.is_some() => break,
                None => {}
            }
            report.evidence = match transcript.sign() {
                Some(line) => Some(BootEvidence::Console(line.to_owned())),
                None if text.is_some() => None,
                None => host.other_sign(vm, check.screen.then_some(&mut screen)).await,
            };
            if report.evidence.is_none() {
                report.ended = host.ended(vm).await?.map(str::to_owned);
                tokio::time::sleep_until(next).await;
            }
        }
        report.elapsed = began.elapsed();
        if report.evidence.is_none() {
            report.missing_evidence = missing_signs(check, console.is_some());
            report.console = transcript.last();
            report.screenshot =
                self.save_screenshot(vm, &host.create_domain_dir(vm)?.join("screen")).await;
        }
        Ok(report)
    }

    async fn save_screenshot(&self, vm: VmGuid, stem: &Path) -> Option<PathBuf> {
        let path = stem.with_added_extension("png");
        tokio::fs::write(&path, self.host.screenshot(vm, "png").await?).await.ok()?;
        Some(path)
    }
}

impl Host {
    /// Starts a domain paused, so that no output is missed, and then lets it run.
    async fn start_with_console(
        &self,
        lease: &Lease,
        vm: VmGuid,
    ) -> Result<Option<ConsoleSource>, HypervisorError> {
        let state = self.client.settled_state(vm).await?;
        lease.may_mutate()?;
        if !state.is_active() {
            self.client.start(vm, true).await?;
        }
        let console = match self.read_domain(vm).await?.console_file {
            // What an earlier VM wrote is not a sign.
            Some(path) => Some(ConsoleSource::File {
                offset: path.metadata().map_or(0, |file| file.len()),
                path,
            }),
            None => Client::open_console(vm)
                .await
                .inspect_err(|error| tracing::warn!(%vm, %error, "cannot open the console"))
                .ok()
                .map(ConsoleSource::Stream),
        };
        if matches!(self.client.state(vm).await?, DomainState::Paused | DomainState::IoError) {
            self.client.resume(vm).await?;
        }
        Ok(console)
    }

    async fn other_sign(
        &self,
        vm: VmGuid,
        screen: Option<&mut SettleDetector>,
    ) -> Option<BootEvidence> {
        if self.read_domain(vm).await.ok()?.guest_agent_connected
            && self.client.ping_guest(vm).await.is_ok()
        {
            return Some(BootEvidence::GuestAgent);
        }
        let screen = screen?;
        let (width, height) =
            screen.take(Screenshot::parse(&self.screenshot(vm, "ppm").await?)?, Instant::now())?;
        Some(BootEvidence::Screen { width, height })
    }

    /// How the domain ended or stopped, if it did.
    async fn ended(&self, vm: VmGuid) -> Result<Option<&'static str>, LibvirtError> {
        Ok(match self.client.state(vm).await {
            Ok(DomainState::Off) => Some("it was turned off"),
            Ok(DomainState::Crashed) => Some("the guest crashed"),
            Ok(DomainState::IoError) => {
                Some("libvirt paused it, because a disk could not be read or written")
            }
            Ok(_) => None,
            Err(error) if error.is_absent() => Some("it was removed"),
            Err(error) => return Err(error),
        })
    }

    /// `None` if the domain has no screen. libvirt's own call does not let the format be chosen.
    async fn screenshot(&self, vm: VmGuid, format: &str) -> Option<Vec<u8>> {
        let file = self.private_dir(vm).await.ok()?.join("outrider-screen");
        self.client.qmp(vm, commands::screendump(file.to_str()?, format)).await.ok()?;
        let picture = tokio::fs::read(&file).await.ok();
        // libvirt removes the folder when the domain stops.
        let _ = tokio::fs::remove_file(&file).await;
        picture
    }
}

fn missing_signs(check: &BootCheck, has_console: bool) -> Vec<String> {
    let mut missing = vec![match (&check.text, has_console) {
        (_, false) => "its first serial console cannot be read: it has none that is a pty or a file, or see the agent's log".to_owned(),
        (Some(text), true) => format!("the text {text:?} is not on its serial console"),
        (None, true) => "no login prompt is on its serial console".to_owned(),
    }];
    if check.text.is_none() {
        missing.push("no guest agent answers".into());
        missing
            .extend(check.screen.then(|| "its screen settled on no picture but firmware's".into()));
    }
    missing
}
