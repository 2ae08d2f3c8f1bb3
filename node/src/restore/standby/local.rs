//! What a host does with its standbys on its own: for the agent, and for an operator without coordinators.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{Hypervisor, PowerState};
use outrider_process::identity::Identity;
use outrider_process::net::leader::LeaderClient;
use outrider_process::net::network::Network;
use outrider_process::runtime::clock::Clock;
use outrider_proto::rpc::agent_client::AgentClient;
use outrider_proto::rpc::{ProbeOriginalRequest, StandbyOptions, StandbyPhase, StandbyReport};

use super::Host;
use super::open::OpenStandby;
use super::record::{Record, RecordFile};
use crate::Config;
use crate::job::{JobError, local_lease, record_file};

const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Why the standby of `vm` should not start, if coordinators answer and see its original running.
pub async fn running_original(config: &Config, vm: &str) -> Option<String> {
    let identity = Arc::new(Identity::load(&config.identity_dir).ok()?);
    let leader = LeaderClient::new(config.coordinators.clone(), identity)
        .over(Network::new(config.network.clone()));
    let asked = leader.call(PROBE_TIMEOUT, |channel| async move {
        AgentClient::new(channel).probe_original(ProbeOriginalRequest { vm: vm.to_owned() }).await
    });
    let reply = tokio::time::timeout(PROBE_TIMEOUT, asked).await.ok()?.ok()?;
    Some(reply.into_inner().obstacle).filter(|it| !it.is_empty())
}

/// The standbys of this host.
pub struct LocalStandbys {
    /// Their hypervisor.
    pub hypervisor: Arc<dyn Hypervisor>,
    /// The agent's `state_dir`.
    pub state_dir: PathBuf,
    /// Measures timeouts.
    pub clock: Arc<dyn Clock>,
}

impl LocalStandbys {
    /// Checks each standby that no job works on, and completes what a crash has interrupted.
    /// Returns them in their start order.
    ///
    /// # Errors
    /// The folder of the records cannot be listed.
    pub async fn survey(&self) -> Result<Vec<StandbyReport>, JobError> {
        self.survey_with(true).await
    }

    /// The [survey](Self::survey) for an operator. It also says which VMs have taken over, and are
    /// not running.
    ///
    /// # Errors
    /// The folder of the records cannot be listed.
    pub async fn overview(&self) -> Result<Vec<StandbyReport>, JobError> {
        let mut reports = self.survey().await?;
        for report in reports.iter_mut().filter(|it| it.phase() == StandbyPhase::FailedOver) {
            let Ok(guid) = report.guid.parse() else { continue };
            report.detail = match self.hypervisor.local_vm(guid).await {
                Ok(vm) if vm.power == PowerState::Running => continue,
                Ok(vm) => format!("the VM is {}: --failover starts it", vm.power.as_str()),
                Err(error) => format!("the VM may not be running: {error}"),
            };
        }
        Ok(reports)
    }

    /// Without `plans`, it does not ask again whether the host has all that they need.
    pub(crate) async fn survey_with(&self, plans: bool) -> Result<Vec<StandbyReport>, JobError> {
        if let Err(error) = self.host(&local_lease(&self.clock)).find_restarts().await {
            tracing::warn!(%error, "cannot record that a standby was started again");
        }

        let mut paths = record_file::list(RecordFile::folder(&self.state_dir)).await?;
        paths.sort();
        let mut records = Vec::new();
        for path in paths {
            match self.check(&path, plans).await {
                Ok(record) => records.extend(record),
                Err(error) => tracing::warn!(%error, "cannot read the record of a standby"),
            }
        }
        records.sort_by_key(|it: &Record| it.order.unwrap_or(usize::MAX));
        Ok(records.iter().map(Record::report).collect())
    }

    async fn check(&self, path: &Path, plan: bool) -> Result<Option<Record>, JobError> {
        let lease = local_lease(&self.clock);
        if let Some(file) = RecordFile::try_lock(path.to_owned()).await?
            && let Some(mut standby) = self.open(file, &lease).await?
        {
            // The record has the failure.
            let _ = standby.repair(plan).await;
        }
        record_file::read(path.to_owned()).await
    }

    /// Starts the standby of the original with this key, when no job works on it any more. Returns it with
    /// what was seen and adjusted.
    ///
    /// # Errors
    /// It was changed, or the hypervisor refuses.
    pub async fn fail_over(
        &self,
        vm: &str,
        options: StandbyOptions,
    ) -> Result<(StandbyReport, Vec<String>), JobError> {
        let lease = local_lease(&self.clock);
        let path = RecordFile::path(&self.state_dir, vm);
        let _claim = RecordFile::lock(RecordFile::claim_path(&path), &lease).await?;
        let file = RecordFile::lock(path, &lease).await?;
        let mut standby = self.open(file, &lease).await?.ok_or_else(|| {
            JobError::HostUnsuitable(format!("this host has no standby of VM {vm}"))
        })?;
        if standby.record.report().has_discarded_data() && !options.force {
            return Err(standby.refusal(
                "has data that a restore of the VM has discarded: add --force to start it with \
                 that data, or recover the coordinators, and fail over with --point",
            ));
        }

        let name = standby.record.name.clone();
        let seen = Box::pin(standby.activate(name, options)).await?;
        Ok((standby.record.report(), [vec![seen], standby.notes].concat()))
    }

    async fn open<'a>(
        &'a self,
        file: RecordFile,
        lease: &'a Lease,
    ) -> Result<Option<OpenStandby<'a>>, JobError> {
        let host = self.host(lease);
        let Some(record) = file.read().await? else { return Ok(None) };
        Ok(Some(OpenStandby { host, file, record, has_just_committed: false, notes: Vec::new() }))
    }

    fn host<'a>(&'a self, lease: &'a Lease) -> Host<'a> {
        Host { hypervisor: &self.hypervisor, lease, state_dir: &self.state_dir }
    }
}
