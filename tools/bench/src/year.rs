//! `outrider bench year`: a year of backups on a real store, in minutes.
//!
//! The storage node, its garbage collection and the rules of retention are those of the product.
//! Time is an input: an hour lasts as long as its work.
//!
//! | file | idea |
//! | --- | --- |
//! | `guest` | what VMs write |
//! | `storage` | the storage node, with backups, removals, GC and restores |
//! | `seeks` | how long a hard disk would need for restores |
//! | `meter` | time and bytes that a part of the work takes |

mod guest;
mod meter;
mod seeks;
mod storage;

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use outrider_coordinator::sizing::{collection_interval, expired};
use outrider_proto::time::HOUR_MS;
use outrider_settings::retention::RetentionRule;
use outrider_storage::DiskType;
use outrider_storage::gc::GcStep;
use outrider_terminal::output::bytes;
use outrider_terminal::{CommandError, CommandResult};

use self::guest::{Contents, GC_WORKLOAD, Guest, SEEK_WORKLOAD, SeededRng, Workload};
use self::meter::ResourceUse;
use self::seeks::RestoreCost;
use self::storage::{Backup, Point, Storage};
use super::measure::{self, Measurement};
use super::memory;
use super::tier::BenchIdentities;
use crate::facts::Facts;

/// Midnight of 1 January 2025, a Wednesday.
const START_MS: u64 = 1_735_689_600_000;
/// What each VM keeps.
const RETENTION: RetentionRule = RetentionRule {
    last: 0,
    hourly: 24,
    daily: 14,
    weekly: 8,
    monthly: 12,
    quarterly: 0,
    yearly: 0,
    cycles: 0,
};
/// Seeks are counted on every third day of this last part of the time, as a divisor. In a year, that
/// covers two cycles of defragmentation.
const MEASURED_DIVISOR: u64 = 6;
const RESTORE_INTERVAL_HOURS: u64 = 72;
/// Hours after which a deleted point is removed, as by default.
const DELETE_DELAY_HOURS: u64 = 72;
/// Each month a VM is deleted with its points, and a clone of another one takes its place.
const REPLACE_VM_HOURS: u64 = 30 * 24;
/// How much more than the live data may be stored.
const MAX_SPACE_AMPLIFICATION: f64 = 1.15;
/// How much more a GC run may cost for the same change when the store has grown, and how much
/// more memory the process may take.
const MAX_COST_GROWTH: f64 = 1.5;
const MAX_RUN_TIME: Duration = Duration::from_secs(600);

#[derive(Debug, clap::Args)]
pub struct Args {
    /// VMs, backed up every hour, every four hours or daily
    #[arg(long, default_value_t = 9, value_parser = clap::value_parser!(u32).range(1..=1000))]
    vms: u32,
    /// Days to simulate
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(8..=3650))]
    days: u32,
    /// Back up disks of 512 MiB daily, and count the seeks of restores; needs 600 MB for each VM
    #[arg(long)]
    seeks: bool,
    /// Set `disk_type = "hdd"` on the storage node
    #[arg(long)]
    hdd: bool,
    /// What the VMs write depends on this number alone
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Where the storage node keeps its data
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Fail when a goal is missed
    #[arg(long)]
    check: bool,
}

/// A VM with its recovery points, oldest first.
struct Vm {
    guest: Guest,
    points: Vec<Arc<Point>>,
}

struct YearSimulation {
    workload: &'static Workload,
    dice: SeededRng,
    contents: Contents,
    vms: Vec<Vm>,
    storage: Storage,
    /// Hours since the start.
    hour: u64,
    /// Deleted points that can still come back, with the hour of their deletion.
    deleted: VecDeque<(u64, Arc<Point>)>,
    /// When a VM was last deleted.
    replaced: u64,
    /// Whether root records were removed since the last GC run, when that was, and the time to
    /// the next one.
    wanted: bool,
    collected: u64,
    interval: Duration,
    backups: u64,
    collections: u64,
    /// Bytes that no point referred to any more.
    removed: u64,
    /// Restores that were compared, and what differed.
    compared: u64,
    different: Vec<String>,
    last_hour: u64,
    /// The restores whose seeks were counted.
    restores: Vec<RestoreCost>,
}

/// A quarter of the time.
#[derive(Debug, Clone, Copy, Default)]
struct Quarter {
    /// At its end.
    stored: u64,
    added: u64,
    removed: u64,
    spent: ResourceUse,
    /// Highest memory use of the process.
    peak: Option<u64>,
}

impl Quarter {
    /// Bytes that GC runs read and wrote for each byte that backups added or that no point
    /// referred to any more.
    fn cost(&self) -> f64 {
        self.spent.bytes as f64 / (self.added + self.removed).max(1) as f64
    }
}

pub(super) async fn run(args: Args, json: bool) -> CommandResult {
    let measures = simulate(&args).await?;
    Ok(measure::show(measures, args.check, json, "bytes read include those from the page cache"))
}

async fn simulate(args: &Args) -> Result<Vec<Measurement>, CommandError> {
    let dir = args.dir.clone().unwrap_or_else(std::env::temp_dir);
    let scratch = tempfile::Builder::new().prefix("outrider-bench-").tempdir_in(&dir)?;
    let workload = if args.seeks { &SEEK_WORKLOAD } else { &GC_WORKLOAD };
    let disk_type = if args.hdd { DiskType::Hdd } else { DiskType::Ssd };
    let identities = BenchIdentities::create(scratch.path())?;
    let data = scratch.path().join("store");
    let storage = Storage::start(&data, identities, workload, disk_type).await?;
    let began = Instant::now();
    let mut year = YearSimulation::new(args, workload, storage);
    let mut quarters = [Quarter::default(); 4];
    let mut space = Vec::new();
    let mut before = memory::start_peak();
    for day in 0..args.days {
        let quarter = &mut quarters[(day * 4 / args.days) as usize];
        let (added, removed, spent) = (year.storage.added, year.removed, year.storage.spent);
        for _ in 0..24 {
            year.next_hour().await?;
        }
        year.compare_one().await?;
        quarter.stored = year.storage.stored()?;
        quarter.added += year.storage.added - added;
        quarter.removed += year.removed - removed;
        quarter.spent += year.storage.spent.since(spent);
        // The first points expire after more than a day, and are removed three days later.
        if day >= 7 {
            space.push(quarter.stored as f64 / year.live() as f64);
        }
        if (day + 1) * 4 / args.days > day * 4 / args.days {
            quarter.peak = before.map(|before| before + memory::peak_above(before));
            before = memory::start_peak();
        }
    }
    year.compare_all().await?;
    let took = began.elapsed();
    let mut measures = year.measures(&quarters, &space, took);
    measures.extend(seeks::measures(&year.restores));
    year.storage.stop().await?;
    Ok(measures)
}

impl YearSimulation {
    /// Half of the VMs begin as clones of the first one.
    fn new(args: &Args, workload: &'static Workload, storage: Storage) -> Self {
        let mut contents = Contents::default();
        let mut vms: Vec<Vm> = Vec::new();
        for (n, &every) in (0..args.vms).zip(workload.schedules.iter().cycle()) {
            let guest = match vms.first() {
                Some(first) if n % 2 == 1 => Guest { every, ..first.guest.clone() },
                _ => Guest::new(workload.leaves, every, &mut contents),
            };
            vms.push(Vm { guest, points: Vec::new() });
        }
        Self {
            workload,
            last_hour: u64::from(args.days) * 24,
            restores: Vec::new(),
            dice: SeededRng::new(args.seed),
            contents,
            vms,
            storage,
            hour: 0,
            deleted: VecDeque::new(),
            replaced: 0,
            wanted: false,
            collected: 0,
            interval: Duration::ZERO,
            backups: 0,
            collections: 0,
            removed: 0,
            compared: 0,
            different: Vec::new(),
        }
    }

    fn now_ms(&self) -> u64 {
        START_MS + self.hour * HOUR_MS
    }

    async fn next_hour(&mut self) -> Result<(), CommandError> {
        self.hour += 1;
        if self.hour.is_multiple_of(REPLACE_VM_HOURS) {
            self.replace_a_vm();
        }
        self.back_up_due_vms().await?;
        self.count_seeks().await?;
        let over = self.deleted.iter().take_while(|(at, _)| at + DELETE_DELAY_HOURS <= self.hour);
        let over = over.count();
        if over > 0 {
            let points: Vec<_> = self.deleted.drain(..over).map(|(_, point)| point).collect();
            self.storage.remove(&points, self.now_ms()).await?;
            self.wanted = true;
            if self.replaced > 0 && self.hour == self.replaced + DELETE_DELAY_HOURS {
                // An operator deleted them, and may be waiting for the space.
                self.interval = Duration::ZERO;
            }
        }
        let waited = Duration::from_secs((self.hour - self.collected) * 3600);
        if self.wanted && waited >= self.interval {
            let garbage = self.collect().await?;
            self.interval = collection_interval(waited, garbage, self.storage.stored()?);
        }
        Ok(())
    }

    async fn back_up_due_vms(&mut self) -> Result<(), CommandError> {
        let mut running = Vec::new();
        for vm in 0..self.vms.len() {
            if self.hour.is_multiple_of(self.vms[vm].guest.every) {
                running.push((vm, self.begin(vm, true)));
            }
        }
        if self.workload.counts_seeks {
            // Their records alternate in the segments.
            for _ in 0..self.workload.leaves {
                for (_, backup) in &mut running {
                    self.storage.advance(backup).await?;
                }
            }
        }
        for (vm, backup) in running {
            self.commit(vm, backup).await?;
            self.expire(vm);
        }
        Ok(())
    }

    /// Restores the newest point of one VM after the other, at the worst time: before the next GC run.
    async fn count_seeks(&mut self) -> Result<(), CommandError> {
        let left = self.last_hour - self.hour;
        if self.workload.counts_seeks
            && left <= self.last_hour / MEASURED_DIVISOR
            && left.is_multiple_of(RESTORE_INTERVAL_HOURS)
            && let Some(point) = self.vms[self.restores.len() % self.vms.len()].points.last()
        {
            self.restores.push(Box::pin(self.storage.restore(point)).await?);
        }
        Ok(())
    }

    /// Takes a checkpoint of a VM. With `has_worked`, it has written as much as between two backups.
    fn begin(&mut self, vm: usize, has_worked: bool) -> Backup {
        let now_ms = self.now_ms();
        let Vm { guest, points } = &mut self.vms[vm];
        let hours = if has_worked { guest.every } else { 0 };
        guest.work(hours * self.workload.writes_per_hour, &mut self.dice, &mut self.contents);
        Backup::new(vm, now_ms, &guest.disk, points.last().cloned())
    }

    async fn commit(&mut self, vm: usize, backup: Backup) -> Result<(), CommandError> {
        let point = self.storage.commit(backup).await?;
        self.vms[vm].points.push(point);
        self.backups += 1;
        Ok(())
    }

    /// Deletes the points of a VM that its rule does not keep.
    fn expire(&mut self, vm: usize) {
        let points = std::mem::take(&mut self.vms[vm].points);
        let taken: Vec<u64> = points.iter().map(|point| point.taken_ms).collect();
        for (point, expired) in points.into_iter().zip(expired(&taken, RETENTION)) {
            match expired {
                true => self.deleted.push_back((self.hour, point)),
                false => self.vms[vm].points.push(point),
            }
        }
    }

    fn replace_a_vm(&mut self) {
        let (old, other) = (self.dice.below(self.vms.len()), self.dice.below(self.vms.len()));
        let disk = self.vms[other].guest.disk.clone();
        let vm = &mut self.vms[old];
        vm.guest.disk = disk;
        self.deleted.extend(vm.points.drain(..).map(|point| (self.hour, point)));
        self.replaced = self.hour;
    }

    /// Collects garbage as the leader does, while backups run: it waits for those that began before
    /// the storage node answered `no` for everything that is to be removed.
    /// Returns the bytes that no point referred to.
    async fn collect(&mut self) -> Result<u64, CommandError> {
        let (first, second) = (self.dice.below(self.vms.len()), self.dice.below(self.vms.len()));
        // These backups must not add to the daily change that seeks depend on.
        let has_worked = !self.workload.counts_seeks;
        let mut early = self.begin(first, has_worked);
        self.storage.advance(&mut early).await?;
        let garbage = self.step(GcStep::Mark).await?;
        self.storage.advance(&mut early).await?;
        self.step(GcStep::Condemn).await?;
        self.commit(first, early).await?;
        let mut late = self.begin(second, has_worked);
        self.storage.advance(&mut late).await?;
        self.step(GcStep::Sweep).await?;
        self.commit(second, late).await?;
        self.collections += 1;
        self.removed += garbage;
        (self.collected, self.wanted) = (self.hour, false);
        Ok(garbage)
    }

    async fn step(&mut self, step: GcStep) -> Result<u64, CommandError> {
        let Self { vms, deleted, storage, .. } = self;
        storage.collect(step, every_point(vms, deleted)).await
    }

    fn live(&mut self) -> u64 {
        let Self { vms, deleted, storage, .. } = self;
        storage.live(every_point(vms, deleted))
    }

    async fn compare_one(&mut self) -> Result<(), CommandError> {
        let vm = self.dice.below(self.vms.len());
        let points = &self.vms[vm].points;
        match points.get(self.dice.below(points.len())).cloned() {
            Some(point) => self.compare(&point).await,
            None => Ok(()),
        }
    }

    /// Compares all points, also the deleted ones that can still come back.
    async fn compare_all(&mut self) -> Result<(), CommandError> {
        let points: Vec<_> = every_point(&self.vms, &self.deleted).cloned().collect();
        for point in points {
            self.compare(&point).await?;
        }
        Ok(())
    }

    async fn compare(&mut self, point: &Point) -> Result<(), CommandError> {
        self.compared += 1;
        self.different.extend(self.storage.compare(point).await?);
        Ok(())
    }

    fn measures(&self, quarters: &[Quarter; 4], space: &[f64], took: Duration) -> Vec<Measurement> {
        let points = every_point(&self.vms, &self.deleted).count();
        let [first, second, _, last] = quarters;
        let (mean, worst) = (
            space.iter().sum::<f64>() / space.len().max(1) as f64,
            space.iter().copied().fold(0.0, f64::max),
        );
        let spent = self.storage.spent;
        let grown = last.stored as f64 / first.stored.max(1) as f64;
        let each = |figure: fn(&Quarter) -> f64| quarters.iter().map(figure).collect::<Vec<f64>>();
        let peaks: Vec<u64> = quarters.iter().filter_map(|quarter| quarter.peak).collect();
        let highest = peaks.iter().max().copied().unwrap_or_default();
        let flat = match (second.peak, last.peak) {
            (Some(second), Some(last)) => last as f64 <= second as f64 * MAX_COST_GROWTH,
            _ => true,
        };
        vec![
            Measurement::plain(
                "backups; recovery points at the end",
                format!("{}; {points}", self.backups),
                Facts::Backups { backups: self.backups, points },
            ),
            Measurement::plain(
                "added by backups; stored at the end",
                format!("{}; {}", bytes(self.storage.added), bytes(last.stored)),
                Facts::Stored { added_bytes: self.storage.added, stored_bytes: last.stored },
            ),
            Measurement::plain(
                "stored for each byte of live data",
                format!("{mean:.2}, at most {worst:.2}"),
                Facts::SpaceAmplification { mean, worst },
            )
            .goal(format!("at most {MAX_SPACE_AMPLIFICATION}"), worst <= MAX_SPACE_AMPLIFICATION),
            Measurement::plain(
                "GC runs; time of one",
                format!(
                    "{}; {:.0} ms",
                    self.collections,
                    spent.time.as_secs_f64() * 1e3 / self.collections.max(1) as f64
                ),
                Facts::GcRuns { collections: self.collections, seconds: spent.time.as_secs_f64() },
            ),
            Measurement::plain(
                "bytes that GC moves for each byte that comes or goes",
                format!(
                    "{:.1}, then {:.1} in a store {grown:.1} times as large",
                    first.cost(),
                    last.cost()
                ),
                Facts::GcCost {
                    by_quarter: each(Quarter::cost),
                    stored_by_quarter: each(|q| q.stored as f64),
                },
            )
            .goal(
                format!("grows at most {MAX_COST_GROWTH} times"),
                last.cost() <= first.cost() * MAX_COST_GROWTH,
            ),
            Measurement::plain(
                "highest memory use",
                bytes(highest),
                Facts::PeakMemory { bytes_by_quarter: peaks },
            )
            // Restores take more, and run only in the last quarter.
            .goal(
                if self.restores.is_empty() { "flat" } else { "" },
                flat || !self.restores.is_empty(),
            ),
            Measurement::plain(
                "restores that are exact",
                format!("{} of {}", self.compared - self.different.len() as u64, self.compared),
                Facts::Comparisons { compared: self.compared, different: self.different.clone() },
            )
            .goal("all", self.different.is_empty()),
            Measurement::time("all of it", took, Some(MAX_RUN_TIME)),
        ]
    }
}

/// All points that have root records.
fn every_point<'a>(
    vms: &'a [Vm],
    deleted: &'a VecDeque<(u64, Arc<Point>)>,
) -> impl Iterator<Item = &'a Arc<Point>> {
    vms.iter().flat_map(|vm| &vm.points).chain(deleted.iter().map(|(_, point)| point))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn space_comes_back_and_restores_are_exact() {
        let args =
            Args { vms: 2, days: 10, seeks: false, hdd: false, seed: 1, dir: None, check: true };
        let measures = Box::pin(simulate(&args)).await.expect("it runs");
        for name in ["stored for each byte of live data", "restores that are exact"] {
            let measure = measures.iter().find(|measure| measure.name == name).expect("measured");
            assert!(measure.kept, "{name}: {} {:?}", measure.value, measure.facts);
        }
    }
}
