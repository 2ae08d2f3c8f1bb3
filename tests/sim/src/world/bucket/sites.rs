//! Rotated disks, and a second fabric that pulls into its own bucket. Whenever an operator is told
//! that work is done, their bytes are compared with what the fabrics show.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use outrider_api as api;
use outrider_proto::ids::PointId;
use outrider_proto::target::decode_note;
use outrider_settings::retention::RetentionRule;
use outrider_settings::target::{CopyPolicyChanges, TargetChanges};
use tokio::time::{sleep, timeout};

use super::connection::{READER, disk_identity};
use super::contents::Contents;
use super::server::Server;
use crate::story::{BUCKET, BucketFault, Command, DISKS, Fault, Shape, SiteEvent, Step};
use crate::world::World;
use crate::world::operator::offsite::credentials;

const SERVED: &str = "a disk that is called up to date has the latest points";
const RESTORABLE: &str = "a copy on a disk or in a second fabric is as good as it is shown";
const LISTED: &str = "a fabric that pulls lists all that has arrived, with its policy";
const VERIFIED: &str = "any damage fails a verification";
const FOLLOWS: &str = "suspicions and holds follow a point to its copies";
const ENDS: &str = "work on disks and pulls end";

/// The name of the target with the disks.
const USB: &str = "usb";
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const RUN_TIMEOUT: Duration = Duration::from_secs(180);

/// An invariant, and how it was violated.
type Violation = (&'static str, String);

struct Sites {
    home: Rc<World>,
    vault: Rc<World>,
    /// The points that were suspect at any time, which includes removed ones.
    suspects: BTreeSet<PointId>,
    /// The points at the last check of the disks, while only backups have followed it.
    checked: Option<BTreeSet<PointId>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TargetRun {
    Copy,
    Maintain,
    Verify,
}

impl World {
    pub(in crate::world) async fn tell_site_story(self: &Rc<Self>, steps: Vec<Step>) {
        let shape =
            Shape { coordinators: 1, nodes: 1, replicas: 1, min_durable: 1, ..self.shape.clone() };
        let vault = Box::pin(Self::start(shape)).await;
        vault.bucket.source.get_or_init(|| self.link());
        let mut sites =
            Sites { home: Rc::clone(self), vault, suspects: BTreeSet::new(), checked: None };
        sites.set_up().await;
        let end = (0..DISKS).map(|disk| SiteEvent::Connect(disk, true));
        let end = end.chain([SiteEvent::CheckDisks, SiteEvent::CheckPulled]).map(Step::Site);
        for step in steps.into_iter().chain(end) {
            if let Err((invariant, text)) = Box::pin(sites.step(step)).await {
                return self.recorder.fail(invariant, text);
            }
        }
    }

    /// An empty address changes the target.
    async fn set_target(&self, name: &str, url: &str, settings: TargetChanges) {
        let request =
            api::NewTarget { name: name.into(), url: url.into(), settings, dry_run: false };
        let change = self.ask(async move |it| match request.url.is_empty() {
            true => it.edit_target(&request.name, request.settings, false).await,
            false => it.add_target(request).await,
        });
        change.await.expect("a valid target");
    }

    async fn add_policy(&self, target: &str, group: &str, last: u32) {
        let keep = Some(RetentionRule { last, ..Default::default() }.into());
        let request = api::NewCopyPolicy {
            name: target.to_owned(),
            target: target.to_owned(),
            group: group.to_owned(),
            settings: CopyPolicyChanges { keep, ..Default::default() },
            dry_run: false,
        };
        self.order(async move |it| it.add_copy_policy(request).await)
            .await
            .expect("a valid policy");
    }

    async fn start_run(&self, name: &str, run: TargetRun) {
        let start = || {
            let name = name.to_owned();
            let request = api::RunTargetRequest {
                copy: run == TargetRun::Copy,
                maintain: run == TargetRun::Maintain,
                verify_percent: (run == TargetRun::Verify).then_some(100),
            };
            self.order(async move |it| it.run_target(&name, request).await)
        };
        while start().await.is_err() {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the target shows nothing left to do.
    async fn finish_run(&self, name: &str, run: TargetRun) -> Result<api::Target, Violation> {
        let mut target = api::Target::default();
        let wait = async {
            self.start_run(name, run).await;
            while target.state != "idle"
                || target.maintenance_requested
                || target.verification_requested
                || target.policies.iter().any(|policy| policy.due_points > 0)
                || target.repositories.iter().any(|it| it.connected && it.due_verdicts > 0)
            {
                sleep(POLL_INTERVAL).await;
                let name = name.to_owned();
                target = self.ask(async move |it| it.show_target(&name)).await.unwrap_or_default();
            }
        };
        let ended = timeout(RUN_TIMEOUT, wait).await;
        require(ended.is_ok(), ENDS, format!("{target:?}")).map(|()| target)
    }

    async fn copies(&self, name: &str) -> Result<Vec<(PointId, api::OffsitePoint)>, Violation> {
        let name = name.to_owned();
        let query = api::OffsitePointQuery::default();
        let listed = self.ask(async move |it| it.list_copies(&name, &query)).await;
        let points = listed.map_err(|status| (ENDS, status.to_string()))?.points.into_iter();
        Ok(points.map(|it| (it.point_id.parse().expect("an id"), it)).collect())
    }
}

impl Sites {
    async fn set_up(&self) {
        let Self { home, vault, .. } = self;
        home.operate(Command::GroupOfAll { group: 0 }).await;
        for disk in 0..DISKS {
            let add_disk = Some(format!("/media/{disk}"));
            let node = Some("s1".to_owned());
            let changes = TargetChanges { add_disk, node, ..Default::default() };
            home.set_target(USB, if disk == 0 { "disks:/media" } else { "" }, changes).await;
        }
        home.add_policy(USB, "g0", 3).await;
        home.set_target(READER, &format!("reader:{READER}"), Default::default()).await;
        home.add_policy(READER, "g0", 0).await;
        let changes = TargetChanges {
            credentials: Some(credentials()),
            pull_from: vec!["c1".into()],
            pull_identity: Some("/id".into()),
            ..Default::default()
        };
        vault.set_target(BUCKET, &format!("s3://{BUCKET}/backups"), changes).await;
        vault.add_policy(BUCKET, "", 3).await;
    }

    async fn step(&mut self, step: Step) -> Result<(), Violation> {
        let state = self.home.coordinators.newest_state();
        let suspects = state.points.values().filter(|point| state.incident_of(point).is_some());
        self.suspects.extend(suspects.map(|point| point.id));
        let is_calm = match &step {
            Step::Site(SiteEvent::Connect(disk, is_in)) => {
                self.home.bucket.disks[*disk].lock().is_unplugged != *is_in
            }
            Step::Site(_) | Step::Wait(_) | Step::Operator(Command::Backup { .. }) => true,
            _ => false,
        };
        self.checked.take_if(|_| !is_calm);
        let Step::Site(event) = step else {
            self.home.step(step).await;
            return Ok(());
        };
        self.home.recorder.tell(format!("{event:?}"));
        let (disks, now_ms) = (&self.home.bucket.disks, self.home.clocks.true_ms());
        match event {
            SiteEvent::Connect(disk, is_in) => disks[disk].lock().is_unplugged = !is_in,
            SiteEvent::HarmDisk(disk, object) => {
                disks[disk].lock().suffer(BucketFault::Delete(object), now_ms);
            }
            SiteEvent::CheckDisks => {
                self.check_disks().await?;
                let state = self.home.coordinators.newest_state();
                self.checked = Some(state.points.values().map(|point| point.id).collect());
            }
            SiteEvent::InterruptPull(machine) => self.interrupt_pull(machine).await,
            SiteEvent::HarmPulled(fault) => self.vault.bucket.server.lock().suffer(fault, now_ms),
            SiteEvent::CheckPulled => {
                self.verify_pulled().await?;
                self.check_pulled().await?;
            }
        }
        Ok(())
    }

    async fn check_disks(&self) -> Result<(), Violation> {
        let (home, disks) = (&self.home, &self.home.bucket.disks);
        let connected = Vec::from_iter((0..DISKS).filter(|disk| !disks[*disk].lock().is_unplugged));
        match connected.len() {
            0 => return Ok(()),
            1 => {}
            _ => home.recorder.reach("several disks were served"),
        }
        let state = home.coordinators.newest_state();
        home.finish_run(USB, TargetRun::Copy).await?;
        let copies = home.copies(USB).await?;
        for disk in connected {
            let (server, identity) = (disks[disk].lock(), disk_identity(disk).to_string());
            for (id, copy) in copies.iter().filter(|(_, copy)| copy.repository == identity) {
                self.check_copy(&server, *id, copy)?;
            }
            let members = state.groups.keys().flat_map(|group| state.members(*group));
            // The policy keeps three, and one more backup may be under way.
            let is_new = |id| self.checked.as_ref().is_some_and(|known| !known.contains(&id));
            let owed = members.flat_map(|vm| {
                let recent = state.history(&vm).into_iter().rev().take(2);
                recent.filter(|point| is_new(point.id)).chain(state.latest(&vm))
            });
            for point in owed {
                let text = format!("disk {disk} lacks {}", home.claims.label(point.id));
                require(Contents::actual(&server).is_complete(point.id), SERVED, text)?;
            }
        }
        Ok(())
    }

    async fn interrupt_pull(&self, machine: String) {
        let (vault, before) = (&self.vault, self.vault.bucket.points());
        let arrival = async {
            vault.start_run(BUCKET, TargetRun::Copy).await;
            while vault.bucket.points().is_subset(&before) {
                sleep(Duration::from_millis(3)).await;
            }
        };
        if timeout(Duration::from_secs(3), arrival).await.is_ok() {
            self.home.recorder.reach("a pull was interrupted");
        }
        vault.inject(Fault::Crash(machine.clone())).await;
        vault.switch_on(&machine).await;
    }

    async fn verify_pulled(&self) -> Result<(), Violation> {
        let vault = &self.vault;
        vault.finish_run(BUCKET, TargetRun::Copy).await?;
        let mut harmed = vault.bucket.points();
        harmed.retain(|id| !Contents::actual(&vault.bucket.server.lock()).is_complete(*id));
        let shown = vault.finish_run(BUCKET, TargetRun::Verify).await?.repositories.remove(0);
        let has_failed = shown.found_damage || shown.damaged_points > 0;
        require(
            has_failed || harmed.is_disjoint(&vault.bucket.points()),
            VERIFIED,
            format!("{harmed:?}"),
        )
    }

    async fn check_pulled(&self) -> Result<(), Violation> {
        let Self { home, vault, .. } = self;
        let state = home.coordinators.newest_state();
        home.start_run(READER, TargetRun::Copy).await;
        vault.finish_run(BUCKET, TargetRun::Copy).await?;
        let before = vault.bucket.points();
        vault.finish_run(BUCKET, TargetRun::Maintain).await?;
        let (arrived, copies) = (vault.bucket.points(), vault.copies(BUCKET).await?);
        if !before.is_subset(&arrived) {
            home.recorder.reach("a pulled copy expired");
        }
        let shown = |id| copies.iter().find(|(other, _)| *other == id).map(|(_, copy)| copy);
        for id in arrived {
            let vm = state.points.get(&id).map(|point| point.vm.to_string());
            let is_right = |it: &api::OffsitePoint| {
                it.policies.len() == 1
                    && vm.as_ref().is_none_or(|vm| it.vm == *vm)
                    && (it.state != "kept" || !it.vm.starts_with("(unknown)"))
            };
            let text = format!("{} is shown as {:?}", home.claims.label(id), shown(id));
            require(shown(id).is_some_and(is_right), LISTED, text)?;
        }
        let held = state.retention.holds.keys().filter_map(|id| state.points.get(id));
        for point in held.filter(|point| state.group_of(&point.vm).is_some()) {
            let text = format!("the held {} is not kept", home.claims.label(point.id));
            require(shown(point.id).is_some_and(|copy| copy.state == "kept"), FOLLOWS, text)?;
        }
        copies
            .iter()
            .try_for_each(|(id, copy)| self.check_copy(&vault.bucket.server.lock(), *id, copy))
    }

    fn check_copy(
        &self,
        server: &Server,
        id: PointId,
        copy: &api::OffsitePoint,
    ) -> Result<(), Violation> {
        // Without its VM, no fabric knows the point any more.
        if copy.state != "kept" || copy.vm.starts_with("(unknown)") {
            return Ok(());
        }
        let text = format!("{}: {copy:?}", self.home.claims.label(id));
        require(Contents::actual(server).is_complete(id), RESTORABLE, text.clone())?;
        let prefix = format!("notes/{id}");
        let notes = server.objects.iter().filter(|(key, _)| key.starts_with(&prefix));
        let notes = notes.filter_map(|(_, versions)| decode_note(&versions[0].content[16..]));
        let note = notes.max_by_key(|note| note.revision).unwrap_or_default();
        if note.is_held || note.is_suspect {
            self.home.recorder.reach("a verdict reached a copy");
        }
        let is_marked = note.is_suspect && !copy.suspicion.is_empty();
        let is_held = self.home.coordinators.newest_state().retention.holds.contains_key(&id);
        require(
            (is_marked || !self.suspects.contains(&id)) && (note.is_held || !is_held),
            FOLLOWS,
            text,
        )
    }
}

fn require(holds: bool, invariant: &'static str, text: String) -> Result<(), Violation> {
    if holds { Ok(()) } else { Err((invariant, text)) }
}
