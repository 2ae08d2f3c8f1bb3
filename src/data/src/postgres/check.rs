//! `outrider postgres check`

use std::process::ExitCode;
use std::time::{Duration, Instant};

use outrider_postgres::{DatabaseStatus, LogQuery};
use outrider_proto::rpc::ReadAccessRequest;
use outrider_terminal::{CommandError, CommandResult};

use super::Database;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Conditions in SQL, each with the problem that it shows. After the first three, nothing is tried.
const FAULTS: [(&str, &str); 6] = [
    ("pg_is_in_recovery()", "the server is a replica; run this check on the primary"),
    (
        "current_setting('archive_mode') = 'off'",
        "`archive_mode` is off; run `ALTER SYSTEM SET archive_mode = on`, and restart",
    ),
    (
        "current_setting('archive_command') = ''",
        "`archive_command` is empty; set it to `outrider postgres archive --name NAME %p`",
    ),
    (
        "(select setting::int not between 1 and 900 from pg_settings where name = \
         'archive_timeout')",
        "more than 15 minutes can be lost with the server; set `archive_timeout = 5min`",
    ),
    (
        "(select count(*) > 2 from pg_tablespace)",
        "a base backup cannot hold further tablespaces; move their tables, and drop them",
    ),
    (
        "current_setting('max_logical_replication_workers') = '0' and exists (select from \
         pg_subscription where subenabled)",
        "subscriptions are off; run `ALTER SYSTEM RESET max_logical_replication_workers`, and \
         restart; if this is a recovered server, also copy the subscribed tables anew, because \
         their publisher does not send the discarded changes again",
    ),
];

#[derive(Debug, clap::Args)]
pub(crate) struct Check {
    /// How psql reaches the server. A database or a connection string; PGHOST, PGPORT and PGUSER apply
    #[arg(long, default_value = "postgres")]
    dbname: String,
    /// How long the server may take to archive the file
    #[arg(long, default_value = "1m", value_name = "TIME")]
    #[arg(value_parser = outrider_terminal::duration)]
    timeout: Duration,
    #[command(flatten)]
    database: Database,
}

pub(super) async fn run(args: &Check, json: bool) -> CommandResult {
    let mut source = args.database.open_all().await?;
    let found = args.sql(&format!("select {}", FAULTS.map(|it| it.0).join(", "))).await?;
    let faults = FAULTS.iter().zip(found.split('|')).filter(|(_, value)| *value == "t");
    let mut problems = Vec::from_iter(faults.map(|((_, problem), _)| (*problem).to_owned()));
    let mut written_ms = None;
    if found.starts_with("f|f|f") {
        let now = args.sql("select (extract(epoch from now()) * 1000)::bigint").await?;
        // An idle server would not switch. The pause exceeds the resolution of file times.
        let file = args.sql("select pg_walfile_name(pg_create_restore_point('outrider'))").await?;
        args.sql("select pg_sleep(0.02), pg_switch_wal()").await?;
        let request = ReadAccessRequest { wal_file: file.clone(), ..Default::default() };
        if !args.is_archived(&file).await? {
            problems.push(format!("the server has not archived {file}; its log says why"));
        } else if let why @ (Err(_) | Ok(None)) = source.read(request, &mut tokio::io::sink()).await
        {
            let why = why.err().map_or("it is not in this archive".into(), |it| it.sentence());
            problems.push(format!("{file} does not come back: {why}; check `archive_command`"));
        } else {
            written_ms = now.parse::<u64>().ok();
        }
        source.close().await;
    }
    let mut status: DatabaseStatus = source.ask(LogQuery::Status).await?;
    let system = args.sql("select system_identifier from pg_control_system()").await?;
    let mut own = status.windows.iter().filter(|window| window.target.is_empty());
    let is_current =
        own.any(|it| Some(it.until_unix_ms) >= written_ms) && system == status.system_identifier;
    if written_ms.is_some() && !is_current && status.problems.is_empty() {
        problems.push("no base backup leads to the present of this server; make one".to_owned());
    }
    status.problems.splice(..0, problems);
    let ok = status.problems.is_empty();
    super::print(&args.database, &status, ok, json);
    if ok && !json {
        println!("passed: WAL is archived and can be read back, and it continues a base backup");
    }
    Ok(if ok { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

impl Check {
    async fn is_archived(&self, file: &str) -> Result<bool, CommandError> {
        let waiting =
            format!("select count(*) from pg_ls_archive_statusdir() where name = '{file}.ready'");
        let began = Instant::now();
        while self.sql(&waiting).await? != "0" {
            if began.elapsed() > self.timeout {
                return Ok(false);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(true)
    }

    async fn sql(&self, query: &str) -> Result<String, CommandError> {
        let mut psql = tokio::process::Command::new("psql");
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        let why = match psql.args(["-XAtw", "-d", &self.dbname, "-c", query]).output().await {
            Ok(output) if output.status.success() => return Ok(text(&output.stdout)),
            Ok(output) => text(&output.stderr),
            Err(error) => format!("psql: {error}"),
        };
        Err(CommandError::new("PostgreSQL cannot be asked")
            .because(why)
            .hint("Run the command on the server as a superuser of PostgreSQL, or give --dbname."))
    }
}
