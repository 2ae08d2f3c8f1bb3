//! A real PostgreSQL is recovered to a named moment, and its rows are counted.
//! `OUTRIDER_POSTGRES` names the folder with the programs of another version than Debian's.

mod mishaps;
mod protection;
mod random;
mod replicas;

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use outrider_api::BackupKind;
use outrider_tests::browser::{self, Browser};
use outrider_tests::command::{done, refused};
use outrider_tests::{Plan, eventually};

use super::{GUEST, Site, join, succeed};
use crate::console::browser::{log_in, picture};
use crate::console::http::{console, user};
use crate::docs::reader::Reader;

const NOBODY: u32 = 65534;
const FUNCTIONS: &str = r#"
export PGHOST=$PWD PGUSER=test PGDATABASE=postgres PGCTLTIMEOUT=300 HOME=$PWD
sql() { psql -XAtc "$1"; }
await() { for _ in $(seq 3000); do [ "$(sql "$1")" != t ] || return 0; sleep 0.1; done; cat ./*.log >&2; return 1; }
start() { pg_ctl -s -D $1 -l $1.log start || { cat $1.log >&2; return 1; }; }
stop() { pg_ctl -s -D $1 -m immediate stop; }
archived() { await "select count(*) = 0 from pg_ls_archive_statusdir() where name like '%.ready'"; }
work() { pgbench -n -t 100 >&2; sql 'select pg_switch_wal()' >&2; archived; }
count() { sql 'select count(*), sum(delta) = (select sum(abalance) from pgbench_accounts) from pgbench_history'; }
unpack() { mkdir -m 700 $1; outrider restore --vm main --to - --agent socket | tar -xi -C $1; touch $1/recovery.signal; }
recover() { unpack $1; echo "$2" >>$1/postgresql.conf; start $1; await 'select not pg_is_in_recovery()'; }
open() { start $1; await 'select not pg_is_in_recovery()'; }
prepare() { outrider postgres recover --name main --agent socket "$@" >&2; }
"#;

struct Database {
    site: Site,
    programs: PathBuf,
    streams: String,
}

impl Database {
    /// With a base backup that has 100 transactions.
    async fn start() -> Option<Self> {
        let versions = std::fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
        let mut packaged = versions.map(|version| version.path().join("bin"));
        let named = std::env::var_os("OUTRIDER_POSTGRES").map(PathBuf::from);
        let Some(programs) = named.or_else(|| packaged.find(|bin| bin.join("pgbench").exists()))
        else {
            outrider_prerequisites::missing("PostgreSQL");
            return None;
        };
        let user = if is_root() { "user = 'nobody'" } else { "" };
        let streams = format!(
            "[streams.main]\n{user}\ncommand = [{:?}, '-h', 'HOME', '-U', 'test', '-D', '-', '-Ft', '-X', 'fetch', '-c', 'fast']",
            programs.join("pg_basebackup")
        );
        let coordinator_settings = "[retention]\ncollect_every = '1s'\n".to_owned();
        let database = Self {
            site: Site::start(Plan { coordinator_settings, ..Plan::default() }, &streams).await,
            programs,
            streams,
        };
        database.site.fabric.operator.placed_on("main", GUEST).await;
        database.site.sh("outrider group create databases --vm main");
        database.sh(
            r#"initdb -D live -U test -A trust --no-sync --no-locale --wal-segsize=1
            printf '%s\n' "listen_addresses = ''" "unix_socket_directories = '$PWD'" "fsync = off" "autovacuum = off" "wal_keep_size = 64MB" \
                "archive_mode = on" "archive_command = 'test -e $PWD/skip || outrider postgres archive --name main %p'" \
                "restore_command = 'outrider postgres fetch --name main %f %p --agent $PWD/socket'" >>live/postgresql.conf
            start live; pgbench -iq; work"#,
        );
        database.base_backup().await;
        Some(database)
    }

    async fn base_backup(&self) {
        self.site.fabric.operator.backed_up("main", BackupKind::Incremental).await;
        self.sh("archived");
    }

    /// PostgreSQL does not run as root. Its user has no identity.
    fn shell(&self, script: &str) -> Command {
        let mut shell = self.site.shell(&format!(
            "PATH=$PWD:{}:/usr/bin:/bin\n{FUNCTIONS}\n{script}",
            self.programs.display()
        ));
        if is_root() {
            shell.uid(NOBODY).gid(NOBODY);
        }
        shell.env_remove("OUTRIDER_IDENTITY");
        shell
    }

    fn sh(&self, script: &str) -> String {
        succeed(self.shell(script))
    }

    /// The group has no schedule.
    async fn archive_has_no_gap(&self) {
        let condition = "only on demand";
        eventually(condition, async || match self.site.sh("outrider vm list | grep ^main") {
            line if line.contains(condition) => Ok(()),
            line => Err(line),
        })
        .await;
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        let _ = self.shell("for it in */postmaster.pid; do stop ${it%/*} || true; done").output();
    }
}

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_guide_leads_to_a_scheduled_test_restore_and_to_a_recovery() {
    let Some(database) = Database::start().await else { return };
    let site = &database.site;
    let moment = database.sh("echo 'archive_timeout = 5min' >>live/postgresql.conf
        pg_ctl -s -D live reload; work; sql 'select now()'; work");
    let reader = Reader(vec![("~/recovered", "back".into()), ("2026-12-24T17:55", moment)]);
    let [set_up, recover] =
        ["Set up", "Recover"].map(|it| reader.commands("guides/postgresql.md", it));
    site.sh(&format!("{FUNCTIONS}\noutrider group remove databases --keep-points\n{set_up}"));
    eventually("the schedule has tested it", async || {
        let jobs = format!("{:?}", site.fabric.operator.jobs("main").await);
        jobs.contains("and opened").then_some(()).ok_or(jobs)
    })
    .await;
    let found = database.sh(&format!(
        r#"outrider() {{ command outrider "$@" --agent socket; }}
        {{ {recover}
        }} >back.log 2>&1; export PGPORT=5433; await 'select true'; count"#
    ));
    assert_eq!(found, "200|t");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_database_returns_to_a_named_moment_after_retention_and_again_on_its_new_timeline() {
    let Some(mut database) = Database::start().await else { return };
    let site = &database.site;
    let first = site.fabric.operator.points("main.wal").await.remove(0).disks.remove(0).slot;
    database.sh(r#"work; pgbench -n -t 37; sql "select pg_create_restore_point('before')"; work; work; work; work; stop live"#);
    site.sh("outrider group retention set databases --keep-last 1");
    eventually(
        "files from before the base backup have expired, and the others are merged",
        async || {
            let points = site.fabric.operator.points("main.wal").await;
            let has_first = points.iter().any(|it| it.disks[0].slot <= first);
            if !has_first && points.len() <= 5 {
                Ok(())
            } else {
                Err(format!("{} points", points.len()))
            }
        },
    )
    .await;
    let target = "recovery_target_name = 'before'\nrecovery_target_action = promote";
    assert_eq!(
        database.sh(&format!("recover second \"{target}\"; count; work; stop second")),
        "237|t"
    );
    assert_eq!(database.sh("recover third 'archive_mode = off'; count; stop third"), "337|t");
    site.fabric.alarm("wal-fork").await;
    assert_eq!(site.fabric.operator.jobs("main.wal").await.len(), 1);

    let last = site.fabric.operator.points("main.wal").await.pop().expect("a file");
    let file = &last.disks[0].slot;
    refused(&site.fabric, &["point", "delete", &last.point_id], "a base backup needs");
    let (copy, site) = (database.site.copy_off_site("databases").await, &database.site);
    site.sh(&format!("outrider postgres fetch --name main {file} {file} {copy}; cmp {file} second/pg_wal/{file}; outrider postgres archive --name main {file}"));
    assert_eq!(
        site.fails(
            &format!("outrider postgres fetch --name main 00000009.history none {copy}"),
            "beyond"
        ),
        1
    );
    site.fails(&format!("printf changed | dd of={file} seek=100 conv=notrunc; outrider postgres archive --name main {file}"), "never replaces");
    site.fails(
        &format!("truncate -s 512K {file}; outrider postgres archive --name main {file}"),
        "another position or size",
    );
    for (options, why) in [
        ("--name mian", "mian"),
        ("--nmae main", "--nmae"),
        ("--name main --agent nowhere", "no agent"),
    ] {
        assert_eq!(site.fails(&format!("outrider postgres fetch {file} none {options}"), why), 255);
    }
    if is_root() {
        assert!(
            database
                .sh("outrider backup stream --name other -- echo x 2>&1 || true")
                .contains("may not use")
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gap_raises_an_alarm_and_stops_a_recovery_until_the_next_base_backup() {
    let Some(database) = Database::start().await else { return };
    let moment = database.sh("sql 'select now()'; work; touch skip; work; rm skip; work");
    let target = format!(
        "archive_mode = off\nrecovery_target_time = '{moment}'\nrecovery_target_action = promote"
    );
    let before = format!("export PGPORT=5433; recover early \"{target}\"; count; stop early");
    assert_eq!(database.sh(&before), "100|t");
    let alarm = database.site.fabric.alarm("wal-gap").await;
    let log = database
        .sh("unpack second; ! timeout 300 postgres -D second -p 5433 -c archive_mode=off 2>&1");
    let gap = &alarm.what[alarm.what.find("WAL file").expect("a file")..];
    assert!(log.contains(gap) && log.contains("FATAL:  could not restore"), "{gap}: {log}");
    assert!(database.site.sh("! outrider verify restore --vm main --to $PWD 2>&1").contains(gap));

    database.base_backup().await;
    database.site.sh("outrider verify restore --vm main --to $PWD");
    database.archive_has_no_gap().await;
    assert_eq!(database.sh("work; stop live; recover third 'archive_mode = off'; count"), "500|t");

    let rescue = "stop third; start live; pgbench -n -t 7 >&2
        file=$(sql 'select pg_walfile_name(pg_current_wal_lsn())'); archived; stop live
        outrider postgres archive --name main live/pg_wal/$file";
    assert_eq!(
        database.sh(&format!("{rescue}; prepare back --to latest; open back; count")),
        "507|t"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_base_backup_is_checked_tested_locked_copied_and_recovered_with_its_log() {
    let Some(mut database) = Database::start().await else { return };
    database.sh(r#"echo "data_directory = '$PWD/live'" >>live/postgresql.conf"#);
    database.base_backup().await;
    let check = "outrider postgres check --name main --agent socket";
    let problems = database.sh(&format!("! {check}"));
    assert!(
        ["archive_timeout", "no schedule", "never expires"].iter().all(|it| problems.contains(it)),
        "{problems}"
    );
    database.site.sh("outrider group edit databases --schedule 'every 24h'
        outrider group retention set databases --keep-daily 14");
    let moment = database.sh(&format!(
        "sql 'alter system set archive_timeout = 900' >&2; stop live
        echo 'max_connections = 200' >>live/postgresql.conf; start live
        work; createdb -S file_copy shop; sql 'select now()'; dropdb shop; work; {check} >&2"
    ));
    let (copy, site) = (database.site.copy_off_site("databases").await, &database.site);
    let recover = "outrider postgres recover --name main";
    site.fails(&format!("{recover} --to latest live"), "server uses");
    site.fails(&format!("{recover} --to 2001-01-01 none"), "recovery windows are");
    let in_berlin = format!("TZ=CET-1CEST,M3.5.0,M10.5.0/3 {recover} none --to");
    site.fails(&format!("{in_berlin} '2001-10-28 02:30'"), "add its offset");
    site.fails(&format!("{in_berlin} '2001-10-28 02:30 CET'"), "02:30:00.000+01:00");
    assert!(!site.path("none").exists());
    database.sh("stop live");
    eventually("both places have the same window", async || {
        let windows = &done(&site.fabric, &["vm", "show", "main"])["vm"]["recovery"]["windows"];
        let is_same =
            ["from_unix_ms", "until_unix_ms"].map(|key| windows[0][key] == windows[1][key]);
        (is_same == [true; 2] && windows[1]["target"] == "vault")
            .then_some(())
            .ok_or(windows.to_string())
    })
    .await;

    let operator = &site.fabric.operator;
    let base = operator.points("main").await.remove(1).point_id;
    let log = operator.points("main.wal").await.pop().expect("a run").point_id;
    site.sh(&format!("outrider verify boot --vm main --to-host {GUEST} --to $PWD"));
    assert!(
        operator.jobs("main").await.iter().any(|job| format!("{job:?}").contains("and opened"))
    );
    assert!(site.sh("outrider verify content --group databases").contains(&log));
    refused(&site.fabric, &["target", "delete-points", "vault", &log], "needs the WAL");
    site.sh(&format!(
        "outrider point lock {base} --until 1h; outrider point copy --vm main --to usb"
    ));
    refused(&site.fabric, &["point", "delete", &log], "locked");

    database.site.fabric.coordinators[0].kill();
    for place in ["--from offsite", "--from usb", "--offline"] {
        let options = copy.replace("--from offsite", place);
        database.sh("rm -rf back; mkdir back");
        database.site.sh(&format!("{recover} --to '{moment}' back {options}"));
        let found =
            database.sh("open back; count; PGDATABASE=shop sql 'show archive_mode'; stop back");
        assert_eq!(found, "200|t\noff", "{place}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_nodes_of_a_guest_cluster_share_an_archive_across_a_switchover() {
    let Some(database) = Database::start().await else { return };
    let (site, mut agents) = (&database.site, Vec::new());
    let streams = database.streams.replace("main", "shared").replace("HOME", "HOME/..");
    for node in ["a", "b"] {
        database.sh(&format!("mkdir {node}"));
        agents.push(join(&site.fabric, (Some("pg"), node), &site.path(node), &streams).await);
        site.fabric.operator.placed_on("shared", "guest:pg:a").await;
    }
    database.sh(r#"pg_ctl -s -D live stop; sed -i 's/name main/name shared/; /^restore_c/d' live/postgresql.conf
        OUTRIDER_AGENT=$PWD/a/socket start live; work"#);
    site.fabric.operator.backed_up("shared", BackupKind::Incremental).await;
    database.sh(r#"work; pg_basebackup -D next -R -c fast -N
        OUTRIDER_AGENT=$PWD/b/socket PGPORT=5433 start next
        await "select state = 'streaming' from pg_stat_replication"
        pg_ctl -s -D live stop; pg_ctl -s -D next promote; PGPORT=5433 work; stop next"#);
    site.fabric.operator.placed_on("shared", "guest:pg:b").await;
    let status = done(&site.fabric, &["postgres", "status", "--name", "shared"]);
    assert_eq!(status["windows"].as_array().map(Vec::len), Some(1), "{status}");
    site.sh("outrider verify restore --vm shared --to-host guest:pg:a --to $PWD");
    // The former primary boots, and archives without a commit.
    database.sh(r#"OUTRIDER_AGENT=$PWD/a/socket start live
        for _ in 1 2 3; do sql "select pg_create_restore_point('up'), pg_switch_wal()"; done
        archived; stop live"#);
    site.fabric.operator.placed_on("shared", "guest:pg:b").await;
    let recover = "outrider postgres recover --name shared --agent a/socket --to latest back >&2";
    assert_eq!(database.sh(&format!("{recover}; open back; count")), "400|t");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_console_shows_the_window_of_each_place_as_a_time_line() {
    if !browser::is_there() {
        return;
    }
    let Some(mut database) = Database::start().await else { return };
    database.sh("work");
    database.site.copy_off_site("databases").await;
    let password = user(&database.site.fabric, "Ann", "admin").await;
    let browser = Browser::open(1366, 900, false);
    log_in(&browser, console(&mut database.site.fabric, 0).await, "Ann", &password).await;
    browser.visit("vms/main");
    browser.shows("Recovery windows").await;
    eventually("a bar for each place", async || {
        let bars = browser.script("return document.querySelectorAll('.windows rect').length");
        if bars == Ok(2.into()) { Ok(()) } else { Err(format!("{bars:?}")) }
    })
    .await;
    picture(&browser, "database");
}
