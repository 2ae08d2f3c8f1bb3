//! `outrider restore`, with the calls that the command line makes for it.

use outrider_proto::rpc;
use outrider_proto::rpc::operator_client::OperatorClient;
use outrider_proto::rpc::plans_client::PlansClient;
use outrider_proto::rpc::restores_client::RestoresClient;
use tonic::Status;

use super::Staff;
use super::clusters::Hydration;
use crate::world::rpc::method;
use crate::year::oracle::{Intent, RestoreResult, Wish};
use crate::year::story::{Course, PointChoice, Purpose, Restore};

/// What the operator reads in a dry run.
#[derive(Default)]
struct Plan {
    obstacles: Vec<String>,
    /// Whether a restored VM continues the history of its original.
    passes_history: bool,
}

impl Plan {
    fn add(
        &mut self,
        obstacles: Vec<String>,
        remarks: Vec<String>,
        outline: Option<rpc::RestoreOutline>,
    ) {
        self.obstacles.extend(obstacles);
        // The operator wants the VM itself back, and this warning announces a mere copy.
        self.obstacles.extend(remarks.into_iter().filter(|text| text.contains("is in a failover")));
        self.passes_history |= outline.is_some_and(|outline| !outline.continues.is_empty());
    }
}

/// What an operator does about a refused restore.
#[derive(Clone, Copy, PartialEq)]
enum Remedy {
    UseIds,
    FreeSpace,
    ChooseName,
}

impl Remedy {
    fn advised_by(refusal: &str, purpose: Purpose) -> Option<Self> {
        if refusal.contains("instead of the name") {
            Some(Self::UseIds)
        } else if refusal.contains("free space there") {
            Some(Self::FreeSpace)
        } else if refusal.contains("--name") && matches!(purpose, Purpose::Copy(_)) {
            Some(Self::ChooseName)
        } else {
            None
        }
    }
}

impl Staff {
    pub(super) async fn restore(&mut self, mut restore: Restore) -> Option<()> {
        if restore.vms.len() != 1 {
            restore.point = PointChoice::Newest;
        }
        let mut intent = match restore.purpose {
            Purpose::Overwrite => Intent::Overwrite,
            Purpose::Recover => Intent::Recover,
            Purpose::Copy(copy) => Intent::Copy(copy, restore.name.clone()),
        };
        let wishes = self.wishes(&restore, &intent)?;

        if intent == Intent::Overwrite {
            for wish in &wishes {
                self.world.vms.let_guest_write(self.oracle.instance(wish.vm)?.serial);
            }
        }
        let first = self.oracle.instance(wishes[0].vm).filter(|_| restore.migrates);
        self.world.vms.cluster_facts().migrates_in_restore = first.map(|vm| vm.serial);

        let (command, plan) = self.accepted_command(&mut restore, &wishes).await?;
        if let Intent::Copy(_, name) = &mut intent {
            name.clone_from(&restore.name);
        }
        if plan.passes_history && matches!(intent, Intent::Copy(..)) {
            self.tell("  the plan says that it continues the history".to_owned());
            intent = Intent::RecoverDisconnected;
        }

        let result = self.run(&command, restore.course).await;
        self.has_given_up = !self.oracle.judge_restore(&intent, &wishes, &result);
        if !restore.twice || !result.has_succeeded || self.has_given_up {
            return Some(());
        }

        // A VM may be overwritten again. Nothing else may happen twice.
        if self.dry_run(&command).await.is_ok() {
            let result = self.run(&command, restore.course).await;
            self.has_given_up = if intent == Intent::Overwrite {
                !self.oracle.judge_restore(&intent, &wishes, &result)
            } else {
                !self.oracle.judge_repetition(&result)
            };
        }
        Some(())
    }

    /// `None` if there is nothing to restore.
    fn wishes(&self, restore: &Restore, intent: &Intent) -> Option<Vec<Wish>> {
        let age = match restore.point {
            PointChoice::Newest => 0,
            PointChoice::Before(age) | PointChoice::Id(age) => age,
            PointChoice::BeforeChange => {
                return Some(vec![self.oracle.wish_before_attack(*restore.vms.first()?)?]);
            }
        };
        let vms = match &restore.group {
            Some(group) => self.oracle.members(group),
            None => restore.vms.clone(),
        };

        let wishes = vms.into_iter().filter_map(|vm| self.oracle.wish(intent, vm, age));
        Some(wishes.collect::<Vec<_>>()).filter(|wishes| !wishes.is_empty())
    }

    /// Does what the refusals of the dry run advise, until it shows no obstacle.
    async fn accepted_command(
        &mut self,
        restore: &mut Restore,
        wishes: &[Wish],
    ) -> Option<(rpc::RestoresRequest, Plan)> {
        let mut arguments: Vec<_> =
            wishes.iter().map(|wish| self.oracle.restore_argument(wish.vm)).collect();
        let mut tried_remedies = Vec::new();
        loop {
            let command = command_line(restore, wishes, arguments.clone());
            let refusal = match self.dry_run(&command).await {
                Ok(plan) => return Some((command, plan)),
                Err(refusal) => refusal,
            };

            let ids: Vec<_> = wishes.iter().map(|wish| self.oracle.id(wish.vm)).collect();
            // Without any advice, the operator still suspects the names.
            let fallback = (arguments != ids).then_some(Remedy::UseIds);
            let remedy = Remedy::advised_by(&refusal, restore.purpose).or(fallback)?;
            if tried_remedies.contains(&remedy) {
                self.oracle.judge_repeated_refusal(refusal);
                return None;
            }

            tried_remedies.push(remedy);
            match remedy {
                Remedy::UseIds => arguments = ids,
                Remedy::FreeSpace => self.fill_volumes(false),
                Remedy::ChooseName => {
                    restore.name = Some(format!("drill-{}", self.world.vms.instances.lock().len()));
                }
            }
        }
    }

    /// The error is the text of the refusal, or of the plan's obstacles.
    async fn dry_run(&self, command: &rpc::RestoresRequest) -> Result<Plan, String> {
        self.tell(format!("operator: {}", describe(command)));
        let refusal = match self.plan(command).await {
            Ok(plan) if plan.obstacles.is_empty() => return Ok(plan),
            Ok(plan) => plan.obstacles.join("; "),
            Err(refusal) => refusal.message().to_owned(),
        };

        self.tell(format!("  refused: {refusal}"));
        Err(refusal)
    }

    async fn plan(&self, command: &rpc::RestoresRequest) -> Result<Plan, Status> {
        let mut plan = Plan::default();
        if let Some(request) = single_request(command) {
            let vm = self.world.ask(method!(PlansClient::plan_restore), request).await?;
            plan.add(vm.obstacles, vm.remarks, vm.outline);
        } else {
            let request = command.clone();
            let all = self.world.ask(method!(RestoresClient::plan_restores), request).await?;
            for vm in all.restores {
                plan.add(vm.obstacles, vm.remarks, vm.outline);
            }
        }
        Ok(plan)
    }

    /// Runs the command with `--wait`.
    async fn run(&self, command: &rpc::RestoresRequest, course: Course) -> RestoreResult {
        let before = self.instances();
        self.world.vms.cluster_facts().hydration = Hydration::Awaited;
        let started = self.start(command).await;
        let interruption = self.accompany(started.as_deref().unwrap_or_default(), course).await;
        self.wait_for_jobs().await;
        self.world.vms.cluster_facts().migrates_in_restore = None;

        let mut job_failure = started.as_ref().err().map(|refusal| refusal.message().to_owned());
        let mut has_succeeded = started.is_ok();
        let mut advises_start = false;
        for job in started.unwrap_or_default() {
            let job = self.job(job.job_id).await;
            if job.state.starts_with("completed") && job.error_code.is_empty() {
                continue;
            }

            has_succeeded = false;
            let text = format!("its job is {}: {}", job.state, job.reason);
            if interruption.is_some() && job.state.starts_with("cancel") {
                self.tell(format!("  {text} {:?}", job.warnings));
                advises_start |= job.warnings.iter().any(|warning| warning.contains("start it"));
            } else {
                job_failure = Some(text);
            }
        }

        let outcome = if has_succeeded { "the command succeeds" } else { "the command fails" };
        self.tell(format!("  {}", job_failure.as_deref().unwrap_or(outcome)));
        let was_volume_full = self.world.vms.cluster_facts().are_volumes_full;
        RestoreResult {
            interruption,
            has_succeeded,
            advises_start,
            job_failure,
            before,
            after: self.instances(),
            was_volume_full,
            is_for_one_vm: command.vms.len() == 1,
        }
    }

    /// Returns the jobs that the command follows.
    async fn start(&self, command: &rpc::RestoresRequest) -> Result<Vec<rpc::Job>, Status> {
        let world = &self.world;
        if let Some(mut request) = single_request(command) {
            let question = rpc::RestoreRequest { skip_preview: true, ..request.clone() };
            let plan = world.ask(method!(PlansClient::plan_restore), question).await?;
            request.point_id = plan.point.unwrap_or_default().point_id;
            return Ok(vec![world.ask(method!(OperatorClient::restore), request).await?]);
        }

        let plan = world.ask(method!(RestoresClient::start_restores), command.clone()).await?;
        let mut jobs = Vec::new();
        for planned in plan.restores {
            self.tell(format!("  {}: {}", planned.vm_name, planned.state));
            if planned.state == "blocked" {
                return Err(Status::failed_precondition(planned.obstacles.join("; ")));
            }
            jobs.extend(planned.job);
        }
        Ok(jobs)
    }

    async fn job(&self, job_id: String) -> rpc::Job {
        let request = rpc::ListJobsRequest { job_id, ..Default::default() };
        let listing = self.world.ask(method!(OperatorClient::list_jobs), request).await;
        listing.expect("the coordinator runs").jobs.pop().expect("the job is listed")
    }
}

/// All that the operator types. `arguments` has a name or an id for each wish.
fn command_line(
    restore: &Restore,
    wishes: &[Wish],
    arguments: Vec<String>,
) -> rpc::RestoresRequest {
    let is_copy = matches!(restore.purpose, Purpose::Copy(_));
    let options = rpc::RestoreRequest {
        new_name: restore.name.clone().unwrap_or_default(),
        overwrite: restore.purpose == Purpose::Overwrite,
        keep_guid: restore.keep_guid,
        power_on: !is_copy,
        disconnect: is_copy,
        instant: restore.course.is_instant(),
        ..Default::default()
    };
    let mut command = rpc::RestoresRequest {
        hosts: restore.host.iter().cloned().collect(),
        before_change: restore.point == PointChoice::BeforeChange,
        options: Some(options),
        ..Default::default()
    };

    let point = &wishes[0].point;
    if let Some(group) = &restore.group {
        command.group.clone_from(group);
    } else if let PointChoice::Id(_) = restore.point {
        command.vms.push(rpc::WantedVm { point_id: point.id.clone(), ..Default::default() });
    } else {
        let wanted = arguments.into_iter().map(|vm| rpc::WantedVm { vm, ..Default::default() });
        command.vms.extend(wanted);
    }
    if let PointChoice::Before(_) = restore.point {
        command.before_unix_ms = point.taken_ms + 1;
    }
    command
}

/// The newest point of one VM, or one point, is requested by a call of its own. Both calls lead to the
/// same planner.
fn single_request(command: &rpc::RestoresRequest) -> Option<rpc::RestoreRequest> {
    let [wanted] = &command.vms[..] else { return None };
    (command.before_unix_ms == 0 && !command.before_change).then(|| rpc::RestoreRequest {
        vm: wanted.vm.clone(),
        point_id: wanted.point_id.clone(),
        to_host: command.hosts.first().cloned().unwrap_or_default(),
        ..command.options.clone().unwrap_or_default()
    })
}

fn describe(command: &rpc::RestoresRequest) -> String {
    let options = command.options.clone().unwrap_or_default();
    let mut values = vec![("--group", &command.group)];
    for wanted in &command.vms {
        values.extend([("--vm", &wanted.vm), ("--point", &wanted.point_id)]);
    }
    values.extend(command.hosts.iter().map(|host| ("--to-host", host)));
    values.push(("--name", &options.new_name));
    let flags = [
        ("--before TIME", command.before_unix_ms > 0),
        ("--before-change", command.before_change),
        ("--instant", options.instant),
        ("--overwrite", options.overwrite),
        ("--keep-guid", options.keep_guid),
        ("--power-on", options.power_on),
        ("--disconnect", options.disconnect),
    ];

    let mut words = vec!["restore"];
    for (flag, value) in values.into_iter().filter(|(_, value)| !value.is_empty()) {
        words.extend([flag, value]);
    }
    words.extend(flags.into_iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| flag));
    words.join(" ")
}
