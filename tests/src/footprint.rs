//! Runs restores under the oracle of `outrider-footprint`: each may change only what its dry run showed.

mod dry_run;
mod simulated_cluster;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_footprint::{Ending, Plan, Restore, Vm, World, check};
use serde_json::Value;

use crate::eventually;
use crate::operator::{Operator, Outcome};

/// The hypervisors of a fabric, as seen without the product.
pub trait Hypervisors {
    /// The fabric's operator.
    fn operator(&self) -> &Operator;

    /// The VMs, roles and files, once the hypervisors are idle. All disks that a backup could hold
    /// count as captured.
    fn record(&self) -> impl Future<Output = World>;

    /// Starts a VM that is off, and turns it off again.
    fn try_start(&self, vm: &Vm) -> impl Future<Output = Result<(), String>>;
}

/// Watches restores. It prints each violation at once, and fails the test when it is dropped, so
/// that one run shows all of them.
pub struct RestoreAudit<'a, H> {
    hypervisors: &'a H,
    /// `restore` or `rollback`.
    command: &'static str,
    /// Each VM as it was at its backup, by the id of the point.
    points: BTreeMap<String, Vm>,
    violations: Vec<String>,
}

/// A restore whose dry run was recorded.
pub struct PlannedRestore {
    arguments: Vec<String>,
    before: World,
    /// The VMs that are not blocked, by the ids of their points.
    plans: BTreeMap<String, Plan>,
    /// What the dry run printed.
    pub dry_run: Value,
}

impl<'a, H: Hypervisors> RestoreAudit<'a, H> {
    /// An audit that knows no recovery point yet.
    pub fn new(hypervisors: &'a H) -> Self {
        Self { hypervisors, command: "restore", points: BTreeMap::new(), violations: Vec::new() }
    }

    /// An audit whose restores are given as `outrider rollback`.
    pub fn of_rollbacks(hypervisors: &'a H) -> Self {
        let mut audit = Self::new(hypervisors);
        audit.command = "rollback";
        audit
    }

    /// Backs up a VM, and remembers how it was.
    pub async fn back_up(&mut self, vm: &str) -> api::RecoveryPoint {
        let point = self.hypervisors.operator().backed_up(vm, BackupKind::Incremental).await;
        self.remember(&point).await;
        point
    }

    /// Remembers the VM of a point that was just taken.
    pub async fn remember(&mut self, point: &api::RecoveryPoint) {
        let mut vms = self.record().await.vms;
        vms.retain(|vm| vm.name == point.vm_name);

        // A VM can be defined on other hosts, too.
        vms.sort_by_key(|vm| point.hosts.contains(&vm.host));
        self.points.insert(point.point_id.clone(), vms.pop().expect("the point's VM exists"));
    }

    /// Runs `outrider restore OPTIONS`, which must complete for all its VMs.
    pub async fn restore(&mut self, options: &str) -> Vec<api::Job> {
        let jobs = self.try_restore(options).await;
        let is_completed = jobs.iter().all(|job| ending(job) == Ending::Completed);
        if jobs.is_empty() || !is_completed {
            self.report(options, &format!("it has not completed: {jobs:?}"));
        }
        jobs
    }

    /// Runs `outrider restore OPTIONS`, which may be refused or fail.
    pub async fn try_restore(&mut self, options: &str) -> Vec<api::Job> {
        let planned = self.plan(options).await;
        let job_ids = self.start(&planned);
        self.verify(planned, &job_ids, "").await
    }

    /// Records the world and the dry run of `outrider restore OPTIONS`.
    pub async fn plan(&mut self, options: &str) -> PlannedRestore {
        let arguments: Vec<String> = options.split_whitespace().map(str::to_owned).collect();
        let before = self.record().await;
        let dry_run = self.run(&arguments, &["--dry-run"]).json();

        let plans = dry_run::plans(&dry_run, options.contains("--instant"));
        let mut planned_disks = plans.values().flat_map(|plan| &plan.disks);
        let is_checked = planned_disks.all(|disk| disk.path.is_absolute());
        assert!(is_checked, "a host has not checked its plan: {dry_run}");
        PlannedRestore { arguments, before, plans, dry_run }
    }

    /// Starts the jobs of a restore, and returns their ids. A refused restore has none.
    pub fn start(&self, planned: &PlannedRestore) -> Vec<String> {
        let answer = self.run(&planned.arguments, &[]).json();
        items(&answer["jobs"]).map(|job| text(&job["job_id"])).collect()
    }

    /// Waits for the jobs, and compares the world with their plans. `incident` says what the test has
    /// done to them.
    pub async fn verify(
        &mut self,
        mut planned: PlannedRestore,
        job_ids: &[String],
        incident: &str,
    ) -> Vec<api::Job> {
        let mut jobs = Vec::new();
        let mut restores = Vec::new();
        for job_id in job_ids {
            let job = self.hypervisors.operator().ended(job_id).await;
            if let Some(plan) = planned.plans.remove(&job.point_id) {
                let point = self.points[&job.point_id].clone();
                restores.push(Restore { point, plan, ending: ending(&job) });
            }
            jobs.push(job);
        }

        let states: Vec<&str> = jobs.iter().map(|job| job.state.as_str()).collect();
        let title = format!("{} {incident} {states:?}", planned.arguments.join(" "));
        println!("{} {title}", self.command);

        let after = self.record().await;
        let violations = check(&planned.before, &after, &restores);
        for violation in &violations {
            self.report(&title, &violation.to_string());
        }
        if !violations.is_empty() {
            println!("{:#?}", Vec::from_iter(restores.iter().map(|restore| &restore.plan)));
            for job in &jobs {
                println!("{} {:#?}", job.reason, job.warnings);
            }
        }

        for Restore { plan, .. } in restores.iter().filter(|restore| !restore.plan.prevents_start) {
            let vm = after.vms.iter().find(|vm| vm.name == plan.name && vm.host == plan.host);
            if let Some(vm) = vm.filter(|vm| !vm.is_running)
                && let Err(error) = self.hypervisors.try_start(vm).await
            {
                self.report(&title, &format!("{} does not start: {error}", vm.name));
            }
        }
        jobs
    }

    /// Whether the test is going to fail.
    #[must_use]
    pub fn has_violations(&self) -> bool {
        !self.violations.is_empty()
    }

    /// What the hypervisors have, and what the fabric adds to it.
    async fn record(&self) -> World {
        let (mut world, rows) = eventually("the inventory is up to date", async || {
            let world = self.hypervisors.record().await;
            let rows = self.ask(&["vm", "list"])["vms"].take();
            match world.vms.iter().find(|vm| !is_listed(vm, &rows)) {
                Some(vm) => Err(format!("{vm:?} is not in {rows}")),
                None => Ok((world, rows)),
            }
        })
        .await;

        for vm in &mut world.vms {
            let Some(row) = row_of(vm, &rows) else { continue };
            vm.group = Some(text(&row["group_name"])).filter(|name| !name.is_empty());
            vm.relations.insert("standby".into(), text(&row["standby_host"]));

            let excluded_ids: Vec<&Value> =
                items(&row["excluded_disks"]).map(|disk| &disk["disk_id"]).collect();
            let listed_disks = items(&row["disks"]).zip(items(&row["disk_names"]));
            for (_, name) in
                listed_disks.filter(|(disk, _)| excluded_ids.contains(&&disk["disk_id"]))
            {
                for disk in vm.disks.values_mut().filter(|disk| disk.path.ends_with(text(name))) {
                    disk.is_captured = false;
                }
            }
        }

        for orphan in items(&self.ask(&["host", "orphans"])["orphans"]) {
            let paths = items(&orphan["chain"]).chain([&orphan["name"]]);
            let paths = paths.map(|path| PathBuf::from(text(path)));
            world.orphans.extend(paths.filter(|path| path.is_absolute()));
        }
        world
    }

    /// An audit restores one point many times.
    fn run(&self, arguments: &[String], more: &[&str]) -> Outcome {
        let mut words = vec![self.command, "--json", "--again"];
        words.extend(arguments.iter().map(String::as_str));
        words.extend(more);
        tokio::task::block_in_place(|| self.hypervisors.operator().cli(&words))
    }

    fn ask(&self, command: &[&str]) -> Value {
        let words = [command, &["--json"]].concat();
        tokio::task::block_in_place(|| self.hypervisors.operator().cli(&words)).json()
    }

    fn report(&mut self, title: &str, violation: &str) {
        println!("VIOLATION {violation}");
        self.violations.push(format!("{} {title}: {violation}", self.command));
    }
}

impl<H> Drop for RestoreAudit<'_, H> {
    fn drop(&mut self) {
        let is_clean = self.violations.is_empty() || std::thread::panicking();
        assert!(is_clean, "differences outside the plan:\n{}", self.violations.join("\n"));
    }
}

fn ending(job: &api::Job) -> Ending {
    match job.state.as_str() {
        "cancelled" => Ending::Cancelled,
        state if state.starts_with("completed") => Ending::Completed,
        _ => Ending::Failed,
    }
}

/// Whether the coordinators know the VM's power state and folders, from which its group follows.
fn is_listed(vm: &Vm, rows: &Value) -> bool {
    let Some(row) = row_of(vm, rows) else {
        return vm.guid.starts_with(simulated_cluster::PLANNED);
    };
    if row["host"] != vm.host.as_str() && row["state"] != "gone" {
        // Another definition of the same VM is listed.
        return true;
    }

    let folders: Vec<String> = items(&row["folders"]).map(text).collect();
    let has_folder =
        |path: &Path| folders.iter().any(|folder| path.parent() == Some(folder.as_ref()));
    let mut captured_disks = vm.disks.values().filter(|disk| disk.is_captured);

    row["state"] != "gone"
        && (row["state"] == "running") == vm.is_running
        && (!vm.checkpoints.is_empty() || captured_disks.all(|disk| has_folder(&disk.path)))
}

fn row_of<'a>(vm: &Vm, rows: &'a Value) -> Option<&'a Value> {
    items(rows).find(|row| text(&row["vm"]).contains(&vm.guid))
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Empty if the key is absent.
fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}
