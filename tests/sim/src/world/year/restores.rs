//! `outrider restore` and `outrider rollback`, with the calls that the command line makes for them.

use std::collections::BTreeMap;

use outrider_api as api;
use outrider_footprint::Ending;
use tonic::Status;

use super::Staff;
use super::footprints::ending;
use super::plans::{Plan, RestoreCommand, VmPlan, command_line};
use crate::year::oracle::{
    Instance, Intent, Interruption, Point, RestoreResult, RollbackReport, Wish, is_encrypted,
};
use crate::year::story::{Course, PointChoice, Purpose, Restore, YEAR_HOSTS};

/// What a command has set in motion.
#[derive(Default)]
struct StartedCommand {
    /// The jobs that it has created.
    new_jobs: Vec<api::Job>,
    /// The jobs that it follows, of which some may have ended before it.
    followed_jobs: Vec<api::Job>,
    /// Why it was refused, or has left a VM out.
    refusal: Option<String>,
}

/// What an operator does about a refused restore.
#[derive(Clone, Copy, PartialEq)]
enum Remedy {
    UseIds,
    FreeSpace,
    ChooseName,
    NameHost,
    NamePoints,
    RestoreAgain,
    EndReplication,
}

impl Remedy {
    fn advised_by(refusal: &str, restore: &Restore) -> Option<Self> {
        let purpose = restore.purpose;
        if refusal.contains("--force accepts") {
            let ends_replications = refusal.matches("Remove-VMReplication").count();
            (ends_replications == refusal.matches("--force accepts").count())
                .then_some(Self::EndReplication)
        } else if refusal.contains("instead of the name") {
            Some(Self::UseIds)
        } else if refusal.contains("the newest one with --point") && restore.group.is_none() {
            Some(Self::NamePoints)
        } else if refusal.contains("--again accepts") {
            Some(Self::RestoreAgain)
        } else if refusal.contains("free space there") {
            Some(Self::FreeSpace)
        } else if refusal.contains("--name") && matches!(purpose, Purpose::Copy(_)) {
            Some(Self::ChooseName)
        } else if refusal.contains("--to-host")
            && restore.silent.is_none()
            && restore.host.is_none()
            && purpose == Purpose::Recover
        {
            Some(Self::NameHost)
        } else {
            None
        }
    }
}

impl Staff {
    pub(super) async fn restore(&mut self, restore: Restore) -> Option<()> {
        let Some(place) = restore.silent.clone() else { return self.fulfil(restore).await };

        self.silence(&place).await;
        self.fulfil(restore).await;
        self.end_silence().await;
        Some(())
    }

    async fn fulfil(&mut self, mut restore: Restore) -> Option<()> {
        if restore.vms.len() != 1 {
            restore.point = PointChoice::Newest;
        }
        let mut intent = match restore.purpose {
            Purpose::Overwrite | Purpose::RollBack => Intent::Overwrite,
            Purpose::Recover => Intent::Recover,
            Purpose::Copy(copy) => Intent::Copy(copy, restore.name.clone()),
        };
        let wishes = self.wishes(&restore, &intent)?;

        if intent == Intent::Overwrite {
            for wish in &wishes {
                self.world.vms.let_guest_write(self.oracle.instance(wish.vm)?.serial);
            }
        }

        if matches!(restore.point, PointChoice::Before(_)) && self.oracle.shares_time(&wishes[0]) {
            restore.point = PointChoice::Id(0);
        }

        let (command, plan) = self.accepted_command(&mut restore, &wishes).await?;
        if let Intent::Copy(_, name) = &mut intent {
            name.clone_from(&restore.name);
        }
        if plan.passes_history() && matches!(intent, Intent::Copy(..)) {
            self.tell("  the plan says that it continues the history".to_owned());
            intent = Intent::RecoverDisconnected;
        }
        if restore.point == PointChoice::Newest
            && wishes.iter().any(|wish| self.oracle.has_discarded_point(wish.vm))
        {
            self.world.recorder.reach("a name meant the point before a discarded one");
        }
        if restore.silent.is_some() {
            self.world.recorder.reach("a group was restored beside silent hosts");
        }

        let first_vm = self.oracle.instance(wishes[0].vm);
        // Among several VMs, it may migrate before its own job begins. Its new host then does not know
        // a disk that the old one has restored, and keeps it.
        let is_backed_up = first_vm.as_ref().is_some_and(|vm| vm.serial == wishes[0].point.serial);
        restore.migrates &= wishes.len() == 1 || is_backed_up;

        let Some(result) = self.run(&command, plan, &restore, first_vm.as_ref()).await else {
            return Some(());
        };
        self.has_given_up |= !self.oracle.judge_restore(&intent, &wishes, &result);

        if restore.twice && !self.has_given_up {
            let course = if restore.course.is_instant() { restore.course } else { Course::Awaited };
            self.repeat(&command, course, (&intent, &wishes), &result).await;
        }
        Some(())
    }

    /// Gives the same command again.
    async fn repeat(
        &mut self,
        command: &RestoreCommand,
        course: Course,
        (intent, wishes): (&Intent, &[Wish]),
        first: &RestoreResult,
    ) -> Option<()> {
        if !first.has_succeeded && first.is_for_one_vm {
            return None;
        }

        let mut command = command.clone();
        command.request.options.again = false;
        let replaces_again = first.has_succeeded && *intent == Intent::Overwrite;
        let written =
            if replaces_again { self.let_restored_guests_write(first) } else { Vec::new() };

        // A script repeats a command that has failed, whatever its plan says. So does a colleague who
        // does not know that the VMs are in use again.
        let plan = self.dry_run(&command).await;
        if first.has_succeeded && written.is_empty() && plan.refusal().is_some() {
            return None;
        }
        let second =
            self.run(&command, plan, &Restore { course, ..Restore::default() }, None).await?;

        if !self.oracle.judge_new_work(&written, &second) {
            self.has_given_up = true;
            return None;
        }
        if !written.is_empty() {
            self.world.recorder.reach("a repetition spared new work");
        }

        // After a success, a VM that has not run may be overwritten again. Nothing else may happen twice.
        let is_clear = if !first.has_succeeded {
            self.world.recorder.reach("a failed command was repeated");
            self.oracle.judge_resumption(first, &second)
                && self.oracle.judge_restore(intent, wishes, &second)
        } else if *intent == Intent::Overwrite {
            self.oracle.judge_restore(intent, wishes, &second)
        } else {
            self.oracle.judge_repetition(&second)
        };
        self.has_given_up |= !is_clear;
        Some(())
    }

    /// Returns the running instances to which the command has given other data, after their work.
    fn let_restored_guests_write(&mut self, result: &RestoreResult) -> Vec<Instance> {
        let is_restored = |vm: &&Instance| {
            result.before.iter().all(|old| (old.serial, old.data) != (vm.serial, vm.data))
        };
        let restored = result.after.iter().filter(is_restored).filter(|vm| vm.is_running);
        let serials = Vec::from_iter(restored.map(|vm| vm.serial));
        for serial in &serials {
            self.world.vms.let_guest_write(*serial);
        }

        let mut instances = self.instances();
        self.oracle.see_instances(&instances);
        instances.retain(|vm| serials.contains(&vm.serial));
        instances
    }

    /// `None` if there is nothing to restore.
    fn wishes(&self, restore: &Restore, intent: &Intent) -> Option<Vec<Wish>> {
        let age = match restore.point {
            PointChoice::Newest => None,
            PointChoice::Before(age) | PointChoice::Id(age) => Some(age),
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
    ) -> Option<(RestoreCommand, Plan)> {
        let mut arguments: Vec<_> =
            wishes.iter().map(|wish| self.oracle.restore_argument(wish.vm)).collect();
        let mut tried_remedies = Vec::new();
        loop {
            let is_lost = self.oracle.instance(wishes[0].vm).is_none();
            let mut command = command_line(restore, wishes, arguments.clone(), is_lost);
            let options = &mut command.request.options;
            options.again = tried_remedies.contains(&Remedy::RestoreAgain);
            options.force = tried_remedies.contains(&Remedy::EndReplication);

            let names_points = tried_remedies.contains(&Remedy::NamePoints);
            if names_points {
                command.request.before_unix_ms = 0;
                for (wanted, wish) in command.request.vms.iter_mut().zip(wishes) {
                    wanted.point_id.clone_from(&wish.point.id);
                }
            }

            let plan = self.dry_run(&command).await;
            if !names_points
                && matches!(restore.point, PointChoice::Newest | PointChoice::Before(_))
            {
                self.judge_choices_by_name(wishes, &plan);
            }

            // The operator expects that some VMs of such a group are blocked, and wants the others.
            let expects_obstacles = restore.silent.is_some()
                || restore.group.is_some() && restore.purpose == Purpose::RollBack;
            let is_partial =
                expects_obstacles && !plan.vms.is_empty() && plan.mere_copies().is_empty();
            let Some(refusal) = plan.refusal().filter(|_| !is_partial) else {
                return Some((command, plan));
            };

            let ids: Vec<_> = wishes.iter().map(|wish| self.oracle.id(wish.vm)).collect();
            // Without any advice, the operator still suspects the names.
            let fallback = (arguments != ids).then_some(Remedy::UseIds);
            let remedy = Remedy::advised_by(&refusal, restore).or(fallback)?;
            if tried_remedies.contains(&remedy) {
                self.oracle.judge_repeated_refusal(refusal);
                return None;
            }

            tried_remedies.push(remedy);
            match remedy {
                Remedy::NamePoints | Remedy::RestoreAgain | Remedy::EndReplication => {}
                Remedy::UseIds => arguments = ids,
                Remedy::FreeSpace => self.fill_volumes(false),
                Remedy::NameHost => {
                    let mut hosts = YEAR_HOSTS.into_iter();
                    restore.host =
                        Some(hosts.find(|host| !self.world.vms.is_down(host))?.to_owned());
                }
                Remedy::ChooseName => {
                    restore.name = Some(format!("drill-{}", self.world.vms.instances.lock().len()));
                }
            }
        }
    }

    fn judge_choices_by_name(&mut self, wishes: &[Wish], plan: &Plan) {
        let refusal = plan.refusal().unwrap_or_default();
        for wish in wishes {
            if self.oracle.judge_choice_by_name(wish, &plan.point_ids(), &refusal) {
                self.world.recorder.reach("a name was refused during an attack");
            }
        }
    }

    /// Runs the command with `--wait`, and compares what it changes with its plan. `None` if a backup of
    /// `first_vm` keeps it from running.
    async fn run(
        &mut self,
        command: &RestoreCommand,
        mut plan: Plan,
        restore: &Restore,
        first_vm: Option<&Instance>,
    ) -> Option<RestoreResult> {
        let before = self.instances();
        self.world.vms.flush_disks();
        let mut snapshot = self.snapshot().await;

        if let Some((vm, stage)) = first_vm.zip(restore.during_backup)
            && plan.obstacles.is_empty()
            && !plan.leaves_alone(&vm.name)
            && self.begin_endless_backup(vm, stage).await.is_some()
        {
            plan = self.dry_run(command).await;
            let refusal = plan.refusal();
            self.oracle.judge_plan_during_backup(refusal.clone().map_or(Ok(plan.warnings()), Err));
            if refusal.is_some() {
                self.end_circumstances().await;
                return None;
            }
        }

        let migrant = first_vm.filter(|_| restore.migrates);
        self.prepare_course(restore.course, migrant);
        let started = self.start(command).await.unwrap_or_else(|refusal| StartedCommand {
            refusal: Some(refusal.message().to_owned()),
            ..StartedCommand::default()
        });
        let interruption = self.accompany(&started.new_jobs, restore.course).await;
        if let Some(calls) = restore.agent_killed_after {
            self.restart_agents(calls).await;
        }
        self.end_circumstances().await;

        let new_host = self.world.vms.cluster_facts().host_after_migration.take();
        if let Some((vm, host)) = migrant.zip(new_host) {
            snapshot.follow_migration(&vm.id, &host);
            plan.follow_migration(&vm.id, &host);
        }
        let mut planned_jobs = Vec::new();
        for job in &started.new_jobs {
            let job = self.job(job.job_id.clone()).await;
            let vm_plan = plan.vms.iter().find(|vm| vm.point.point_id == job.point_id);
            planned_jobs.extend(vm_plan.map(|vm_plan| (vm_plan.clone(), job)));
        }

        let mut result = RestoreResult {
            rollback: command.is_rollback.then(|| self.rollback_report(command, &planned_jobs)),
            interruption,
            has_succeeded: started.refusal.is_none(),
            advises_start: false,
            job_failure: started.refusal.filter(|_| plan.obstacles.is_empty()),
            before,
            after: self.instances(),
            ways_back: self.ways_back(&planned_jobs).await,
            keeps_unstored_files: planned_jobs
                .iter()
                .flat_map(|(_, job)| &job.warnings)
                .chain(&plan.warnings())
                .any(|warning| {
                    warning.contains(" be stored") || warning.contains("in no recovery point")
                }),
            was_volume_full: self.world.vms.cluster_facts().are_volumes_full,
            is_for_one_vm: command.request.vms.len() == 1,
            has_new_guid: command.request.options.new_guid,
        };
        for job in &started.followed_jobs {
            let is_new = started.new_jobs.contains(job);
            let job = self.job(job.job_id.clone()).await;
            // Only a dry run asks the host, so a job may start and then fail at an obstacle that was shown.
            if plan.obstacles.contains(&job.reason) {
                result.has_succeeded = false;
            } else {
                self.add_job_result(&job, is_new, &mut result);
            }
        }

        if result.has_succeeded
            && command.request.will_confirm
            && command.single_request().is_none()
        {
            self.confirm(&started.followed_jobs).await;
        }

        let outcome = if result.has_succeeded { "succeeds" } else { "fails" };
        self.tell(format!("  the command {outcome}"));
        self.judge_footprint(snapshot, &planned_jobs, restore.agent_killed_after.is_some()).await;
        Some(result)
    }

    /// The points to which these jobs offer to go back.
    async fn ways_back(&self, jobs: &[(VmPlan, api::Job)]) -> Vec<Point> {
        let mut points = self.world.listed_points(true).await.expect("the coordinator runs");

        let offers = Vec::from_iter(jobs.iter().filter_map(|(_, job)| job.way_back.as_ref()));
        points.retain(|point| offers.iter().any(|offer| offer.point_id == point.point_id));
        if !points.is_empty() {
            self.world.recorder.reach("a way back was stored");
        }
        points.into_iter().map(|point| self.with_content(point)).collect()
    }

    async fn confirm(&self, jobs: &[api::Job]) {
        let server = self.world.coordinators.leader(|_| true).expect("the coordinator runs");
        let job_ids = Vec::from_iter(jobs.iter().map(|job| job.job_id.clone()));

        server
            .operator
            .confirm_restores(api::ConfirmedRestores { job_ids })
            .await
            .expect("it leads");
    }

    fn rollback_report(
        &self,
        command: &RestoreCommand,
        jobs: &[(VmPlan, api::Job)],
    ) -> RollbackReport {
        let mut points = BTreeMap::new();

        for (_, job) in jobs {
            if job.restored_vm.is_empty() {
                continue;
            }
            points.insert(job.restored_vm.clone(), job.point_id.clone());

            let compared_all = job.warnings.iter().any(|text| text.contains("was compared"));
            let is_quick = command.is_quick && !compared_all;
            let state = if is_quick { "a quick rollback" } else { "a VM was rolled back" };
            self.world.recorder.reach(state);
        }

        // The next backup shows no attack whose data is gone.
        for vm in self.instances().iter().filter(|vm| !is_encrypted(vm.data)) {
            self.world.vms.cluster_facts().unsaved_attacks.remove(&vm.serial);
        }
        if command.request.before_change && !command.request.group.is_empty() && !points.is_empty()
        {
            self.world.recorder.reach("a group's attack was rolled back");
        }
        RollbackReport { points, undoes_attack: command.request.before_change }
    }

    fn add_job_result(&self, job: &api::Job, is_new: bool, result: &mut RestoreResult) {
        let ending = ending(job);
        if ending == Ending::Completed {
            return;
        }

        result.has_succeeded = false;
        let text = format!("its job is {}: {}", job.state, job.reason);
        self.tell(format!("  {text} {:?}", job.warnings));

        let is_expected = match result.interruption {
            Some(Interruption::Cancel | Interruption::Discard) => ending == Ending::Cancelled,
            Some(Interruption::Fault) => job.ended_unix_ms > 0,
            None => !is_new,
        };
        if is_expected {
            let advises_start = job.warnings.iter().any(|warning| warning.contains("start it"));
            result.advises_start |= advises_start || ending == Ending::Failed;
        } else {
            result.job_failure = Some(text);
        }
    }

    async fn start(&self, command: &RestoreCommand) -> Result<StartedCommand, Status> {
        let world = &self.world;
        if let Some(mut request) = command.single_request() {
            let plan = self.plan_one(command, request.clone(), true).await?;
            request.point_id = plan.point.unwrap_or_default().point_id;

            let rollback = command.rollback(&request);
            let started = world.ask(async move |it| match rollback {
                Some(rollback) => it.roll_back(rollback).await,
                None => it.restore(request).await,
            });
            let jobs = vec![started.await?.job];
            return Ok(StartedCommand {
                new_jobs: jobs.clone(),
                followed_jobs: jobs,
                refusal: None,
            });
        }

        let command = command.clone();
        let answer = world.ask(async move |it| match command.bulk_rollback() {
            Some(rollback) => it.start_rollbacks(rollback).await,
            None => it.start_restores(command.request).await,
        });
        let plan = answer.await?.plan;
        let mut started = StartedCommand::default();
        for planned in plan.restores {
            self.tell(format!("  {}: {}", planned.vm_name, planned.state.as_str()));
            match planned.state.as_str() {
                "blocked" => started.refusal = Some(planned.obstacles.join("; ")),
                "started" => started.new_jobs.extend(planned.job.clone()),
                _ => {}
            }
            started.followed_jobs.extend(planned.job);
        }
        Ok(started)
    }

    pub(super) async fn job(&self, job_id: String) -> api::Job {
        self.world.ask(async move |it| it.show_job(&job_id)).await.expect("the job is listed").job
    }
}
