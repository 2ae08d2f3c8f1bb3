//! LVM's snapshots, through its command line. All of it blocks.

use std::path::{Path, PathBuf};

use rustix::fs::{Dev, major, minor};
use serde::Deserialize;

use super::command::{report, run};
use super::error::MachineError;
use super::inventory::device_number;

/// Begins the names and tags of the agent's snapshots.
pub(super) const TAG_PREFIX: &str = "outrider-";
const COLUMNS: &str = "vg_name,lv_name,lv_dm_path,lv_kernel_major,lv_kernel_minor,segtype,\
    pool_lv,metadata_percent,lv_tags,lv_suspended,lv_size,vg_free,vg_extent_size,\
    origin,lv_attr";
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
    lv_suspended: String,
    lv_size: String,
    vg_free: String,
    vg_extent_size: String,
    origin: String,
    lv_attr: String,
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

/// The snapshots with this tag, as `GROUP/NAME`.
pub(crate) fn snapshots(tag: &str) -> Result<Vec<String>, MachineError> {
    if !is_in_use() {
        return Ok(Vec::new());
    }
    let is_own = |lv: &LogicalVolume| lv.is_snapshot_with(tag);
    let mut names: Vec<String> =
        list()?.into_iter().filter(is_own).map(|lv| lv.full_name()).collect();
    names.dedup();
    Ok(names)
}

pub(crate) fn remove_snapshots(tag: &str) -> Result<(), MachineError> {
    let remove =
        |name: &String| run("lvm", &["lvremove", "--yes", "--autobackup=n", name]).map(drop);
    let results: Vec<_> = snapshots(tag)?.iter().map(remove).collect();
    results.into_iter().collect()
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
        all: &[Self],
        others: impl Iterator<Item = &'a Self>,
        percent: u8,
    ) -> bool {
        let bytes = |text: &str| text.parse::<u64>().unwrap_or(0);
        if self.is_thin() {
            // A full pool loses the writes to all its volumes, so it must hold the worst case.
            let size = |lv: &Self| {
                let is_in_pool = (&lv.vg_name, &lv.pool_lv) == (&self.vg_name, &self.pool_lv);
                if is_in_pool && !lv.is_snapshot_with(TAG_PREFIX) { bytes(&lv.lv_size) } else { 0 }
            };
            let needed = all.iter().map(size).chain(others.chain([self]).map(size)).sum::<u64>();
            return all.iter().any(|pool| {
                (&pool.vg_name, &pool.lv_name) == (&self.vg_name, &self.pool_lv)
                    && needed <= bytes(&pool.lv_size)
                    && pool.metadata_percent.parse().is_ok_and(|it: f64| it <= MAX_METADATA_PERCENT)
            });
        }
        let extent = bytes(&self.vg_extent_size).max(1);
        // LVM adds less than a percent for the snapshot's own tables, and rounds up twice.
        let needs = |lv: &Self| bytes(&lv.lv_size) / 99 * u64::from(percent) + 2 * extent;
        let thick = others.chain([self]).filter(|lv| lv.vg_name == self.vg_name && !lv.is_thin());
        // The service may not load modules.
        thick.map(needs).sum::<u64>() <= bytes(&self.vg_free)
            && Path::new("/sys/module/dm_snapshot").exists()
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
        )?;
        Ok(["/dev", &self.vg_name, &name].iter().collect())
    }

    pub(crate) fn is_active(&self) -> bool {
        self.lv_kernel_major != "-1"
    }

    pub(crate) fn is_suspended(&self) -> bool {
        self.lv_suspended == "1"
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thin_volume_gets_a_snapshot_only_if_no_writes_can_fill_its_pool() {
        let fits = |pool_bytes: &str, metadata: &str, earlier: usize| {
            let thin = serde_json::json!({"segtype": "thin", "pool_lv": "p", "lv_size": "10"});
            let all = serde_json::json!([
                thin, thin, {"lv_name": "p", "lv_size": pool_bytes, "metadata_percent": metadata},
            ]);
            let all: Vec<LogicalVolume> = serde_json::from_value(all).expect("valid");
            all[1].can_snapshot(&all, all[..earlier].iter(), 10)
        };
        assert!(fits("30", "11.5", 0) && fits("40", "11.5", 1));
        assert!(!fits("29", "11.5", 0) && !fits("39", "11.5", 1) && !fits("99", "50", 0));
    }
}
