//! A database with a streaming replica.

use outrider_api::BackupKind;
use outrider_tests::eventually;
use outrider_tests::process::Process;

use super::{Database, join};

const CATCH_UP: &str = "await 'select replay_lsn = pg_current_wal_lsn() from pg_stat_replication'";

#[tokio::test(flavor = "multi_thread")]
async fn the_base_backup_of_a_replica_recovers_a_database_from_before_its_drop() {
    let Some(database) = Database::start().await else { return };
    // Base backups are read from the default port.
    database.sh(&format!(
        "pg_ctl -s -D live stop; export PGPORT=5433; start live
        createdb shop; PGDATABASE=shop sql 'create table orders as select 1'
        pg_basebackup -D next -R -c fast -N; PGPORT=5432 start next; work; {CATCH_UP}
        PGPORT=5432 sql checkpoint"
    ));
    database.base_backup().await;
    let base = database.site.fabric.operator.points("main").await.remove(1).point_id;

    // No commit lies between the end of the base backup and the first moment.
    let moments = database.sh("export PGPORT=5433; sql 'select now()'
        PGDATABASE=shop sql 'insert into orders values (2)' >&2; sql 'select now()'
        dropdb shop; work; stop next; stop live");
    let count_orders = |moment| {
        database.sh(&format!(
            "prepare back --to '{moment}' --point {base}; open back
            PGDATABASE=shop sql 'select count(*) from orders'; stop back; rm -r back"
        ))
    };
    assert_eq!(Vec::from_iter(moments.lines().map(count_orders)), ["1", "2"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_a_recovery_has_left_behind_gives_no_base_backup() {
    let Some(database) = Database::start().await else { return };
    // Base backups are read from the default port.
    database.sh(&format!(
        r#"pg_ctl -s -D live stop; export PGPORT=5433; start live
        pg_basebackup -D next -R -c fast -N; PGPORT=5432 start next
        work; moment=$(sql 'select now()'); work; sql checkpoint; {CATCH_UP}; stop live
        prepare back --to "$moment" --keep-archiving; open back; archived"#
    ));
    let plan = database.sh("outrider postgres recover --name main --to latest --dry-run none 2>&1");
    assert!(plan.contains("has begun timeline 2"), "{plan}");

    database.sh("PGPORT=5433 work");
    database.site.fails("outrider backup run --vm main --wait", "rebuild that replica");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_base_backup_of_a_replica_gives_unarchived_commits_and_must_begin_behind_a_gap() {
    let Some(database) = Database::start().await else { return };
    let checkpoint = format!("export PGPORT=5433; sql checkpoint; {CATCH_UP}");
    database.sh(&format!(
        "pg_ctl -s -D live stop; export PGPORT=5433; start live
        pg_basebackup -D next -R -c fast -N; PGPORT=5432 start next
        work; pgbench -n -t 7; {checkpoint}"
    ));
    database.base_backup().await;

    let recover = "export PGPORT=5434; prepare back --to latest; open back; count; stop back";
    assert_eq!(database.sh(recover), database.sh("PGPORT=5433 count"));

    database.sh(&format!("export PGPORT=5433; touch skip; work; rm skip; work; {CATCH_UP}"));
    database.site.fails("outrider backup run --vm main --wait", "run `CHECKPOINT` on the primary");
    database.sh(&checkpoint);
    database.base_backup().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_moment_just_before_a_failover_has_the_last_commit() {
    let Some(database) = Database::start().await else { return };
    // The commit is in the second of two segments, and the first is written only after the moment.
    let moment = database.sh(&format!(
        r#"sql 'create table t (n int)' >&2
        pg_basebackup -D next -R -c fast -N; PGPORT=5433 start next; {CATCH_UP}
        writer=$(sql "select pid from pg_stat_activity where backend_type = 'walwriter'")
        kill -STOP $writer
        sql "set synchronous_commit = off;
            insert into t select 1 from pg_logical_emit_message(true, '', repeat('x', 1100000))" >&2
        sql 'select pg_sleep(0.02)' >&2; sql 'select now()'; sql 'select pg_sleep(0.02)' >&2
        kill -CONT $writer; sql checkpoint >&2; {CATCH_UP}; archived
        stop live; pg_ctl -s -D next promote; PGPORT=5433 work; stop next"#
    ));

    let recover = format!("prepare back --to '{moment}'; open back; sql 'select count(*) from t'");
    assert_eq!(database.sh(&recover), "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_a_promoted_replica_has_received_late_does_not_hide_lost_commits() {
    let Some(database) = Database::start().await else { return };
    // The replica gets the first file after the moment, and never gets the second.
    let moment = database.sh(r#"pg_basebackup -D next -c fast -N; archived; touch skip
        pgbench -n -t 1 >&2; file=$(sql 'select pg_walfile_name(pg_switch_wal())')
        work; sql 'select now()'; sql 'select pg_sleep(0.02)' >&2; stop live; rm skip
        cp live/pg_wal/$file next/pg_wal; touch next/standby.signal; start next
        pg_ctl -s -D next promote; touch next/pg_wal/archive_status/$file.ready; work"#);

    assert_eq!(database.sh("stop next; prepare back --to latest; open back; count"), "201|t");
    let recover = format!("outrider postgres recover --name main --to '{moment}' none");
    database.site.fails(&recover, "cannot be recovered");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_archives_on_the_machine_of_its_primary_does_not_fork_the_log() {
    let Some(database) = Database::start().await else { return };
    database.sh(&format!(
        "pg_basebackup -D next -R -c fast -N; archived
        sed -i 's/test -e [^ ]* ||//' next/postgresql.conf
        echo 'archive_mode = always' >>next/postgresql.conf; PGPORT=5433 start next; {CATCH_UP}"
    ));

    // Only the replica archives this file.
    database.sh(&format!(
        "touch skip; pgbench -n -t 100 >&2; file=$(sql 'select pg_walfile_name(pg_switch_wal())')
        archived; rm skip; {CATCH_UP}
        PGPORT=5433 await \"select last_archived_wal >= '$file' from pg_stat_archiver\"; work"
    ));

    database.archive_has_no_gap().await;
    let recovery = "stop next; prepare back --to latest; stop live; open back; count";
    assert_eq!(database.sh(recovery), "300|t");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outage_stops_a_recovery_but_no_restart_replica_or_promotion() {
    let Some(mut database) = Database::start().await else { return };
    database.sh(&format!(
        "unpack second; pg_basebackup -D next -R -c fast -N; PGPORT=5433 start next; {CATCH_UP}"
    ));
    // Without a write, the shutdown would have no file to archive.
    let restart = format!("pgbench -n -t 1; pg_ctl -s -D live -l live.log restart; {CATCH_UP}");

    database.site.agent.pause();
    database.sh(&restart);
    database.sh("grep 'no progress' live.log; grep 'no progress' next.log");
    database.site.agent.resume();
    database.sh("work");
    database.archive_has_no_gap().await;

    database.site.agent.kill();
    database.sh(&restart);
    let promote = "stop live; pg_ctl -s -D next promote; PGPORT=5433 count";
    assert_eq!(database.sh(promote), "202|t");
    let log = database.sh("! timeout 300 postgres -D second -c archive_mode=off 2>&1");
    assert!(log.contains("FATAL:  could not restore"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_agent_of_the_primary_reports_on_a_log_that_a_replica_has_archived_last() {
    let Some(database) = Database::start().await else { return };
    let site = &database.site;
    let agents = start_guest_cluster(&database).await;

    agents[1].pause();
    database.sh(&format!("work; {CATCH_UP}"));
    agents[1].resume();
    database.sh("PGPORT=5433 archived");
    site.fabric.operator.placed_on("shared", "guest:pg:a").await;
    site.fabric.operator.placed_on("shared.wal", "guest:pg:a").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_base_backup_makes_a_replica_production_that_was_promoted_beside_its_primary() {
    let Some(database) = Database::start().await else { return };
    let site = &database.site;
    let _agents = start_guest_cluster(&database).await;
    database.sh("pg_ctl -s -D next promote; PGPORT=5433 work; work; PGPORT=5433 work");

    eventually("both primaries are seen", async || {
        let alarms = site.sh("outrider alarm list");
        alarms.contains("run a primary").then_some(()).ok_or(alarms)
    })
    .await;
    site.fails("outrider backup run --vm shared --wait", "run a primary");
    let recover = "outrider postgres recover --name shared --agent a/socket --to latest back";
    site.fails(recover, "which server was production");

    // Production is idle, and still gets the base backups back.
    database.sh("stop next");
    site.fabric.operator.placed_on("shared", "guest:pg:a").await;
    site.sh("outrider backup run --vm shared --wait");
    assert_eq!(
        database.sh(&format!("archived; stop live; {recover} >&2; open back; count")),
        "300|t"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn no_recovery_or_replica_follows_a_copy_that_archives_on_another_node() {
    let Some(database) = Database::start().await else { return };
    let site = &database.site;
    let _agents = start_guest_cluster(&database).await;
    database.sh(&format!(
        r#"pg_basebackup -D third -R -c fast -N; archived; {CATCH_UP}
        fetch="outrider postgres fetch --name shared %f %p --agent $PWD/b/socket"
        echo "restore_command = '$fetch'" >>third/postgresql.conf
        pg_ctl -s -D next promote; PGPORT=5433 archived"#
    ));
    eventually("both primaries are seen", async || {
        let alarms = site.sh("outrider alarm list");
        alarms.contains("run a primary").then_some(()).ok_or(alarms)
    })
    .await;

    // Production archives nothing more. The copy has archived its history, and then a segment, too.
    let follow_production = format!(
        "pgbench -n -t 1 >&2; PGPORT=5434 start third; {CATCH_UP}; PGPORT=5434 count; stop third"
    );
    assert_eq!(database.sh(&follow_production), "201|t");
    let moment = database.sh("export PGPORT=5433; work; sql 'select now()'; work");
    assert_eq!(database.sh(&follow_production), "202|t");

    for target in ["latest", &moment] {
        let recover = format!("outrider postgres recover --name shared --to '{target}' back");
        site.fails(&recover, "which server was production");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_promoted_replica_gets_no_base_backup_until_the_unreachable_primary_is_removed() {
    let Some(mut database) = Database::start().await else { return };
    let mut agents = start_guest_cluster(&database).await;
    let kit = database.site.fabric.recovery_kit().await;

    // The new leader has never had a report of the primary.
    agents[0].kill();
    let coordinator = &mut database.site.fabric.coordinators[0];
    coordinator.kill();
    coordinator.restart();
    coordinator.ready().await;
    database.sh("pg_ctl -s -D next promote; PGPORT=5433 work");

    let site = &database.site;
    let doubt = "guest:pg:a may still run a primary";
    eventually(doubt, async || {
        let alarms = site.sh("outrider alarm list");
        alarms.contains(doubt).then_some(()).ok_or(alarms)
    })
    .await;
    site.fails("outrider backup run --vm shared --wait", doubt);

    // The refused base backup has left no root record either.
    let first_base = site.fabric.operator.points("shared").await.remove(0).point_id;
    let plan = "outrider postgres recover --name shared --to latest --dry-run back";
    site.fails(plan, "which server was production");
    site.fails("outrider postgres fetch --name shared 00000002.history none", "beyond");
    assert!(site.sh(&format!("{plan} --timeline 2 --offline --kit {kit:?}")).contains(&first_base));

    site.sh("outrider host remove guest:pg:a --force; outrider backup run --vm shared --wait");
    assert!(!site.sh(plan).contains(&first_base));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_moment_after_a_promotion_warns_and_a_removed_primary_delays_no_base_backup() {
    let Some(database) = Database::start().await else { return };
    let mut agents = start_guest_cluster(&database).await;
    let site = &database.site;

    // The old primary goes on, while the new one has archived only its history file.
    let moment = database.sh("pg_ctl -s -D next promote
        PGPORT=5433 await \"select last_archived_wal like '%.history' from pg_stat_archiver\"
        sql 'select now()'; work");
    for target in ["latest", &moment] {
        let recover = format!("outrider postgres recover --name shared --to '{target}'");
        let plan = site.sh(&format!("{recover} --dry-run back 2>&1"));
        assert!(plan.contains("has begun timeline 2"), "{plan}");
    }

    agents[0].kill();
    database.sh("stop live");
    site.sh("outrider host remove guest:pg:a --force");
    database.sh("PGPORT=5433 work");
    site.sh("outrider backup run --vm shared --wait");
}

/// Makes the database `shared`, with its primary on node `a`, and an archiving replica on node `b`.
async fn start_guest_cluster(database: &Database) -> Vec<Process> {
    let site = &database.site;
    let streams = database.streams.replace("main", "shared").replace("HOME", "HOME/..");
    let mut agents = Vec::new();
    for (node, port) in [("a", 5432), ("b", 5433)] {
        database.sh(&format!("mkdir {node}"));
        let streams = streams.replace("'-U'", &format!("'-p', '{port}', '-U'"));
        agents.push(join(&site.fabric, (Some("pg"), node), &site.path(node), &streams).await);
        site.fabric.operator.placed_on("shared", "guest:pg:a").await;
    }
    site.sh("outrider group create cluster --vm shared");

    database.sh("pg_ctl -s -D live stop
        sed -i 's/name main/name shared/; /^restore_c/d' live/postgresql.conf
        OUTRIDER_AGENT=$PWD/a/socket start live; work");
    site.fabric.operator.backed_up("shared", BackupKind::Incremental).await;
    database.sh(&format!(
        "pg_basebackup -D next -R -c fast -N; echo 'archive_mode = always' >>next/postgresql.conf
        OUTRIDER_AGENT=$PWD/b/socket PGPORT=5433 start next; {CATCH_UP}; archived"
    ));
    agents
}
