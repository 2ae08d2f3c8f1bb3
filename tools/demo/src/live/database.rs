//! A private cluster of this machine's PostgreSQL, set up as in the guide. Its log has the times of
//! the real clock, so it starts after the past days were played.

use std::io::Read;
use std::os::unix::fs::{DirBuilderExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use outrider_harness::config::{table, text};
use outrider_process::runtime::blocking;
use outrider_terminal::CommandError;

use super::guests;
use super::history::{protect, run};
use crate::fabric::LabDemo;

/// PostgreSQL does not run as root.
const USER: &str = "postgres";
/// Prints a line when the server runs, and stops it when standard input closes: so also if the demo
/// is killed. The server opens no port.
const SERVER_SCRIPT: &str = r#"
export PGHOST="$PWD" PGUSER=demo PGDATABASE=postgres PGDATA=data PGCTLTIMEOUT=300
initdb -U demo -A trust --no-sync --no-locale --wal-segsize=1 >&2
cat >>data/postgresql.conf <<END
listen_addresses = ''
unix_socket_directories = '"$PWD"'
fsync = off
wal_keep_size = 64MB
archive_mode = on
archive_command = '../outrider postgres archive --name orders --agent ../../pg-01.sock %p'
archive_timeout = 30s
END
trap 'pg_ctl -m immediate stop >&2' EXIT
trap exit PIPE
pg_ctl start >&2
psql -Xqc 'create table orders (id serial, placed timestamptz default now())'
printf '%s\n' 'insert into orders default values \watch 5' | psql -Xq >/dev/null &
echo
read -r line
"#;

/// Dropping it stops the server.
pub(super) struct DatabaseServer(Child);

impl Drop for DatabaseServer {
    fn drop(&mut self) {
        // This closes its standard input first.
        let _ = self.0.wait();
    }
}

/// Starts and protects the database `orders`, or says why the demo has none.
pub(super) async fn start(demo: &LabDemo) -> Result<Option<DatabaseServer>, CommandError> {
    let Some(programs) = find_programs() else {
        demo.progress.note("install PostgreSQL's server, and the demo also has a database");
        return Ok(None);
    };
    let (home, log) = (demo.dir.join("pg"), demo.dir.join("logs/postgres.log"));
    let server = match start_server(&programs, &home, &log).await {
        Ok(server) => server,
        Err(error) => {
            let (why, log) = (error.sentence(), log.display());
            demo.progress.note(format!("no database: PostgreSQL did not start ({why}); see {log}"));
            return Ok(None);
        }
    };
    let mut command = vec![text(programs.join("pg_basebackup").display())];
    command.extend("-p 5432 -U demo -D - -Ft -X fetch -c fast -h".split(' ').map(text));
    command.push(text(home.display()));
    let mut stream = table([("command", command)]);
    if uzers::get_effective_uid() == 0 {
        stream.insert("user".into(), text(USER));
    }
    guests::start(demo, "pg-01", table([("streams", table([("orders", stream)]))])).await?;
    protect(demo, "postgresql", "--vm orders --keep-daily 14").await?;
    run(demo, "backup run --vm orders --wait", &[]).await?;
    demo.progress.note("the PostgreSQL database orders archives its log");
    Ok(Some(server))
}

async fn start_server(
    programs: &Path,
    home: &Path,
    log: &Path,
) -> Result<DatabaseServer, CommandError> {
    // The server trusts whoever reaches its socket.
    std::fs::DirBuilder::new().mode(0o700).create(home)?;
    let (own, program) = (std::env::current_exe()?, home.join("outrider"));
    std::fs::hard_link(&own, &program).or_else(|_| std::fs::copy(&own, &program).map(drop))?;
    let mut shell = Command::new("/bin/sh");
    shell.args(["-ec", SERVER_SCRIPT]).current_dir(home).process_group(0);
    shell.env_clear().env("PATH", format!("{}:/usr/bin:/bin", programs.display()));
    shell.env("PGPORT", "5432").stderr(std::fs::File::create(log)?);
    if uzers::get_effective_uid() == 0 {
        let user = uzers::get_user_by_name(USER)
            .ok_or_else(|| CommandError::new(format!("this machine has no user {USER}")))?;
        chown(home, Some(user.uid()), None)?;
        shell.uid(user.uid()).gid(user.primary_group_id());
    }
    let mut server = DatabaseServer(shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
    let mut output = server.0.stdout.take().expect("it is piped");
    let ready = blocking::spawn(move || output.read_exact(&mut [0])).await?;
    ready.map(|()| server).map_err(|_| CommandError::new("it has exited"))
}

/// Debian keeps the server's programs out of the search path.
fn find_programs() -> Option<PathBuf> {
    let versions = std::fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut folders = versions.map(|it| it.path().join("bin")).chain(std::env::split_paths(&path));
    folders.find(|it| it.join("initdb").is_file())
}
