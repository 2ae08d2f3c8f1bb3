//! The final report of the demo: a table, or one JSON object.

use std::path::Path;

use outrider_api as api;
use outrider_terminal::ErrorReport;
use serde::Serialize;

use super::fabric::LabDemo;
use super::processes::ProcessStatus;
use super::steps::{StepFigures, sum};
use outrider_client::Operator;
use outrider_terminal::CommandError;
use outrider_terminal::output::{self, bytes, ratio};

/// The result of one step.
#[derive(Debug)]
pub(super) struct StepResult {
    pub(super) name: &'static str,
    pub(super) seconds: f64,
    pub(super) result: Result<StepFigures, String>,
}

/// The content of the final report.
#[derive(Debug, Default)]
pub(super) struct DemoReport {
    pub(super) steps: Vec<StepResult>,
    pub(super) vms: Vec<VmRow>,
    pub(super) processes: Vec<ProcessStatus>,
    pub(super) storage: Vec<StorageRow>,
}

/// A VM in the table.
#[derive(Debug)]
pub(super) struct VmRow {
    name: String,
    host: String,
    points: usize,
    total: api::BackupStats,
    /// Total time of the VM's jobs in milliseconds, from request to end.
    job_ms: u64,
}

impl VmRow {
    /// Estimates the plain size of new chunks from the average chunk size.
    fn new_plain(&self) -> u64 {
        let s = &self.total;
        let chunks = s.chunks_new + s.chunks_known;
        if chunks == 0 {
            return 0;
        }
        let plain = s.read_bytes.saturating_sub(s.zero_bytes + s.known_bytes + s.patch_saved_bytes);
        if plain > 0 { plain } else { s.read_bytes / chunks * s.chunks_new }
    }

    fn dedup(&self) -> String {
        ratio(self.total.chunks_new + self.total.chunks_known, self.total.chunks_new)
    }

    fn compression(&self) -> String {
        ratio(self.new_plain(), self.total.sent_bytes)
    }

    fn output(&self) -> VmOutput<'_> {
        let s = &self.total;
        let ratio = |total: u64, part: u64| (part > 0).then(|| total as f64 / part as f64);
        VmOutput {
            name: &self.name,
            host: &self.host,
            points: self.points,
            stats: *s,
            job_ms: self.job_ms,
            dedup_ratio: ratio(s.chunks_new + s.chunks_known, s.chunks_new),
            compression_ratio: ratio(self.new_plain(), s.sent_bytes),
        }
    }
}

/// What a storage node reports as stored.
#[derive(Debug, Serialize)]
pub(super) struct StorageRow {
    name: String,
    stored_bytes: u64,
    chunks: u64,
}

#[derive(Serialize)]
struct DemoOutput<'a> {
    seconds: f64,
    steps: Vec<StepOutput<'a>>,
    vms: Vec<VmOutput<'a>>,
    storage: &'a [StorageRow],
    processes: Vec<ProcessOutput<'a>>,
    error: Option<ErrorReport<'a>>,
    dir: Option<&'a Path>,
}

#[derive(Serialize)]
struct StepOutput<'a> {
    name: &'static str,
    ok: bool,
    seconds: f64,
    #[serde(flatten)]
    figures: Option<&'a StepFigures>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<&'a String>,
}

#[derive(Serialize)]
struct VmOutput<'a> {
    name: &'a str,
    host: &'a str,
    points: usize,
    stats: api::BackupStats,
    job_ms: u64,
    dedup_ratio: Option<f64>,
    compression_ratio: Option<f64>,
}

#[derive(Serialize)]
struct ProcessOutput<'a> {
    name: &'a str,
    peak_rss_bytes: u64,
    starts: u32,
}

/// Collects the figures of every VM from its recovery points.
pub(super) async fn vm_rows(demo: &LabDemo) -> Result<Vec<VmRow>, CommandError> {
    let mut rows = Vec::new();
    for vm in 0..demo.vms.len() {
        let (name, host) = (demo.vms[vm].name.clone(), demo.lab_vm(vm).await?.host);
        rows.push(vm_row(&demo.operator, &demo.key(vm), name, host).await?);
    }
    Ok(rows)
}

/// The figures of one VM from its recovery points.
pub(super) async fn vm_row(
    operator: &Operator,
    key: &str,
    name: String,
    host: String,
) -> Result<VmRow, CommandError> {
    let points = operator.points(key).await?;
    let request = api::JobQuery { vm: key.to_owned(), limit: 100, ..Default::default() };
    let jobs = operator.jobs(request).await?;
    let job_ms = jobs.iter().map(|j| j.ended_unix_ms.saturating_sub(j.created_unix_ms)).sum();
    let total = sum(points.iter().map(|p| p.stats.as_ref()));
    Ok(VmRow { name, host, points: points.len(), total, job_ms })
}

/// What each storage node reports as stored.
pub(super) async fn storage_rows(operator: &Operator) -> Result<Vec<StorageRow>, CommandError> {
    let status = operator.status().await?;
    let row = |n: api::StorageNodeStatus| StorageRow {
        name: n.name,
        stored_bytes: n.stored_bytes,
        chunks: n.chunks,
    };
    Ok(status.storage.into_iter().map(row).collect())
}

impl DemoReport {
    /// `dir` is the demo's folder, if it was kept.
    pub(super) fn print_json(
        &self,
        error: Option<&CommandError>,
        seconds: f64,
        dir: Option<&Path>,
    ) {
        let steps = self.steps.iter().map(|step| StepOutput {
            name: step.name,
            ok: step.result.is_ok(),
            seconds: step.seconds,
            figures: step.result.as_ref().ok(),
            error: step.result.as_ref().err(),
        });
        let processes = self.processes.iter().map(|p| ProcessOutput {
            name: &p.name,
            peak_rss_bytes: p.peak_rss_bytes,
            starts: p.starts,
        });
        let result = DemoOutput {
            seconds,
            steps: steps.collect(),
            vms: self.vms.iter().map(VmRow::output).collect(),
            storage: &self.storage,
            processes: processes.collect(),
            error: error.map(CommandError::report),
            dir,
        };
        output::result(error.is_none(), &result);
    }

    pub(super) fn print(&self) {
        println!();
        let rows = self.vms.iter().map(|v| {
            let s = &v.total;
            [
                v.name.clone(),
                v.host.clone(),
                v.points.to_string(),
                bytes(s.read_bytes),
                bytes(s.sent_bytes),
                if s.stored_bytes == 0 { "-".to_owned() } else { bytes(s.stored_bytes) },
                v.dedup(),
                v.compression(),
                output::millis(v.job_ms),
            ]
        });
        let headers =
            ["vm", "host", "points", "read", "sent", "stored", "dedup", "compression", "time"];
        output::right(output::table(headers, rows.collect()), &[2, 3, 4, 5, 6, 7, 8]).print();
        println!();
        let rows = self.steps.iter().map(|s| {
            let result = if s.result.is_ok() { "ok" } else { "FAILED" };
            [s.name.to_owned(), result.to_owned(), format!("{:.1} s", s.seconds)]
        });
        output::right(output::table(["step", "result", "time"], rows.collect()), &[2]).print();
        println!();
        let rows = self
            .storage
            .iter()
            .map(|node| [node.name.clone(), bytes(node.stored_bytes), node.chunks.to_string()]);
        let table = output::table(["storage node", "stored", "chunks"], rows.collect());
        output::right(table, &[1, 2]).print();
        if self.processes.iter().any(|p| p.peak_rss_bytes > 0) {
            println!();
            let rows = self
                .processes
                .iter()
                .map(|p| [p.name.clone(), bytes(p.peak_rss_bytes), p.starts.to_string()]);
            output::right(
                output::table(["process", "peak memory", "starts"], rows.collect()),
                &[1, 2],
            )
            .print();
        }
    }
}
