//! An operator's calls, typed or through the command line.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use outrider_api as api;
use outrider_api::call::Endpoint;
use outrider_process::identity::Identity;
use outrider_settings::group::GroupSettings;
use outrider_settings::policy::PolicyChanges;
use outrider_settings::schedule::ScheduleChanges;
use outrider_settings::value::period;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tonic::Status;

use crate::binary::Program;
use crate::eventually;

/// How long a call searches for a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(20);

/// An operator of a fabric.
#[derive(Debug)]
pub struct Operator {
    client: outrider_client::Operator,
    coordinators: String,
    identity: PathBuf,
    /// The program of the release that the fabric began with, if that is not this one.
    earlier: Option<Program>,
}

/// The result of a command.
#[derive(Debug)]
pub struct Outcome {
    /// Exit code; `None` if a signal ended the command.
    pub code: Option<i32>,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

impl Outcome {
    /// The single JSON object that `--json` prints.
    #[must_use]
    pub fn json(&self) -> Value {
        let text = self.stdout.trim();
        serde_json::from_str(text).unwrap_or_else(|e| panic!("no JSON ({e}): {self:?}"))
    }
}

impl Operator {
    /// An operator with the identity in this folder.
    #[must_use]
    pub fn new(coordinators: Vec<String>, identity: PathBuf) -> Self {
        let loaded = Identity::load(&identity).expect("an identity");
        Self {
            coordinators: coordinators.join(","),
            client: outrider_client::Operator::new(coordinators, Arc::new(loaded), LEADER_TIMEOUT),
            identity,
            earlier: None,
        }
    }

    /// Uses this program's command line while a coordinator of its release leads.
    #[must_use]
    pub fn upgrading_from(self, earlier: Program) -> Self {
        Self { earlier: Some(earlier), ..self }
    }

    /// The earlier program, if the leader understands it.
    fn earlier_program(&self) -> Option<&Program> {
        let is_understood = |program: &&Program| {
            run_program(program, &["host", "list"], &self.environment()).code == Some(0)
        };

        self.earlier.as_ref().filter(is_understood)
    }

    /// Makes a call, and repeats it if its leader is lost meanwhile.
    pub async fn call<Request: Serialize, Answer: DeserializeOwned>(
        &self,
        mut endpoint: Endpoint<Request, Answer>,
        request: &Request,
    ) -> Result<Answer, Status> {
        endpoint.declaration.is_idempotent = true;
        self.client.call(endpoint, request).await
    }

    /// The state of the fabric as its leader sees it. It is an error if no leader answers.
    pub async fn status(&self) -> Result<api::FabricStatus, Status> {
        let status = self.client.status().await?;

        match status.stale {
            true => Err(Status::unavailable(format!("a follower has answered: {status:?}"))),
            false => Ok(status),
        }
    }

    /// The VM with this name or id.
    pub async fn vm(&self, name: &str) -> Result<api::Vm, Status> {
        let mut vms = self.client.vms("").await?;
        vms.retain(|vm| vm.name == name);
        if vms.is_empty() {
            vms = self.client.vms(name).await?;
        }

        vms.into_iter().next().ok_or_else(|| Status::not_found(format!("no VM {name}")))
    }

    /// Waits until the coordinators know that this host has the VM.
    pub async fn placed_on(&self, name: &str, host: &str) {
        eventually(&format!("{name} is known on {host}"), async || {
            let vm = self.vm(name).await.map_err(|e| e.to_string())?;
            if vm.host == host { Ok(()) } else { Err(format!("{vm:?}")) }
        })
        .await;
    }

    /// All hosts.
    pub async fn hosts(&self) -> Result<Vec<api::Host>, Status> {
        self.client.hosts().await
    }

    /// Waits until the list of hosts shows this state.
    pub async fn host_is(&self, name: &str, state: &str) {
        eventually(&format!("{name} is {state}"), async || {
            let hosts = self.hosts().await.map_err(|error| error.to_string())?;
            let found = hosts.iter().find(|host| host.name == name).map(|host| host.state.as_str());
            if found == Some(state) { Ok(()) } else { Err(format!("{found:?}")) }
        })
        .await;
    }

    /// Creates a group that runs only on request.
    pub async fn group(&self, name: &str, vms: &[&str], policy: PolicyChanges) -> api::Group {
        self.group_with(name, vms, GroupSettings { policy, ..GroupSettings::default() }).await
    }

    /// Creates a group with these settings.
    pub async fn group_with(
        &self,
        name: &str,
        vms: &[&str],
        settings: GroupSettings,
    ) -> api::Group {
        let add_vms = vms.iter().map(|vm| (*vm).to_owned()).collect();
        let settings = GroupSettings { name: Some(name.to_owned()), add_vms, ..settings };

        self.call(api::group_calls::create(), &settings).await.expect("a group").group.group
    }

    /// All groups.
    pub async fn groups(&self) -> Vec<api::Group> {
        self.client.groups().await.expect("a list")
    }

    /// Changes a group's policy.
    pub async fn edit_group(&self, group: &str, policy: PolicyChanges) -> api::Group {
        self.edit_group_with(group, GroupSettings { policy, ..GroupSettings::default() }).await
    }

    /// Makes a change of a group that has no effect but its entry in the log.
    pub async fn touch_group(&self, group: &str) {
        let remarks = Some(uuid::Uuid::new_v4().to_string());

        self.edit_group_with(group, GroupSettings { remarks, ..GroupSettings::default() }).await;
    }

    /// Changes any settings of a group.
    pub async fn edit_group_with(&self, group: &str, settings: GroupSettings) -> api::Group {
        self.call(api::group_calls::edit().of(group), &settings).await.expect("edited").group.group
    }

    /// Starts a backup of a VM.
    pub async fn backup(&self, vm: &str, kind: api::BackupKind) -> api::Job {
        let job = self.try_backup(vm, kind).await;
        job.unwrap_or_else(|e| panic!("the backup of {vm} starts: {e}"))
    }

    /// Starts a backup of a VM, which may be refused.
    pub async fn try_backup(&self, vm: &str, kind: api::BackupKind) -> Result<api::Job, Status> {
        let request = api::BackupRequest { vm: vm.to_owned(), kind, ..Default::default() };
        let mut jobs = self.call(api::job_calls::back_up(), &request).await?.jobs;
        assert_eq!(jobs.len(), 1, "one VM, one job");
        Ok(jobs.remove(0))
    }

    /// Cancels a job.
    pub async fn cancel(&self, id: &str) -> Result<api::Job, Status> {
        Ok(self.call(api::job_calls::cancel().of(id), &()).await?.job)
    }

    /// The current state of a job.
    pub async fn job(&self, id: &str) -> Result<api::Job, Status> {
        self.client.job(id).await
    }

    /// The jobs of hosts for a VM, or for all if `vm` is empty, newest first.
    pub async fn jobs(&self, vm: &str) -> Vec<api::Job> {
        use api::JobType::{Copy, GarbageCollection, Maintenance, Retrieval, Verification};

        let query = api::JobQuery { vm: vm.to_owned(), ..Default::default() };
        let mut jobs = self.client.jobs(query).await.expect("a list");
        jobs.retain(|job| {
            !matches!(
                job.job_type,
                Copy | Retrieval | Verification | Maintenance | GarbageCollection
            )
        });
        jobs
    }

    /// Waits until a job has reached its final state.
    pub async fn ended(&self, id: &str) -> api::Job {
        eventually(&format!("job {id} ends"), async || {
            let job = self.job(id).await.map_err(|e| e.to_string())?;
            if job.ended_unix_ms != 0 { Ok(job) } else { Err(format!("{job:?}")) }
        })
        .await
    }

    /// Waits until a job has ended with its data safe and its host clean.
    pub async fn done(&self, id: &str) -> api::Job {
        let job = self.ended(id).await;
        let good = job.state.starts_with("completed") && job.data_safe && job.host_clean;
        assert!(good && job.error_code.is_empty(), "both results are good: {job:?}");
        job
    }

    /// Runs a backup that must succeed, and returns its recovery point.
    pub async fn backed_up(&self, vm: &str, kind: api::BackupKind) -> api::RecoveryPoint {
        let job = self.backup(vm, kind).await;
        let job = self.done(&job.job_id).await;
        // No smaller backup is assessed after its commit, except in a slow rise.
        if job.stats.is_some_and(|it| it.read_bytes.max(it.changed_bytes) >= 16 << 20) {
            eventually("the backup is assessed", async || match self.vm(vm).await {
                // A comparison with a point that a test has destroyed does not end.
                Ok(vm)
                    if !vm.unassessed_point_id.is_empty() && vm.assessment_failure.is_empty() =>
                {
                    Err("pending".to_owned())
                }
                _ => Ok(()),
            })
            .await;
        }
        self.point(vm, &job.point_id).await
    }

    /// Recovery points of a VM, oldest first.
    pub async fn points(&self, vm: &str) -> Vec<api::RecoveryPoint> {
        let mut points = self.client.points(vm).await.expect("a list");
        points.sort_by_key(|p| p.committed_unix_ms);
        points
    }

    /// One recovery point.
    pub async fn point(&self, vm: &str, id: &str) -> api::RecoveryPoint {
        let points = self.points(vm).await;
        let found = points.iter().find(|p| p.point_id == id).cloned();
        found.unwrap_or_else(|| panic!("point {id:?} of {vm} among {points:?}"))
    }

    /// Starts a restore.
    pub async fn restore(&self, mut request: api::RestoreRequest) -> Result<api::Job, Status> {
        if self.earlier_program().is_some() {
            // That release does both without being asked, and refuses the keys.
            request.connect = false;
            request.again = false;
        }

        Ok(self.call(api::restore_calls::start(), &request).await?.job)
    }

    /// Starts a rollback.
    pub async fn roll_back(&self, request: api::RollbackRequest) -> Result<api::Job, Status> {
        Ok(self.call(api::rollback_calls::start(), &request).await?.job)
    }

    /// Runs an operator's command, with the connection options in the environment.
    #[must_use]
    pub fn cli(&self, args: &[&str]) -> Outcome {
        let program = self.earlier_program().cloned().unwrap_or_else(Program::native);

        run_program(&program, args, &self.environment())
    }

    /// The environment in which the program acts as this operator.
    #[must_use]
    pub fn environment(&self) -> [(&'static str, &std::ffi::OsStr); 2] {
        [
            ("OUTRIDER_COORDINATORS", self.coordinators.as_ref()),
            ("OUTRIDER_IDENTITY", self.identity.as_os_str()),
        ]
    }

    /// Like [`Self::cli`], with another identity.
    #[must_use]
    pub fn cli_as(&self, identity: &std::path::Path, args: &[&str]) -> Outcome {
        let [coordinators, (name, _)] = self.environment();
        run(args, &[coordinators, (name, identity.as_os_str())])
    }
}

/// The settings of a group that runs at this interval.
#[must_use]
pub fn every(interval_ms: u64) -> GroupSettings {
    let rules = Some(vec![format!("every {}", period(interval_ms))]);

    GroupSettings {
        schedule: ScheduleChanges { rules, ..Default::default() },
        ..Default::default()
    }
}

/// Runs the program until it exits.
#[must_use]
pub fn run(args: &[&str], env: &[(&str, &std::ffi::OsStr)]) -> Outcome {
    run_program(&Program::native(), args, env)
}

/// Runs any program until it exits.
#[must_use]
pub fn run_program(program: &Program, args: &[&str], env: &[(&str, &std::ffi::OsStr)]) -> Outcome {
    let output = program
        .command()
        .args(args)
        .envs(env.iter().copied())
        .stdin(std::process::Stdio::null())
        .output()
        .expect("the program runs");
    Outcome {
        code: output.status.code(),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}
