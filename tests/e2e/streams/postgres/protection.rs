//! When a database counts as protected.

use outrider_tests::binary::libfaketime;
use outrider_tests::command::done;
use outrider_tests::eventually;
use outrider_tests::process::Process;
use outrider_tests::wait::{DEADLINE, within};

use super::{Database, GUEST, join};

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_that_takes_over_without_archiving_raises_an_alarm() {
    let Some(database) = Database::start().await else { return };
    database.sh("work; prepare copy --to latest; pg_ctl -s -D live stop; open copy");

    // The agent allows a minute for a restart.
    within(2 * DEADLINE, "the primary is missed", async || {
        let alarms = database.site.sh("outrider alarm list");
        alarms.contains("wal-stopped").then_some(()).ok_or(alarms)
    })
    .await;
    let status = database.site.sh("outrider postgres status --name main");
    assert!(status.contains("no agent sees a running primary"), "{status}");

    database.sh("stop copy; start live");
    database.archive_has_no_gap().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_primary_that_stops_archiving_raises_an_alarm_without_a_checkpoint() {
    let Some(database) = Database::start().await else { return };
    let restart = "pg_ctl -s -D live -l live.log restart -o";
    for (script, why) in [
        (format!("{restart} '-c archive_mode=off'"), "runs with `archive_mode = off`"),
        (format!("{restart} '-c checkpoint_timeout=1h'; work; touch skip; work"), "has changed"),
    ] {
        database.sh(&script);
        within(2 * DEADLINE, why, async || {
            let alarms = database.site.sh("outrider alarm list");
            alarms.contains(why).then_some(()).ok_or(alarms)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_commit_in_an_unfinished_file_raises_an_alarm_until_it_is_archived() {
    let Some(library) = libfaketime() else { return };
    let Some(database) = Database::start().await else { return };
    database.sh(&format!(
        "stop live; LD_PRELOAD={library:?} FAKETIME=-20m pg_ctl -s -D live -l live.log start
        pgbench -n -t 1"
    ));

    within(2 * DEADLINE, "the commit is noticed", async || {
        let alarms = database.site.sh("outrider alarm list");
        alarms.contains("set `archive_timeout").then_some(()).ok_or(alarms)
    })
    .await;

    database.sh("stop live; start live; work");
    database.base_backup().await;
    database.archive_has_no_gap().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn base_backups_without_an_archive_raise_an_alarm_until_that_is_accepted() {
    let Some(database) = Database::start().await else { return };
    let site = &database.site;
    database.sh("pg_basebackup -D - -Ft -X fetch -c fast >base.tar");
    site.sh("outrider backup stream --name plain <base.tar; outrider group create tars --vm plain");

    assert!(site.fabric.alarm("wal-stopped").await.what.contains("never archived"));
    assert!(site.sh("outrider postgres status --name plain").contains("never archived"));

    site.sh("outrider group edit tars --only-for plain --accept-incomplete");
    eventually("the alarm has ended", async || {
        let alarms = site.sh("outrider alarm list");
        (!alarms.contains("never archived")).then_some(()).ok_or(alarms)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_base_backup_of_a_copy_is_refused_while_the_primary_runs() {
    let Some(database) = Database::start().await else { return };
    database.sh("prepare copy --to latest; stop live; PGPORT=5433 start live; open copy");

    database.site.fails("outrider backup run --vm main --wait", "a promoted replica or a copy");
    assert_eq!(database.site.fabric.operator.points("main").await.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_base_backup_of_another_cluster_on_the_same_machine_is_refused() {
    let Some(database) = Database::start().await else { return };
    database.sh(r#"pg_ctl -s -D live stop; PGPORT=5433 start live
        initdb -D other -U test -A trust --no-sync --no-locale --wal-segsize=1
        grep -v ^archive_ live/postgresql.conf >other/postgresql.conf; start other"#);

    database.site.fails("outrider backup run --vm main --wait", "another PostgreSQL cluster");
    assert_eq!(database.site.fabric.operator.points("main").await.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_that_no_recovery_can_use_fails_only_in_the_stream_of_a_database() {
    let Some(database) = Database::start().await else { return };
    let site = &database.site;
    database.sh("pg_basebackup -D - -Ft -X fetch -c fast -z >base.gz; pg_dump -s >dump.sql");

    site.fails("outrider backup stream --name main <base.gz", "it is compressed");
    site.fails("outrider backup stream --name main <dump.sql", "not a tar of `pg_basebackup`");
    assert_eq!(site.fabric.operator.points("main").await.len(), 1);
    site.sh("outrider backup stream --name other <base.gz");

    // Without the data folder, the agent does not know that the stream is a database.
    database.sh("archived; stop live; mv live moved");
    site.sh("outrider backup stream --name main <base.gz");
    assert!(site.fabric.alarm("wal-gap").await.what.contains("not a full, uncompressed tar"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_additional_tablespace_is_refused_and_raises_an_alarm_until_it_is_dropped() {
    let Some(database) = Database::start().await else { return };
    let site = &database.site;
    database.sh(r#"mkdir space; sql "create tablespace s location '$PWD/space'"
        pg_basebackup -D tars -Ft -X fetch -c fast -N; archived"#);

    within(2 * DEADLINE, "the tablespace is noticed", async || {
        let alarms = site.sh("outrider alarm list");
        alarms.contains("additional tablespace").then_some(()).ok_or(alarms)
    })
    .await;
    site.fails("outrider backup stream --name main <tars/base.tar", "additional tablespace");
    site.fails("outrider backup run --vm main --wait", "move its tables");
    assert_eq!(site.fabric.operator.points("main").await.len(), 1);

    database.sh("sql 'drop tablespace s'");
    database.base_backup().await;
    database.archive_has_no_gap().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_base_backup_that_lacks_the_data_behind_a_symbolic_link_is_refused() {
    let Some(database) = Database::start().await else { return };
    let site = &database.site;
    database.sh("mkdir temporary; rm -rf live/base/pgsql_tmp
        ln -s $PWD/temporary live/base/pgsql_tmp; ln -s $PWD/temporary live/log");
    database.base_backup().await;

    let table = database.sh(r#"sql "select pg_relation_filepath('pgbench_history')""#);
    for path in ["base/1", &table] {
        database.sh(&format!(
            "mv live/{path} moved; ln -s $PWD/moved live/{path}
            pg_basebackup -D - -Ft -X fetch -c fast >base.tar"
        ));
        let why = format!("{path} in the server's data folder is a symbolic link");
        site.fails("outrider backup stream --name main <base.tar", &why);
        site.fails("outrider backup run --vm main --wait", &why);
        database.sh(&format!("rm live/{path}; mv moved live/{path}"));
    }

    // The agent does not know the folder of a server that has never archived.
    database.sh("archived; stop live; mv live other; mv other/base/1 moved
        ln -s $PWD/moved other/base/1; echo 'archive_mode = off' >>other/postgresql.conf
        start other");
    site.fails("outrider backup run --vm main --wait", "is a symbolic link");
    assert_eq!(site.fabric.operator.points("main").await.len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn wal_of_an_unknown_version_comes_back_but_extends_no_window() {
    let Some(database) = Database::start().await else { return };
    let site = &database.site;
    let windows =
        || done(&site.fabric, &["postgres", "status", "--name", "main"])["windows"].clone();
    let before = windows();

    let file = database.sh(r#"touch skip; pgbench -n -t 1 >&2
        file=$(sql 'select pg_walfile_name(pg_switch_wal())'); archived; cp live/pg_wal/$file .
        printf '\377' | dd of=$file conv=notrunc status=none; echo $file"#);
    site.sh(&format!(
        "outrider postgres archive --name main {file}
        outrider postgres fetch --name main {file} fetched; cmp {file} fetched"
    ));

    assert!(site.fabric.alarm("wal-gap").await.what.contains("unknown PostgreSQL version"));
    assert_eq!(windows(), before);
    site.fails("outrider postgres recover --name main --to latest none", "recover by hand");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_joins_a_guest_cluster_keeps_its_history_and_its_group() {
    let Some(mut database) = Database::start().await else { return };
    let moment = database.sh("work; sql 'select now()'; work");
    database.site.agent.stop().await;

    // Another server needs the same name to continue the database.
    let site = &database.site;
    database.sh("mkdir other");
    let _other = join(&site.fabric, (Some("pg"), "db2"), &site.path("other"), "").await;
    let segment = "$(ls live/pg_wal/0* | grep -v backup | head -n 1)";
    site.fails(
        &format!("outrider postgres archive --name main --agent other/socket {segment}"),
        "join under that agent's name",
    );

    let _node = join(&site.fabric, (Some("pg"), "db1"), site.home.path(), &database.streams).await;
    database.sh("work");
    site.fabric.operator.placed_on("main", "guest:pg:db1").await;
    database.archive_has_no_gap().await;
    database.base_backup().await;
    site.sh("outrider verify restore --vm main --to $PWD");

    database.sh("mkdir back; stop live");
    site.sh(&format!("outrider postgres recover --name main --to '{moment}' back"));
    assert_eq!(database.sh("open back; count"), "200|t");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_clone_of_a_machine_does_not_archive_as_its_original() {
    let Some(database) = Database::start().await else { return };
    let site = &database.site;
    let fabric = &site.fabric;
    let identity = fabric.dir().join("guest");
    site.sh(&format!("mkdir clone; cp -a {identity:?} clone/identity"));
    let config = format!(
        "name = {GUEST:?}\nrealm = {GUEST:?}\nfabric = {:?}\ncoordinators = {:?}\n\
         identity_dir = {:?}\nscratch_dir = {:?}\nsocket = {:?}\n\
         hypervisor = 'none'\nmachine.volumes = []\n",
        fabric.ca.fabric(),
        fabric.addresses,
        site.path("clone/identity"),
        site.path("clone/scratch"),
        site.path("clone/socket"),
    );
    let _clone = Process::start("node", "clone", fabric.dir(), &config);
    fabric.alarm("identity-shared").await;

    site.fails(
        r"printf '1\t0/1000000\tpromoted\n' >00000002.history
        outrider postgres archive --name main --agent clone/socket 00000002.history",
        "if this machine is a clone",
    );
    database.sh("work");
    database.archive_has_no_gap().await;
}
