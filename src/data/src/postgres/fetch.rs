//! `outrider postgres fetch`

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::process::ExitCode;
use std::task::{Context, Poll};

use outrider_node::postgres::{
    WaitBudget, base_label, foreign_tablespace, insists_on_target, is_standby,
};
use outrider_postgres::{LogPart, LogQuery, WalFile};
use outrider_process::io::private;
use outrider_proto::error_code::WAL_GAP;
use outrider_proto::rpc::ReadAccessRequest;
use outrider_reader::CopyScope;
use outrider_terminal::{CommandError, CommandResult, output};
use serde::Serialize;
use tokio::io::AsyncWrite;

use super::{Database, fetch_failure};

#[derive(Debug, clap::Args)]
pub(crate) struct Fetch {
    /// %f
    file: String,
    /// %p, which must not exist
    path: PathBuf,
    #[command(flatten)]
    database: Database,
}

#[derive(Serialize)]
struct FetchOutput {
    point_id: Option<String>,
}

pub(super) async fn run(args: &Fetch, json: bool) -> ExitCode {
    fetch(args, json).await.unwrap_or_else(|error| {
        let (file, name) = (&args.file, &args.database.name);
        // PostgreSQL reads ahead, and so also asks for a file behind its target.
        let is_harmless = error.code() == Some(WAL_GAP.code) && insists_on_target();
        _ = error.during(format!("cannot fetch {file} of stream {name:?}")).print(json);
        if is_harmless { ExitCode::FAILURE } else { fetch_failure() }
    })
}

async fn fetch(args: &Fetch, json: bool) -> CommandResult {
    let is_segment = matches!(args.file.parse::<WalFile>()?, WalFile::Segment(..));
    let mut read = read_in_time(args, private::create_file(&args.path)?).await;
    if is_segment && matches!(read, Ok(Some(_))) {
        read = spare_other_servers(&args.path).and(read);
    }

    let is_found = matches!(read, Ok(Some(_)));
    if !is_found {
        std::fs::remove_file(&args.path)?;
    }
    let point_id = read?;
    if json {
        output::result(is_found, &FetchOutput { point_id });
    } else if !is_found {
        eprintln!("{} is beyond the archived log", args.file);
    }
    Ok(if is_found { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// A replica is left alone, because it would get the same log from its primary.
fn spare_other_servers(segment: &Path) -> Result<(), CommandError> {
    let folder = Path::new(".");
    if !folder.join("recovery.signal").exists() || is_standby(folder) {
        return Ok(());
    }

    let Some(tablespace) = foreign_tablespace(segment, folder)? else { return Ok(()) };
    let why = format!(
        "it creates a tablespace in {}, and would overwrite the files that are there",
        tablespace.display()
    );
    Err(CommandError::refused(why).hint(
        "Recover on another machine, or recover to an earlier time with `outrider postgres \
         recover`.",
    ))
}

/// A replica does not stream while it waits for this command. A recovery has no other source, and the
/// listing of a copy shows no progress, so these two have no limit.
async fn read_in_time(args: &Fetch, file: std::fs::File) -> Result<Option<String>, CommandError> {
    let folder = Path::new(".");
    let reading = Box::pin(read(args, file));
    if !is_standby(folder) || args.database.offline.is_requested() {
        return reading.await;
    }

    let modified = || args.path.metadata().and_then(|file| file.modified()).ok();
    let mut last_modified = modified();
    let is_unchanged = || {
        let previous = std::mem::replace(&mut last_modified, modified());
        previous == last_modified
    };
    WaitBudget::of(folder).limit(is_unchanged, reading).await
}

async fn read(args: &Fetch, file: std::fs::File) -> Result<Option<String>, CommandError> {
    let (Fetch { database, path, .. }, label) = (args, base_label());
    let mut request =
        ReadAccessRequest { wal_file: args.file.clone(), base_label: label, ..Default::default() };
    // Only all points of a copy show the branch of a base backup. They are listed once for a
    // recovery, and the result is kept in its `pg_wal`.
    let route = path.with_file_name(format!("outrider-{label:016x}.json"));
    let route = (label != 0 && database.offline.is_copy()).then_some(route);
    let known = route.as_ref().and_then(|route| {
        let parts: Vec<LogPart> = serde_json::from_slice(&std::fs::read(route).ok()?).ok()?;
        let part = parts.iter().find(|part| part.files().any(|name| name == args.file))?;
        Some(part.point.to_string())
    });
    let scope = match &route {
        Some(_) => CopyScope::Prefix(known.as_deref().unwrap_or_default()),
        None => CopyScope::WalFile(&database.name, &args.file),
    };
    let mut source = database.open(scope).await?;
    if let Some(route) = route.as_ref().filter(|_| known.is_none()) {
        let parts: Vec<LogPart> = source.ask(LogQuery::Route { label }).await?;
        std::fs::write(route, serde_json::to_vec(&parts)?)?;
    }
    request.point_id = known.unwrap_or_default();
    source.file = Some(file.try_clone()?);
    let read = source.read(request, &mut DirectFile(file)).await;
    source.close().await;
    if let Some(route) = route.filter(|_| !matches!(read, Ok(Some(_)))) {
        std::fs::remove_file(route)?;
    }
    read
}

/// Writes on the calling thread, which has nothing else to do. Tokio's file would copy each byte.
struct DirectFile(std::fs::File);

impl AsyncWrite for DirectFile {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        Poll::Ready((&self.0).write(data))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
