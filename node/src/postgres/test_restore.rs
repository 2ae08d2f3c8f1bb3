//! The test restore of a database: PostgreSQL recovers it in single-user mode, so it opens no port
//! and starts no worker. None of the backup's settings are used.

use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::{FutureExt, TryStreamExt};
use outrider_postgres::RecoveryPlan;
use outrider_process::causes::with_causes;
use outrider_process::io::fs::FsError;
use outrider_proto::ids::PointId;
use outrider_repository::read_stream;
use tokio::io::AsyncWrite;

use super::folder::{AUTO_CONF, PLAIN_CONF, SETTINGS};
use super::{DataFolder, FolderError, PointReader, RecoveryTarget, packaged_programs};
use crate::job::{JobContext, JobError, JobOutcome};
use crate::pipeline::JobCounters;
use crate::restore::request::DatabaseTest;
use crate::restore::space::{SpaceGuard, SpaceNeed};
use crate::restore::{RestoreError, RestoreReader, fetch_manifest};
use crate::stream::command::{self, ErrorOutput};
use crate::stream::{StreamConfig, StreamError};

const WAYS_OUT: &str =
    "free space there, or give the group another --test-restore-folder or --test-restore-host";
/// How long a `postgres` program may take to print its version.
const VERSION_TIMEOUT: Duration = Duration::from_secs(60);

struct PlanReader<'a> {
    reader: &'a RestoreReader,
    test: &'a DatabaseTest,
    plan: &'a RecoveryPlan,
}

fn failed(why: impl Into<String>) -> JobError {
    StreamError::Recovery(why.into()).into()
}

impl From<FolderError> for JobError {
    fn from(error: FolderError) -> Self {
        failed(with_causes(&error))
    }
}

pub(crate) async fn run(
    context: &JobContext,
    reader: &RestoreReader,
    test: &DatabaseTest,
) -> JobOutcome {
    // An earlier attempt may have left the folder.
    let folder = test_folder(context, test.parent_folder.as_deref());
    remove_folder(&folder).await;

    let result = Box::pin(recover(context, reader, test, &folder)).await;

    let host_clean = remove_folder(&folder).await;
    match result {
        Ok(summary) => JobOutcome { host_clean, ..JobOutcome::succeeded(summary) },
        Err(error) => JobOutcome::failed(error, host_clean),
    }
}

/// Removes what a test that was given up has left.
pub(crate) async fn remove(context: &JobContext, parent_folder: Option<&Path>) -> JobOutcome {
    let host_clean = remove_folder(&test_folder(context, parent_folder)).await;
    JobOutcome { host_clean, ..JobOutcome::succeeded(String::new()) }
}

fn test_folder(context: &JobContext, parent_folder: Option<&Path>) -> PathBuf {
    // PostgreSQL's user cannot enter the agent's folders.
    let default_parent = if cfg!(unix) { Path::new("/var/tmp") } else { context.scratch.as_path() };
    parent_folder.unwrap_or(default_parent).join(format!("outrider-test-{}", context.lease.job()))
}

/// Returns whether the folder is gone.
async fn remove_folder(folder: &Path) -> bool {
    let folder = folder.to_owned();
    let remove = move || outrider_process::io::fs::remove_tree(&folder).is_ok();

    outrider_process::runtime::blocking::spawn(remove).await.unwrap_or(false)
}

async fn recover(
    context: &JobContext,
    reader: &RestoreReader,
    test: &DatabaseTest,
    path: &Path,
) -> Result<String, JobError> {
    context.phase("running");
    let plan = serde_json::from_str::<RecoveryPlan>(&test.recovery_plan);
    let plan = &plan.map_err(|_| failed("this agent is too old for the plan: upgrade it"))?;
    if let Some(why) = &plan.warning {
        return Err(failed(format!("it {why}; make a base backup, and test that")));
    }

    let base_backup = fetch_manifest(reader, test.base_manifest).await?;
    let bytes = base_backup.stream.as_ref().map_or(0, |stream| stream.size);
    let needs = vec![SpaceNeed { path: path.to_owned(), bytes }];
    let space = SpaceGuard::admit(context, needs, WAYS_OUT).await?;

    let name = base_backup.vm_name;
    let mut config = context.streams.configured.get(&name).cloned().unwrap_or_default();
    #[cfg(unix)]
    if uzers::get_effective_uid() == 0 {
        config.user.get_or_insert_with(|| "postgres".to_owned());
    }
    let mut folder = DataFolder::check(path)?;
    let mut points = PlanReader { reader, test, plan };
    space
        .watch(context, Box::pin(folder.fill(&mut points, plan, RecoveryTarget::default())))
        .await?;
    if !folder.tablespaces.is_empty() {
        return Err(failed(
            "the log creates a tablespace, whose files a test would overwrite; tablespaces are \
             not supported",
        ));
    }
    if let Some(missing_file) = folder.missing_files.first() {
        return Err(failed(format!(
            "{missing_file}; on the database's server, name the file by an absolute path that {} \
             has, or put the file itself into the data folder, and then make a base backup",
            context.host
        )));
    }

    let io = |error| FolderError::from(FsError::io("prepare", path)(error));
    let settings = format!("{PLAIN_CONF}fsync = off\ninclude_if_exists = '{SETTINGS}'\n");
    tokio::fs::write(path.join("postgresql.conf"), settings).await.map_err(io)?;
    tokio::fs::write(path.join(AUTO_CONF), "").await.map_err(io)?;
    let version = tokio::fs::read_to_string(path.join("PG_VERSION")).await.map_err(io)?;
    let version: u32 =
        version.trim().parse().map_err(|_| failed("it needs PostgreSQL 12 or later"))?;
    let program = program(version, &config).await.ok_or_else(|| {
        let host = &context.host;
        failed(format!("{host} has no PostgreSQL {version}: install it, or name another host"))
    })?;
    folder.pass_to(config.user.as_deref().unwrap_or_default())?;
    let files = folder.wal_files;
    folder.keep();
    let mut opened = Ok(());
    // Either may have been dropped, which shows only after the recovery.
    for database in ["template1", "postgres"] {
        let words =
            [&*program.to_string_lossy(), "--single", "-D", &path.to_string_lossy(), database]
                .map(str::to_owned);
        config.command = words.into();
        // Replaying the log makes the data files grow.
        let server = command::output(config.clone(), ErrorOutput::default())
            .try_for_each(|_| std::future::ready(Ok(())));
        opened = space.stop_at_reserve(server.map(Ok)).await?;
        let is_dropped = |why: &str| why.contains(database) && why.contains("does not exist");
        if !matches!(&opened, Err(StreamError::Command(why)) if is_dropped(why)) {
            break;
        }
    }
    match opened {
        Err(StreamError::Command(why)) if !plan.is_base_complete && why.contains("consistent") => {
            Err(failed(
                "the WAL of its base backup is not archived yet; run `outrider postgres check` on \
             the primary, and test again",
            ))
        }
        Err(StreamError::Command(log)) => Err(failed(Vec::from_iter(log.lines()).join("; "))),
        Ok(()) if !path.join("recovery.signal").exists() => Ok(format!(
            "PostgreSQL {version} recovered the base backup and {files} WAL files, and opened"
        )),
        _ => Err(failed("the server ended before its recovery; try `outrider postgres recover`")),
    }
}

/// The server of a version: where packages put it, or beside the stream's command.
async fn program(version: u32, config: &StreamConfig) -> Option<PathBuf> {
    let packaged = packaged_programs(version);
    let beside = config.command.first().and_then(|it| Path::new(it).parent());
    let folders =
        packaged.iter().map(PathBuf::as_path).chain(beside).chain([Path::new("/usr/bin")]);
    let name = format!("postgres{}", std::env::consts::EXE_SUFFIX);
    let programs: Vec<PathBuf> = folders.map(|folder| folder.join(&name)).collect();

    for program in programs {
        if program.is_file() && major_version(&program, config).await == Some(version) {
            return Some(program);
        }
    }
    None
}

/// From `postgres (PostgreSQL) 15.8 (Debian ...)`. The program runs as the stream's user.
async fn major_version(program: &Path, config: &StreamConfig) -> Option<u32> {
    let command = vec![program.to_string_lossy().into_owned(), "--version".to_owned()];
    let config = StreamConfig { command, timeout: VERSION_TIMEOUT, ..config.clone() };
    let output = command::output(config, ErrorOutput::default());
    let output = output.try_collect::<Vec<_>>().await.ok()?.concat();

    let output = String::from_utf8_lossy(&output);
    let version = output.split_whitespace().nth(2)?;
    version.split(|character: char| !character.is_ascii_digit()).next()?.parse().ok()
}

impl PointReader for PlanReader<'_> {
    type Error = JobError;

    async fn read(
        &mut self,
        point: PointId,
        name: &str,
        output: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<(), JobError> {
        let Self { reader, test, plan } = *self;
        let part = plan.log.iter().position(|part| part.point == point);
        let id = part.and_then(|at| test.log_manifests.get(at)).unwrap_or(&test.base_manifest);
        let manifest = fetch_manifest(reader, *id).await?;
        let file = manifest.stream.and_then(|stream| stream.file(name));
        let file = file.ok_or_else(|| failed(format!("recovery point {point} lacks {name:?}")))?;
        JobCounters::add(&reader.stats.changed_bytes, file.size);
        read_stream(&*reader.store, &reader.sealer, &file, output)
            .await
            .map_err(RestoreError::from)?;
        JobCounters::add(&reader.stats.read_bytes, file.size);
        Ok(())
    }
}
