//! Asks a host what a restore, or an operation on a standby, would do there.

use std::collections::BTreeMap;
use std::time::Duration;

use outrider_control::leases::preview_request;
use outrider_control::restores::used_files::{self, FileChange, UsedFiles};
use outrider_control::restores::{PointFacts, PointQuestion};
use outrider_control::standby::{plan, witnesses};
use outrider_proto::ids::VmKey;
use outrider_proto::risk::Risk;
use outrider_proto::rpc::{self, PlanItem, agent_down};
use outrider_state::jobs::NewJob;
use outrider_state::standby::Operation;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::Leader;

/// A host that has just been cut off still counts as attached.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// However much time a large plan has left. An agent ends all checks of a VM after 30 seconds.
const MAX_TRIAL_TIME: Duration = Duration::from_secs(15);

/// Marks the questions of one plan, for all of which a host reads its VMs and disks once. Such a
/// reading grows old, so the question of a job must not have a number.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PlanNumber(u64);

impl PlanNumber {
    pub(crate) fn mark(self, questions: &mut BTreeMap<String, rpc::RoomQuestion>) {
        for question in questions.values_mut() {
            question.plan = self.0;
        }
    }
}

/// What a host is to check of a planned job.
#[derive(Clone, Copy)]
pub(crate) struct PreviewOptions<'a> {
    pub(crate) plan: PlanNumber,
    pub(crate) ignore_conflicts: bool,
    pub(crate) with_trial: bool,
    pub(crate) used_files: &'a UsedFiles,
}

impl Leader {
    pub(crate) fn begin_plan(&self) -> PlanNumber {
        PlanNumber(self.next_serial())
    }

    /// The plan of an operation on the standby of `vm`, with what the hosts of both sides find.
    pub(crate) async fn plan_switch(
        &self,
        vm: &VmKey,
        operation: &Operation,
        deadline: Instant,
    ) -> Vec<PlanItem> {
        let live = self.live();
        let obstacle = |text| PlanItem::new(PlanItem::OBSTACLE, text);
        let outline = self.with_term(|_, cx| plan::outline(vm, operation, &live, cx));
        let Some((mut items, jobs)) = outline.flatten() else {
            return vec![obstacle("the standby's state has just changed: try again".to_owned())];
        };
        for job in jobs {
            let Some(mut preview) = self.ask_for_preview(&job, deadline, |_| ()).await else {
                items.push(obstacle("a host has not answered in time: try again".to_owned()));
                continue;
            };
            // The host knows only the point that it holds now.
            preview.items.retain(|item| operation.point.is_none() || item.kind != "disk");
            let missing = preview.effects.unwrap_or_default().missing;
            items.extend(
                missing.iter().map(|resource| PlanItem::lack(resource, false)).chain(preview.items),
            );
            items.extend(
                preview.remarks.iter().map(|remark| PlanItem::new(PlanItem::WARNING, remark)),
            );
            if !preview.unchecked.is_empty() {
                let text = format!("The host's checks failed: {}", preview.unchecked);
                items.push(PlanItem::new(PlanItem::WARNING, &text));
            }
            items.extend(preview.obstacles.into_iter().map(obstacle));
        }
        items
    }

    /// Why `host` should not start its standby of `vm`: the original's host or its cluster says that it
    /// runs.
    pub(crate) async fn probe_original(&self, vm: &VmKey, host: &str) -> Option<String> {
        let live = self.live();
        if let Some(why) =
            self.with_term(|_, cx| plan::namesake_obstacle(vm, host, &live, cx.state))?
        {
            return Some(why);
        }

        let original = self.member().replica().read(|state| {
            let (original, _) = state.standby_of_job(vm).filter(|(_, own)| own.host == host)?;
            Some(original.clone())
        })?;
        if let Some(risk) = self.ask_cluster(&original).await {
            return risk.unless(false).err().map(|refusal| refusal.harm);
        }

        let job = self.with_term(|_, cx| plan::probe(vm, host, &live, cx))??;
        let preview = self.ask_for_preview(&job, Instant::now() + PROBE_TIMEOUT, |_| ());
        Some(preview.await?.items.pop()?.text)
    }

    /// Why an original whose agent is not connected may still run, according to its cluster.
    pub(crate) async fn ask_cluster(&self, original: &VmKey) -> Option<Risk> {
        let live = self.live();
        let deadline = Instant::now() + PROBE_TIMEOUT;
        let questions = self.with_term(|_, cx| witnesses::questions(original, &live, cx));

        let previews =
            questions.iter().flatten().map(|job| self.ask_for_preview(job, deadline, |_| ()));
        let previews = futures::future::join_all(previews).await.into_iter().flatten();
        let answers = Vec::from_iter(previews.flat_map(|preview| preview.items));

        self.member().replica().read(|state| witnesses::risk(state, &live, original, &answers))
    }

    /// `None` if the host's agent is too old for that, or has not answered by the deadline.
    pub(crate) async fn preview_restore(
        &self,
        job: &NewJob,
        options: PreviewOptions<'_>,
        deadline: Instant,
    ) -> Option<rpc::RestorePreview> {
        let PreviewOptions { plan, ignore_conflicts, with_trial, used_files } = options;

        // The rest of the time is for the answer.
        let trial_time = deadline.saturating_duration_since(Instant::now()) * 3 / 4;
        let trial_time = trial_time.clamp(Duration::from_millis(1), MAX_TRIAL_TIME);
        let trial_ms = if with_trial { trial_time.as_millis() as u64 } else { 0 };

        self.ask_for_preview(job, deadline, |request| {
            request.plan = plan.0;
            request.ignore_conflicts = ignore_conflicts;
            request.trial_ms = trial_ms;
            request.used_files.extend(used_files.reasons.clone());
            request.unchecked_files.clone_from(&used_files.unchecked);
        })
        .await
    }

    /// Those of the files of `host` that VMs on other hosts of its cluster may use. Each of these reads
    /// the disk chains of all its VMs; one that misses the deadline may use any file.
    pub(crate) async fn files_used_elsewhere(
        &self,
        host: &str,
        files: &[String],
        change: FileChange,
        plan: Option<PlanNumber>,
        deadline: Instant,
    ) -> UsedFiles {
        if files.is_empty() {
            return UsedFiles::default();
        }

        let mut questions =
            self.member().replica().read(|state| used_files::questions(state, host, files, change));
        if let Some(plan) = plan {
            plan.mark(&mut questions);
        }
        let answers = self.free_space(questions, deadline).await;

        self.member().replica().read(|state| used_files::find(state, host, files, &answers))
    }

    /// What the host of a planned job reads in its point. Empty if it has not answered in time.
    pub(crate) async fn ask_about_point(
        &self,
        job: &NewJob,
        question: PointQuestion,
        plan: PlanNumber,
        deadline: Instant,
    ) -> PointFacts {
        let answer = self.ask_for_preview(job, deadline, |request| {
            request.plan = plan.0;
            match question {
                PointQuestion::Network => request.network_only = true,
                PointQuestion::Sizes => request.sizes_only = true,
            }
        });

        let rpc::RestorePreview { disks, kept_disks, keeps_a_switch, .. } =
            answer.await.unwrap_or_default();
        PointFacts { disks, kept_disks, keeps_a_switch }
    }

    async fn ask_for_preview(
        &self,
        job: &NewJob,
        deadline: Instant,
        adjust: impl FnOnce(&mut rpc::RestorePreviewRequest),
    ) -> Option<rpc::RestorePreview> {
        if Instant::now() >= deadline {
            return None;
        }

        let (caller, answer) = oneshot::channel();
        self.with_term(|term, cx| {
            let (host, mut request) = preview_request(job, cx)?;
            let agent = term.agents.get_mut(host)?;
            let number = self.next_serial();
            agent.previews.retain(|_, caller| !caller.is_closed());
            agent.previews.insert(number, caller);
            request.number = number;
            adjust(&mut request);
            term.send_to_agent(host, agent_down::What::RestorePreview(request));
            Some(())
        })??;
        tokio::time::timeout_at(deadline, answer).await.ok()?.ok()
    }
}
