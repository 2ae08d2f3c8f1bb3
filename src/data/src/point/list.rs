//! `outrider point list`. It holds only a part of a long list in memory.

use std::io::{self, BufRead, BufReader, BufWriter, Seek, Write};
use std::process::ExitCode;

use outrider_api as api;
use outrider_terminal::output::{self, bytes};
use outrider_terminal::{CommandError, CommandResult};
use tempfile::SpooledTempFile;

use super::remarks::remarks;
use crate::connect::Connection;
use crate::without_coordinators::OfflineAccess;

/// The columns are aligned within so many rows.
const ROWS_PER_TABLE: usize = 5_000;
/// More JSON waits in a temporary file.
const MAX_JSON_BYTES_IN_MEMORY: usize = 32 << 20;
const HEADERS: [&str; 11] = [
    "point",
    "vm",
    "taken",
    "kind",
    "consistency",
    "disks",
    "read",
    "sent",
    "hosts",
    "verified",
    "off-site",
];

pub(super) async fn run(
    vm: &str,
    offline: &OfflineAccess,
    connection: &Connection,
    json: bool,
) -> CommandResult {
    if json {
        let mut list = JsonList::new();
        read_pages(vm, offline, connection, |page| list.add(&page)).await?;
        list.print().map_err(|error| {
            CommandError::from(error).during("cannot keep the list in a temporary file")
        })?;
    } else {
        let mut table = PointTable::default();
        // `outrider postgres status` shows what a log covers.
        let is_shown = |point: &&api::RecoveryPoint| !vm.is_empty() || !point.is_log();
        read_pages(vm, offline, connection, |page| table.add(page.iter().filter(is_shown))).await?;
        table.print();
    }

    Ok(ExitCode::SUCCESS)
}

async fn read_pages(
    vm: &str,
    offline: &OfflineAccess,
    connection: &Connection,
    mut each: impl FnMut(Vec<api::RecoveryPoint>),
) -> Result<(), CommandError> {
    match Box::pin(offline.open()).await? {
        Some(fabric) => each(fabric.points(vm, true).await?),
        None => connection.open()?.point_pages(vm, true, each).await?,
    }

    Ok(())
}

pub(super) async fn deleted(vm: String, connection: &Connection, json: bool) -> CommandResult {
    let operator = connection.open()?;
    let mut query = api::DeletedPointQuery { vm, limit: api::MAX_PAGE_SIZE, after: String::new() };
    let mut all = api::RetainedPoints::default();
    loop {
        let page = operator.call(api::point_calls::list_deleted(), &query).await?;
        all.points.extend(page.deleted.points);

        let Some(next) = page.next else { break };
        query.after = next;
    }

    if json {
        output::result(true, &all);
    } else {
        crate::group::retention::print(&all.points);
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints nothing until the list is complete, because a command that fails prints only its error.
struct JsonList {
    /// A point in each line.
    lines: io::Result<BufWriter<SpooledTempFile>>,
}

impl JsonList {
    fn new() -> Self {
        Self { lines: Ok(BufWriter::new(SpooledTempFile::new(MAX_JSON_BYTES_IN_MEMORY))) }
    }

    fn add(&mut self, points: &[api::RecoveryPoint]) {
        let Ok(lines) = &mut self.lines else { return };
        let written = points.iter().try_for_each(|point| {
            serde_json::to_writer(&mut *lines, point)?;
            lines.write_all(b"\n")
        });

        if let Err(error) = written {
            self.lines = Err(error);
        }
    }

    fn print(self) -> io::Result<()> {
        let mut file = self.lines?.into_inner().map_err(io::IntoInnerError::into_error)?;
        file.rewind()?;

        output::list_result("points", BufReader::new(file).lines())
    }
}

#[derive(Default)]
struct PointTable {
    rows: Vec<[String; HEADERS.len()]>,
    has_begun: bool,
}

impl PointTable {
    fn add<'p>(&mut self, points: impl Iterator<Item = &'p api::RecoveryPoint>) {
        for point in points {
            if self.rows.len() == ROWS_PER_TABLE {
                self.print();
            }
            self.rows.push(row(point));
        }
    }

    /// Prints the rows that were added since the last time. Only the first ones get the header.
    fn print(&mut self) {
        let table = output::table(HEADERS, std::mem::take(&mut self.rows));
        let table = output::right(table, &[5, 6, 7]);

        match self.has_begun {
            true => table.print_rows(),
            false => table.print(),
        }
        self.has_begun = true;
    }
}

fn row(point: &api::RecoveryPoint) -> [String; HEADERS.len()] {
    let stats = point.stats.unwrap_or_default();
    let kind = if point.way_back_of.is_empty() { &point.kind } else { "way back" };

    [
        point.point_id.clone(),
        point.vm_name.clone(),
        output::time(point.taken_unix_ms),
        remarks(kind, point),
        point.consistency.clone(),
        bytes(point.disks.iter().map(|disk| disk.size_bytes).sum()),
        bytes(stats.read_bytes),
        bytes(stats.sent_bytes),
        point.hosts.join(" -> "),
        last_verified(point),
        crate::targets::point_copies(point),
    ]
}

/// Level and age of the last verification. A level that has failed comes before those that passed.
fn last_verified(point: &api::RecoveryPoint) -> String {
    match point.verified.iter().max_by_key(|v| (!v.failure.is_empty(), v.unix_ms)) {
        Some(v) if v.failure.is_empty() => format!("{}, {}", v.level, output::ago(v.unix_ms)),
        Some(v) => format!("FAILED {}, {}", v.level, output::ago(v.unix_ms)),
        None => "-".to_owned(),
    }
}
