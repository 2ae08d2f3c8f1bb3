//! The coordinators: processes of this binary, each with its own configuration file.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use outrider_harness::config::{FabricConfig, MemberConfig, table, text};
use outrider_harness::process::{Attachment, MemoryUse, Process, ProcessSpec};
use outrider_harness::relay::Relay;
use outrider_proto::role::Role;
use outrider_setup::fabric::FabricDir;
use outrider_terminal::CommandError;
use toml::toml;

use super::DAY;

/// Timeout for a coordinator to start serving, and to stop.
const PROCESS_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct CoordinatorProcesses {
    running: BTreeMap<u64, Process>,
    addresses: Vec<SocketAddr>,
    _relays: Vec<Relay>,
}

impl CoordinatorProcesses {
    /// Starts `count` coordinators with the round-trip time `rtt` between them, and returns when
    /// all serve requests.
    pub(super) async fn start(
        dir: &Path,
        fabric: &FabricDir,
        count: u64,
        rtt: Duration,
        hosts: u32,
    ) -> Result<Self, CommandError> {
        let (mut addresses, mut relays, mut reached) = (Vec::new(), Vec::new(), Vec::new());
        for _ in 0..count {
            let address = outrider_process::net::ports::unused(Ipv4Addr::LOCALHOST.into())?;
            if !rtt.is_zero() {
                relays.push(Relay::start(address, rtt / 2).await?);
            }
            reached.push(relays.last().map_or(address, Relay::address).to_string());
            addresses.push(address);
        }
        let shared = FabricConfig::new(fabric.id(), &reached);
        let mut running = BTreeMap::new();
        for (id, address) in (1..).zip(&addresses) {
            let name = format!("c{id}");
            let identity = fabric.issue(Role::Coordinator, &name, DAY)?;
            let (data, observability) =
                (dir.join("data").join(&name), (Ipv4Addr::LOCALHOST, 0).into());
            let member =
                MemberConfig { name: &name, identity: &identity, data: &data, observability };
            let jobs = hosts * 4;
            let mut more = toml! {
                console = { listen = "127.0.0.1:0" }
                limits = { jobs = jobs, back_off = "100ms" }
                // The storage nodes of this benchmark store nothing, so backups would wait forever
                // for a state backup.
                state_backups = { every = "0s" }
            };
            more.extend(table([("listen", text(address)), ("advertise", text(address))]));
            let file = dir.join(format!("{name}.toml"));
            std::fs::write(
                &file,
                shared.coordinator(id, &member, &fabric.kek_file(), more).to_string(),
            )?;
            let spec = ProcessSpec {
                name: format!("coordinator {name}"),
                program: vec![std::env::current_exe()?],
                arguments: ProcessSpec::member_arguments("coordinator", &file),
                log: file.with_extension("log"),
                attachment: Attachment::Child,
            };
            running.insert(id, Process::start(spec)?);
        }
        for process in running.values_mut() {
            process.wait_ready(PROCESS_TIMEOUT).await?;
        }
        Ok(Self { running, addresses, _relays: relays })
    }

    /// Addresses for agents and operators, without added delay.
    pub(super) fn addresses(&self) -> Vec<String> {
        self.addresses.iter().map(ToString::to_string).collect()
    }

    /// The address of a service on each coordinator, by the coordinator's id.
    pub(super) fn serving(&self, service: &str) -> BTreeMap<u64, SocketAddr> {
        let address = |process: &Process| process.announced()?.addresses.get(service).copied();
        self.running.iter().filter_map(|(id, process)| Some((*id, address(process)?))).collect()
    }

    /// The sum of the resident memory of all coordinators, and the highest peak of any.
    pub(super) fn memory(&self) -> MemoryUse {
        self.running.values().map(Process::memory).fold(MemoryUse::default(), |all, one| {
            MemoryUse { resident: all.resident + one.resident, peak: all.peak.max(one.peak) }
        })
    }

    /// Kills a coordinator without an orderly stop.
    pub(super) fn kill(&mut self, id: u64) -> Result<(), CommandError> {
        let process = self.running.remove(&id);
        process
            .ok_or_else(|| CommandError::new(format!("coordinator c{id} is not running")))?
            .kill();
        Ok(())
    }

    pub(super) async fn stop(mut self) -> Result<(), CommandError> {
        let stops = self.running.values_mut().map(|process| process.stop(PROCESS_TIMEOUT));
        futures::future::try_join_all(stops).await?;
        Ok(())
    }
}
