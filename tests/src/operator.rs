//! An operator's calls, typed over gRPC or through the command line.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use outrider_process::identity::Identity;
use outrider_process::net::leader::LeaderClient;
use outrider_proto::rpc;
use outrider_proto::rpc::operator_client::OperatorClient;
use outrider_proto::status::not_leader;
use serde_json::Value;
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::binary::outrider;
use crate::eventually;

/// How long a call searches for a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(20);

/// An operator of a fabric.
#[derive(Debug)]
pub struct Operator {
    leader: LeaderClient,
    coordinators: String,
    identity: PathBuf,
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
            leader: LeaderClient::new(coordinators, Arc::new(loaded)),
            identity,
        }
    }

    /// A connection to the leader, for clients of other services.
    pub async fn channel(&self) -> Channel {
        self.leader.channel().await.expect("a coordinator")
    }

    async fn call<R, F>(&self, f: F) -> Result<R, Status>
    where
        F: AsyncFn(OperatorClient<Channel>) -> Result<Response<R>, Status>,
    {
        let answer =
            self.leader.call(LEADER_TIMEOUT, |channel| f(OperatorClient::new(channel))).await?;
        Ok(answer.into_inner())
    }

    /// The state of the fabric as its leader sees it. If another member answers, this returns an
    /// error, and the next call goes to the leader.
    pub async fn status(&self) -> Result<rpc::StatusReply, Status> {
        let reply = self.call(async |mut c| c.status(rpc::StatusRequest {}).await).await?;
        if !reply.stale {
            return Ok(reply);
        }
        let leader = reply.members.iter().find(|m| m.id == reply.leader_id);
        self.leader.learn(&not_leader(leader.map_or("", |m| m.address.as_str())));
        Err(Status::unavailable(format!("a member that does not lead answered: {reply:?}")))
    }

    /// The VM with this name.
    pub async fn vm(&self, name: &str) -> Result<rpc::Vm, Status> {
        let request = rpc::ListVmsRequest { name: name.to_owned() };
        let reply = self.call(async |mut c| c.list_vms(request.clone()).await).await?;
        reply.vms.into_iter().next().ok_or_else(|| Status::not_found(format!("no VM {name}")))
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
    pub async fn hosts(&self) -> Result<Vec<rpc::Host>, Status> {
        Ok(self.call(async |mut c| c.list_hosts(rpc::ListHostsRequest {}).await).await?.hosts)
    }

    /// Creates a group that runs only on request.
    pub async fn group(&self, name: &str, vms: &[&str], policy: rpc::Policy) -> rpc::Group {
        let request = rpc::CreateGroupRequest {
            name: name.to_owned(),
            vms: vms.iter().map(|v| (*v).to_owned()).collect(),
            name_patterns: vec![],
            policy: Some(policy),
        };
        self.call(async |mut c| c.create_group(request.clone()).await).await.expect("a group")
    }

    /// All groups.
    pub async fn groups(&self) -> Vec<rpc::Group> {
        let reply = self.call(async |mut c| c.list_groups(rpc::ListGroupsRequest {}).await).await;
        reply.expect("a list").groups
    }

    /// Replaces a group's policy.
    pub async fn edit_group(&self, group: &str, policy: rpc::Policy) -> rpc::Group {
        let request = rpc::EditGroupRequest { group: group.to_owned(), policy: Some(policy) };
        self.call(async |mut c| c.edit_group(request.clone()).await).await.expect("edited")
    }

    /// Starts a backup of a VM.
    pub async fn backup(&self, vm: &str, kind: rpc::BackupKind) -> rpc::Job {
        let job = self.try_backup(vm, kind).await;
        job.unwrap_or_else(|e| panic!("the backup of {vm} starts: {e}"))
    }

    /// Starts a backup of a VM, which may be refused.
    pub async fn try_backup(&self, vm: &str, kind: rpc::BackupKind) -> Result<rpc::Job, Status> {
        let request =
            rpc::RunBackupRequest { vm: vm.to_owned(), kind: kind.into(), ..Default::default() };
        let mut jobs = self.call(async |mut c| c.run_backup(request.clone()).await).await?.jobs;
        assert_eq!(jobs.len(), 1, "one VM, one job");
        Ok(jobs.remove(0))
    }

    /// Cancels a job.
    pub async fn cancel(&self, id: &str) -> Result<rpc::Job, Status> {
        let request = rpc::CancelJobRequest { job_id: id.to_owned(), ..Default::default() };
        self.call(async |mut c| c.cancel_job(request.clone()).await).await
    }

    /// The current state of a job.
    pub async fn job(&self, id: &str) -> Result<rpc::Job, Status> {
        let request = rpc::ListJobsRequest { job_id: id.to_owned(), ..Default::default() };
        let reply = self.call(async |mut c| c.list_jobs(request.clone()).await).await?;
        reply.jobs.into_iter().next().ok_or_else(|| Status::not_found(format!("no job {id}")))
    }

    /// All jobs of a VM, newest first.
    pub async fn jobs(&self, vm: &str) -> Vec<rpc::Job> {
        let request = rpc::ListJobsRequest { vm: vm.to_owned(), ..Default::default() };
        let reply = self.call(async |mut c| c.list_jobs(request.clone()).await).await;
        reply.expect("a list").jobs
    }

    /// Waits until a job has reached its final state.
    pub async fn ended(&self, id: &str) -> rpc::Job {
        eventually(&format!("job {id} ends"), async || {
            let job = self.job(id).await.map_err(|e| e.to_string())?;
            if job.ended_unix_ms != 0 { Ok(job) } else { Err(format!("{job:?}")) }
        })
        .await
    }

    /// Waits until a job has ended with its data safe and its host clean.
    pub async fn done(&self, id: &str) -> rpc::Job {
        let job = self.ended(id).await;
        let good = job.state.starts_with("completed") && job.data_safe && job.host_clean;
        assert!(good && job.error_code.is_empty(), "both results are good: {job:?}");
        job
    }

    /// Runs a backup that must succeed, and returns its recovery point.
    pub async fn backed_up(&self, vm: &str, kind: rpc::BackupKind) -> rpc::Point {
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
    pub async fn points(&self, vm: &str) -> Vec<rpc::Point> {
        let request = rpc::ListPointsRequest { vm: vm.to_owned(), with_ways_back: false };
        let reply = self.call(async |mut c| c.list_points(request.clone()).await).await;
        let mut points = reply.expect("a list").points;
        points.sort_by_key(|p| p.committed_unix_ms);
        points
    }

    /// One recovery point.
    pub async fn point(&self, vm: &str, id: &str) -> rpc::Point {
        let points = self.points(vm).await;
        let found = points.iter().find(|p| p.point_id == id).cloned();
        found.unwrap_or_else(|| panic!("point {id:?} of {vm} among {points:?}"))
    }

    /// Starts a restore.
    pub async fn restore(&self, request: rpc::RestoreRequest) -> Result<rpc::Job, Status> {
        self.call(async |mut c| c.restore(request.clone()).await).await
    }

    /// Runs an operator's command, with the connection options in the environment.
    #[must_use]
    pub fn cli(&self, args: &[&str]) -> Outcome {
        run(args, &self.environment())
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

/// Runs the program until it exits.
#[must_use]
pub fn run(args: &[&str], env: &[(&str, &std::ffi::OsStr)]) -> Outcome {
    let output = std::process::Command::new(outrider())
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
