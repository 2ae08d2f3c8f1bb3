//! LVM's snapshots, through its command line. All of it blocks.

use std::path::{Path, PathBuf};

use rustix::fs::{Dev, major, minor};
use serde::Deserialize;
use uuid::Uuid;

use super::command::{report, run};
use super::disks::attribute;
use super::error::MachineError;
use super::freeze_record::{FreezeRecord, FreezeTarget};
use super::inventory::device_number;

/// Begins the names and tags of the agent's snapshots.
const TAG_PREFIX: &str = "outrider-";
const COLUMNS: &str = "vg_name,lv_name,lv_dm_path,lv_kernel_major,lv_kernel_minor,segtype,\
    pool_lv,metadata_percent,lv_tags,lv_size,vg_free,vg_extent_size,\
    origin,lv_attr,data_percent,chunk_size";
/// Snapshots may double the metadata of a thin pool.
const MAX_METADATA_PERCENT: f64 = 40.0;

/// A row of `lvs`: one segment of a logical volume.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct LogicalVolume {
    pub(crate) vg_name: String,
    lv_name: String,
    pub(crate) lv_dm_path: PathBuf,
    lv_kernel_major: String,
    lv_kernel_minor: String,
    segtype: String,
    pool_lv: String,
    metadata_percent: String,
    lv_tags: String,
    lv_size: String,
    vg_free: String,
    vg_extent_size: String,
    origin: String,
    lv_attr: String,
    data_percent: String,
    chunk_size: String,
}

#[derive(Deserialize)]
struct Output<R> {
    report: [R; 1],
}

/// A machine without an active logical volume need not have LVM installed.
pub(crate) fn is_in_use() -> bool {
    let devices = std::fs::read_dir("/sys/block").into_iter().flatten().flatten();
    let mut ids = devices.filter_map(|device| std::fs::read(device.path().join("dm/uuid")).ok());
    ids.any(|id| id.starts_with(b"LVM-"))
}

pub(crate) fn list() -> Result<Vec<LogicalVolume>, MachineError> {
    #[derive(Deserialize)]
    struct Report {
        #[serde(alias = "seg")]
        lv: Vec<LogicalVolume>,
    }
    let Output { report: [Report { lv }] } = report(
        "lvm",
        &["lvs", "--reportformat=json", "--binary", "--units=b", "--nosuffix", "-o", COLUMNS],
    )?;
    Ok(lv)
}

/// A row of `pvs`. Its numbers are bytes.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct PhysicalVolume {
    pv_name: PathBuf,
    pub(crate) device: Option<Dev>,
    pub(crate) vg_name: String,
    pe_start: String,
    pv_size: String,
}

impl PhysicalVolume {
    /// Where its extents start and end. LVM's metadata lies before and behind them.
    pub(crate) fn data_area(&self) -> Option<(u64, u64)> {
        let start = self.pe_start.parse().ok()?;
        Some((start, start + self.pv_size.parse::<u64>().ok()?))
    }
}

pub(crate) fn physical_volumes() -> Result<Vec<PhysicalVolume>, MachineError> {
    #[derive(Deserialize)]
    struct Report {
        pv: Vec<PhysicalVolume>,
    }
    let options = "--options=pv_name,vg_name,pe_start,pv_size";
    let Output { report: [Report { mut pv }] } =
        report("lvm", &["pvs", "--reportformat=json", "--units=b", "--nosuffix", options])?;
    pv.iter_mut().for_each(|it| it.device = device_number(&it.pv_name));
    Ok(pv)
}

/// Marks the snapshots of one machine or shared disk.
pub(super) fn tag(machine: Uuid) -> String {
    format!("{TAG_PREFIX}{:.13}", machine.to_string())
}

pub(super) fn list_if_in_use() -> Result<Vec<LogicalVolume>, MachineError> {
    if is_in_use() { list() } else { Ok(Vec::new()) }
}

/// The snapshots with this tag, as `GROUP/NAME`.
pub(super) fn snapshots(all: &[LogicalVolume], tag: &str) -> Vec<String> {
    let own = all.iter().filter(|lv| lv.is_snapshot_with(tag));
    let mut names = Vec::from_iter(own.map(LogicalVolume::full_name));
    names.dedup();
    names
}

pub(super) fn remove_snapshots(all: &[LogicalVolume], tag: &str) -> Result<(), MachineError> {
    // LVM suspends the origin for a moment.
    let origins = Vec::from_iter(all.iter().filter(|origin| {
        origin.thick_snapshots(all).any(|snapshot| snapshot.is_snapshot_with(tag))
            && !is_suspended(&origin.lv_dm_path)
    }));
    let _record = record_suspension(origins.iter().copied());

    let remove =
        |name: &String| run("lvm", &["lvremove", "--yes", "--autobackup=n", name]).map(drop);
    let results: Vec<_> = snapshots(all, tag).iter().map(remove).collect();
    if results.iter().any(Result::is_err) {
        for origin in origins {
            resume(&origin.lv_dm_path);
        }
    }
    results.into_iter().collect()
}

pub(super) fn record_suspension<'a>(
    volumes: impl Iterator<Item = &'a LogicalVolume>,
) -> Option<FreezeRecord> {
    let targets = volumes.map(|lv| FreezeTarget::LogicalVolume(lv.lv_dm_path.clone()));
    FreezeRecord::write(&Vec::from_iter(targets))
}

/// A command of LVM that is killed leaves its volume suspended, perhaps with hidden devices below it.
pub(super) fn resume(device: &Path) {
    if is_suspended(device) {
        // The caller reports the first failure. No log can be written while volumes are frozen.
        let _ = run("lvm", &["lvchange", "--refresh", "--autobackup=n", &device.to_string_lossy()]);
    }
}

fn is_suspended(device: &Path) -> bool {
    let flag = device_number(device).and_then(|number| attribute(number, "dm/suspended"));
    flag.is_some_and(|flag| flag == "1")
}

/// Removes what an interrupted `outrider node doctor` has left. Returns whether there was any.
pub(super) fn remove_trial_snapshots(all: &[LogicalVolume]) -> bool {
    let tag = tag(Uuid::nil());
    // An inactive one may be on a shared disk that another node owns.
    let orphans = all.iter().filter(|lv| lv.is_snapshot_with(&tag) && lv.is_active());
    let orphans = Vec::from_iter(orphans.cloned());

    if let Err(error) = remove_snapshots(&orphans, &tag) {
        tracing::warn!(%error, "cannot remove the snapshot of a trial; the next backup will retry");
    }
    !orphans.is_empty()
}

impl LogicalVolume {
    pub(crate) fn is_device(&self, device: Dev) -> bool {
        self.lv_kernel_major.parse() == Ok(major(device))
            && self.lv_kernel_minor.parse() == Ok(minor(device))
    }

    /// Whether LVM can take a snapshot of it while it is suspended. For a thin volume it then skips the
    /// message to the pool, whose metadata no longer matches its own.
    pub(crate) fn may_be_suspended(&self) -> bool {
        matches!(self.segtype.as_str(), "linear" | "striped")
    }

    /// Whether the kernel can take its snapshot, and there is space beside those of `others`.
    pub(crate) fn can_snapshot<'a>(
        &'a self,
        all: &'a [Self],
        others: impl Iterator<Item = &'a Self>,
        percent: u8,
    ) -> bool {
        let mut pools = all.iter().filter(|lv| lv.vg_name == self.vg_name && lv.is_thin_pool());
        if self.is_thin() {
            // A full pool loses the writes to all its volumes, so it must hold the worst case.
            return pools.find(|pool| pool.lv_name == self.pool_lv).is_some_and(|pool| {
                let metadata_percent = pool.metadata_percent.parse().unwrap_or(f64::MAX);
                pool.holds_in_full(all.iter().chain(others).chain([self]))
                    && metadata_percent <= MAX_METADATA_PERCENT
            });
        }
        // An overcommitted pool needs the free extents to grow.
        if !pools.all(|pool| pool.holds_in_full(all.iter())) {
            return false;
        }

        let extent = bytes(&self.vg_extent_size).max(1);
        // LVM adds less than a percent for the snapshot's own tables, and rounds up twice.
        let needs = |lv: &Self| bytes(&lv.lv_size) / 99 * u64::from(percent) + 2 * extent;
        let thick = others.chain([self]).filter(|lv| lv.vg_name == self.vg_name && !lv.is_thin());
        // The service may not load modules.
        thick.map(needs).sum::<u64>() <= bytes(&self.vg_free)
            && Path::new("/sys/module/dm_snapshot").exists()
    }

    /// Whether this pool has space for all blocks of those `volumes` that are in it.
    fn holds_in_full<'a>(&self, volumes: impl Iterator<Item = &'a Self>) -> bool {
        let own = volumes.filter(|lv| lv.vg_name == self.vg_name && lv.pool_lv == self.lv_name);
        own.map(|lv| bytes(&lv.lv_size)).sum::<u64>() <= bytes(&self.lv_size)
    }

    /// For a thin volume: the chunk size of its pool, and how much more it may take, in bytes.
    pub(super) fn pool_space(&self, all: &[Self]) -> Option<(u64, u64)> {
        let is_pool = |lv: &&Self| lv.vg_name == self.vg_name && lv.lv_name == self.pool_lv;
        let pool = all.iter().find(is_pool).filter(|_| self.is_thin())?;
        let chunk_bytes = bytes(&pool.chunk_size).max(1);
        if pool.holds_in_full(all.iter()) {
            return Some((chunk_bytes, u64::MAX));
        }

        // Rounded up, and with one percent more for the pool's other volumes.
        let whole_percent = pool.data_percent.split('.').next().and_then(|text| text.parse().ok());
        let free_percent = 98_u64.saturating_sub(whole_percent.unwrap_or(100));
        Some((chunk_bytes, bytes(&pool.lv_size) / 100 * free_percent))
    }

    pub(super) fn is_thin_pool(&self) -> bool {
        self.segtype == "thin-pool"
    }

    /// The name of a snapshot that overflows if all of this volume is overwritten.
    pub(super) fn smaller_snapshot(&self, all: &[Self]) -> Option<String> {
        // A snapshot also holds a header, and 16 bytes for each chunk.
        let size = bytes(&self.lv_size);
        let is_small =
            |lv: &&Self| bytes(&lv.lv_size) <= size + size / bytes(&lv.chunk_size).max(1) * 16;
        self.thick_snapshots(all).find(is_small).map(Self::full_name)
    }

    /// Takes a read-only snapshot, and returns its device. LVM freezes a mounted file system for it, and
    /// resumes a suspended volume.
    pub(crate) fn snapshot(
        &self,
        tag: &str,
        number: usize,
        percent: u8,
    ) -> Result<PathBuf, MachineError> {
        let name = format!("{tag}-{number}");
        let kind = match self.is_thin() {
            true => "--setactivationskip=n".to_owned(),
            false => format!("--extents={percent}%ORIGIN"),
        };
        run(
            "lvm",
            &[
                "lvcreate",
                "--snapshot",
                &kind,
                "--permission=r",
                "--autobackup=n",
                "--addtag",
                tag,
                "--name",
                &name,
                &self.full_name(),
            ],
        )
        .inspect_err(|_| resume(&self.lv_dm_path))?;
        Ok(["/dev", &self.vg_name, &name].iter().collect())
    }

    pub(crate) fn is_active(&self) -> bool {
        self.lv_kernel_major != "-1"
    }

    /// Whether removing the snapshot with this tag freezes it. LVM does that if another one remains.
    pub(super) fn is_frozen_by_removal(&self, all: &[Self], tag: &str) -> bool {
        self.thick_snapshots(all).any(|lv| lv.is_snapshot_with(tag))
            && self.thick_snapshots(all).any(|lv| !lv.is_snapshot_with(tag))
    }

    fn thick_snapshots<'a>(&'a self, all: &'a [Self]) -> impl Iterator<Item = &'a Self> {
        all.iter()
            .filter(|lv| lv.vg_name == self.vg_name && lv.origin == self.lv_name && !lv.is_thin())
    }

    /// A pool holds only the data of its volumes, and a snapshot that of its origin, unless it is
    /// used as a clone: open, or thin and activated at boot.
    pub(crate) fn has_data(&self) -> bool {
        let is_idle_snapshot = match self.lv_attr.as_bytes() {
            [_, _, _, _, _, b'o', ..] => false,
            [b's' | b'S', ..] | [.., b'k'] => !self.origin.is_empty() && !self.origin.contains('['),
            _ => false,
        };
        !is_idle_snapshot && !self.segtype.ends_with("-pool") && !self.is_snapshot_with(TAG_PREFIX)
    }

    /// An administrator who renames one means to keep it.
    fn is_snapshot_with(&self, tag: &str) -> bool {
        self.lv_name.starts_with(tag) && self.lv_tags.split(',').any(|it| it.starts_with(tag))
    }

    pub(crate) fn path(&self) -> String {
        format!("/dev/{}", self.full_name())
    }

    /// Whether this is one of its paths, or that of its group.
    pub(crate) fn is_named(&self, path: &Path) -> bool {
        path == self.lv_dm_path || Path::new(&self.path()).ancestors().take(2).any(|it| it == path)
    }

    /// Whether LVM lists it on restored disks, although they lack the metadata that it needs.
    pub(crate) fn is_invalid_when_restored(&self) -> bool {
        self.segtype == "thin-pool" || self.lv_attr.starts_with(['s', 'S'])
    }

    fn is_thin(&self) -> bool {
        self.segtype == "thin"
    }

    fn full_name(&self) -> String {
        format!("{}/{}", self.vg_name, self.lv_name)
    }
}

fn bytes(text: &str) -> u64 {
    text.parse().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removing_a_snapshot_freezes_its_origin_only_beside_another_snapshot() {
        let all = serde_json::json!([
            {"lv_name": "data"},
            {"lv_name": "own-0", "lv_tags": "own", "origin": "data"},
            {"lv_name": "before-upgrade", "origin": "data"},
        ]);
        let all: Vec<LogicalVolume> = serde_json::from_value(all).expect("valid");

        assert!(all[0].is_frozen_by_removal(&all, "own"));
        assert!(!all[0].is_frozen_by_removal(&all[..2], "own"));
        assert!(!all[0].is_frozen_by_removal(&all[2..], "own"));
    }

    #[test]
    fn a_thin_volume_gets_a_snapshot_only_if_no_writes_can_fill_its_pool() {
        let fits = |pool_bytes: &str, metadata: &str, earlier: usize| {
            let thin = serde_json::json!({"segtype": "thin", "pool_lv": "p", "lv_size": "10"});
            let all = serde_json::json!([
                thin, thin, {
                    "lv_name": "p", "segtype": "thin-pool", "lv_size": pool_bytes,
                    "metadata_percent": metadata,
                },
            ]);
            let all: Vec<LogicalVolume> = serde_json::from_value(all).expect("valid");
            all[1].can_snapshot(&all, all[..earlier].iter(), 10)
        };
        assert!(fits("30", "11.5", 0) && fits("40", "11.5", 1));
        assert!(!fits("29", "11.5", 0) && !fits("39", "11.5", 1) && !fits("99", "50", 0));
    }
}
