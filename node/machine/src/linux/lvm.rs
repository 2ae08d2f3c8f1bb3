//! LVM's snapshots, through its command line. All of it blocks.

use std::path::PathBuf;

use rustix::fs::{Dev, major, minor};
use serde::Deserialize;

use super::command::{report, run};
use super::error::MachineError;

const COLUMNS: &str = "vg_name,lv_name,lv_dm_path,lv_kernel_major,lv_kernel_minor,segtype,pool_lv,data_percent,metadata_percent,lv_tags,lv_suspended";
/// A snapshot keeps blocks that the pool would free, and a full pool stops all its volumes.
const MAX_POOL_PERCENT: f64 = 90.0;

/// A row of `lvs`: one segment of a logical volume.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct LogicalVolume {
    vg_name: String,
    lv_name: String,
    pub(crate) lv_dm_path: PathBuf,
    lv_kernel_major: String,
    lv_kernel_minor: String,
    segtype: String,
    pool_lv: String,
    data_percent: String,
    metadata_percent: String,
    lv_tags: String,
    lv_suspended: String,
}

#[derive(Deserialize)]
struct Output<R> {
    report: [R; 1],
}

/// All logical volumes. A machine without an active one need not have LVM installed.
pub(crate) fn list() -> Result<Vec<LogicalVolume>, MachineError> {
    #[derive(Deserialize)]
    struct Report {
        #[serde(alias = "seg")]
        lv: Vec<LogicalVolume>,
    }
    let devices = std::fs::read_dir("/sys/block").into_iter().flatten().flatten();
    let mut ids = devices.filter_map(|device| std::fs::read(device.path().join("dm/uuid")).ok());
    if !ids.any(|id| id.starts_with(b"LVM-")) {
        return Ok(Vec::new());
    }
    let Output { report: [Report { lv }] } =
        report("lvm", &["lvs", "--reportformat=json", "--binary", "--options", COLUMNS])?;
    Ok(lv)
}

/// A row of `pvs`. Its numbers are bytes.
#[derive(Deserialize)]
pub(crate) struct PhysicalVolume {
    pub(crate) pv_name: PathBuf,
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
    let Output { report: [Report { pv }] } =
        report("lvm", &["pvs", "--reportformat=json", "--units=b", "--nosuffix", options])?;
    Ok(pv)
}

/// The snapshots with this tag, as `GROUP/NAME`.
pub(crate) fn snapshots(tag: &str) -> Result<Vec<String>, MachineError> {
    // An administrator who renames one means to keep it.
    let is_own = |lv: &LogicalVolume| {
        lv.lv_name.starts_with(tag) && lv.lv_tags.split(',').any(|it| it == tag)
    };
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

    /// Why a snapshot would endanger it, with the remedy.
    pub(crate) fn obstacle(&self, all: &[Self]) -> Option<String> {
        if self.lv_suspended == "1" {
            return Some("another program has suspended it; back up when it is resumed".into());
        }
        let pool = all.iter().find(|lv| {
            lv.vg_name == self.vg_name && lv.lv_name == self.pool_lv && self.is_thin()
        })?;
        let is_full = |used: &&String| used.parse().is_ok_and(|used: f64| used > MAX_POOL_PERCENT);
        let used = [&pool.data_percent, &pool.metadata_percent].into_iter().find(is_full)?;
        Some(format!(
            "its thin pool {} is {used}% full; extend it with `lvextend`",
            pool.full_name()
        ))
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

    pub(crate) fn is_pool(&self) -> bool {
        self.segtype == "thin-pool"
    }

    fn is_thin(&self) -> bool {
        self.segtype == "thin"
    }

    fn full_name(&self) -> String {
        format!("{}/{}", self.vg_name, self.lv_name)
    }
}
