//! What happens to a database between its base backup and its recovery.

use outrider_format::segment::SegmentKind;
use outrider_tests::command::done;
use outrider_tests::corruption::corrupt;
use outrider_tests::eventually;
use outrider_tests::small_disk::SmallDisk;

use super::Database;

const RECOVER: &str = "outrider postgres recover --name main";

impl Database {
    fn count_at(&self, options: &str) -> String {
        self.sh(&format!(
            "export PGPORT=5433; prepare back --to {options}; open back; count
            stop back; rm -r back"
        ))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_has_room_for_the_prepared_transactions_of_its_base_and_its_log() {
    let Some(database) = Database::start().await else { return };
    let restart_with = |limit: u32| {
        database.sh(&format!(
            "echo 'max_prepared_transactions = {limit}' >>live/postgresql.conf
            pg_ctl -s -D live stop; start live"
        ))
    };
    let two_phase_work = r#"for id in a b; do sql "begin; prepare transaction '$id'"; done
        for id in a b; do sql "commit prepared '$id'"; done; work"#;

    restart_with(2);
    database.sh(two_phase_work);
    assert_eq!(database.count_at("latest"), "200|t");

    database.base_backup().await;
    database.sh(two_phase_work);
    restart_with(1);
    database.sh("work");
    assert_eq!(database.count_at("latest"), "400|t");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_manager_that_changes_the_signal_files_cannot_pass_the_target() {
    let Some(database) = Database::start().await else { return };
    let expected = database.sh("work; count");
    let target = jiff::Timestamp::now();

    let found = database.sh(&format!(
        "work; export PGPORT=5433; prepare back --to {target}; rm back/recovery.signal
        if postgres --single -D back template1 </dev/null >&2; then exit 1; fi
        touch back/recovery.signal back/standby.signal; open back; count
        find back -name '*.signal' -o -name 'outrider-*'"
    ));
    assert_eq!(found, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_has_lost_its_target_in_a_crash_finds_no_log_behind_it() {
    let Some(database) = Database::start().await else { return };
    let expected = database.sh("pgbench -n -t 10 >&2; count");
    let target = jiff::Timestamp::now();

    // Without its signal file, PostgreSQL replays all of `pg_wal`, as after such a crash.
    let found = database.sh(&format!(
        r#"sql 'truncate pgbench_history' >&2; work
        export PGPORT=5433; prepare back --to {target}; rm back/recovery.signal
        first=$(sed -n '1s/.*(file \(.*\))/\1/p' back/backup_label)
        mv back/pg_wal/outrider-first-segment back/pg_wal/$first; open back; count"#
    ));
    assert_eq!(found, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_is_refused_if_its_replay_may_not_fit_and_stays_out_of_productions_folder() {
    let Some(database) = Database::start().await else { return };
    let site = &database.site;
    site.fails(&format!("{RECOVER} --to latest live/copies/new"), "is inside the data folder");
    if !SmallDisk::is_supported() {
        return;
    }

    database.sh(r#"sql "create table big as select repeat('x', 900)
        from generate_series(1, 40000)"; work"#);
    for (size_mib, option, is_refused) in
        [(250, "", false), (120, "", true), (120, "--ignore-space", false)]
    {
        // Not as root, which would pass the files to a user that this namespace lacks.
        let output = site.sh(&format!(
            "mkdir -p small; unshare --map-root-user --mount sh -ec '
                mount -t tmpfs -o size={size_mib}m tmpfs small
                unshare --map-user=1000 --map-group=1000 {RECOVER} --to latest {option} small/copy \
                    || ls small' 2>&1"
        ));
        assert_eq!(output.contains("may fill this volume"), is_refused, "{output}");
        assert_eq!(output.contains("is prepared"), !is_refused, "{output}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_without_access_rules_of_its_own_allows_base_backups() {
    let Some(database) = Database::start().await else { return };
    database.sh(r#"sql "create user \"$(id -un)\" superuser"; rm live/pg_hba.conf"#);
    database.base_backup().await;

    database.sh("export PGPORT=5433 PGUSER=$(id -un); prepare copy --to latest; open copy
        pg_basebackup -D - -Ft -X fetch -c fast >/dev/null");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_leaves_production_its_space_and_its_log_files() {
    let Some(database) = Database::start().await else { return };
    let site = &database.site;
    database.sh(r#"printf '%s\n' "logging_collector = on" "log_directory = '$PWD/logs'" \
        "synchronous_standby_names = 'next'" >>live/postgresql.conf"#);
    database.base_backup().await;

    let output = database.sh("stop live; prepare copy --to latest 2>&1; open copy");
    assert!(output.contains("synchronous standbys"), "{output}");
    assert!(site.path("copy/log").exists() && !site.path("logs").exists());

    if SmallDisk::is_supported() {
        let disk = SmallDisk::mount(&site.path("small"), 16 << 20);
        let folder = disk.path.join("copy");
        site.fails(&format!("{RECOVER} --to latest {folder:?}"), "reserved for running servers");
        assert!(!folder.exists());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bulk_load_that_is_repeated_after_a_rollback_does_not_join_the_two_branches() {
    let Some(database) = Database::start().await else { return };
    database.sh("sql 'create table t (n int)'; pg_ctl -s -D live stop; cp -a live snapshot");
    // The segments in the middle of the message have the same bytes both times.
    let load = |row: &str| {
        database.sh(&format!(
            r#"rm -r live; cp -a snapshot live; start live
            sql 'select pg_switch_wal()' >&2; sql 'insert into t values ({row})' >&2
            sql "select pg_logical_emit_message(true, '', repeat('x', 3500000))" >&2
            sql 'select now()'; work; stop live"#
        ))
    };

    for (row, moment) in ["1", "2"].map(|row| (row, load(row))) {
        let recover = format!("prepare back --to '{moment}'; open back; sql 'table t'");
        assert_eq!(database.sh(&format!("{recover}; stop back; rm -r back")), row);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_log_that_was_reset_does_not_continue_the_old_one_under_its_next_name() {
    let Some(database) = Database::start().await else { return };
    let moment = database.sh("sql checkpoint >&2; sql 'select pg_switch_wal()' >&2; archived
        stop live; rm live/pg_wal/0* live/pg_wal/archive_status/*; pg_resetwal -f live >&2
        start live; work; sql 'select now()'; work");

    database.site.fails(&format!("{RECOVER} --to '{moment}' none"), "cannot be recovered");
    database.site.fabric.alarm("wal-gap").await;

    database.base_backup().await;
    database.archive_has_no_gap().await;
    assert_eq!(database.count_at("latest"), "300|t");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_was_damaged_on_the_server_is_a_gap_until_an_intact_copy_is_archived() {
    let Some(database) = Database::start().await else { return };
    let archive = "outrider postgres archive --name main";
    database.sh(&format!(
        r#"mkdir intact; touch damage; pg_ctl -s -D live stop
        echo "archive_command = 'sh ../damage %p && {archive} %p'" >>live/postgresql.conf
        start live; work"#
    ));

    for damage in [
        "dd if=/dev/zero bs=8k seek=2 count=126",
        "printf 'changed bytes' | dd bs=1 seek=20000",
        "printf XX | dd bs=1 seek=16384",
        "printf XX | dd bs=1 seek=16388",
    ] {
        let moment = database.sh(&format!(
            r#"echo "cp \$1 ../intact; {damage} of=\$1 conv=notrunc; : >../damage" >damage
            work; sql 'select now()'; work"#
        ));
        let file = database.sh("ls intact | tail -n 1");
        let alarm = database.site.fabric.alarm("wal-gap").await;
        assert!(alarm.what.contains("is missing or damaged"), "{}", alarm.what);

        database.sh(&format!("{archive} live/pg_wal/{file}"));
        database.site.fails(&format!("{RECOVER} --to '{moment}' none"), "cannot be recovered");
        let fetch = format!("outrider postgres fetch --name main {file} none");
        assert_eq!(database.site.fails(&fetch, &format!("{file} is missing or damaged")), 255);

        database.sh(&format!("{archive} intact/{file}"));
        database.archive_has_no_gap().await;
    }
    assert_eq!(database.count_at("latest"), "1000|t");
}

#[tokio::test(flavor = "multi_thread")]
async fn damage_in_a_record_that_spans_files_or_in_a_rescued_file_is_a_gap() {
    let Some(database) = Database::start().await else { return };
    let site = &database.site;

    // The message begins in the first of three files, and ends in the last.
    for damage in [
        "printf changed | dd bs=1 seek=500000 of=$1",
        "printf changed | dd bs=1 seek=500000 of=$2",
        "printf changed | dd bs=1 seek=100 of=$3",
        "dd if=/dev/zero bs=8k seek=2 count=126 of=$3",
    ] {
        let moment = database.sh(&format!(
            r#"touch skip; first=$(sql 'select pg_walfile_name(pg_current_wal_insert_lsn())')
            sql "select pg_logical_emit_message(true, '', repeat('x', 2200000))" >&2; work
            rm -rf skip rescued; mkdir rescued; cd live/pg_wal
            set -- $(ls | grep -v backup | grep -A 2 $first); cp "$@" ../../rescued
            cd ../../rescued; {damage} conv=notrunc; cd ..
            for file in rescued/*; do outrider postgres archive --name main $file; done
            sql 'select now()'; work"#
        ));
        let gap = format!("{} is missing or damaged", database.sh("ls rescued | tail -n 1"));
        let status = site.sh("outrider postgres status --name main");
        assert!(status.contains(&gap), "{damage}: {status}");
        site.fails(&format!("{RECOVER} --to '{moment}' none"), "cannot be recovered");

        let log = database.sh("rm -rf hand; unpack hand
            ! timeout 60 postgres -D hand -p 5433 -c archive_mode=off 2>&1");
        assert!(log.contains("FATAL:  could not restore"), "{damage}: {log}");
        database.base_backup().await;
    }
    database.archive_has_no_gap().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_and_its_test_name_the_files_that_the_server_needs_to_start() {
    let Some(database) = Database::start().await else { return };
    let test = "outrider verify restore --vm main --to $PWD";
    database.sh(r#"touch key live/server.crt; ln -s $PWD/key live/server.key; mkdir live/conf.d
        echo "include_dir 'conf.d'" >>live/postgresql.conf; echo SSL=on >live/conf.d/tls.conf"#);
    database.base_backup().await;

    let why = "server.key (`ssl_key_file`), which the base backup lacks";
    let output = database.sh("prepare first --to latest 2>&1");
    assert!(output.contains(why) && !output.contains("server.crt"), "{output}");
    assert!(database.site.sh(&format!("! {test} 2>&1")).contains(why));

    database.sh(r#"echo "ssl_key_file = '$PWD/key'" >>live/postgresql.conf"#);
    database.base_backup().await;
    assert!(!database.sh("prepare second --to latest 2>&1").contains("does not start"));
    database.site.sh(test);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replacement_does_not_silently_depend_on_the_old_data_folder() {
    let Some(database) = Database::start().await else { return };
    database.sh(r#"touch live/tuning.conf; printf '%s\n' "hba_file = '$PWD/live/pg_hba.conf'" \
        "include '$PWD/live/tuning.conf'" >>live/postgresql.conf"#);
    database.base_backup().await;

    let output = database.sh("stop live; prepare new --to latest --keep-archiving 2>&1");
    assert!(output.contains("tuning.conf (`include`) from the data folder of another"), "{output}");
    assert!(!output.contains("hba_file"), "{output}");

    let access_file = database.sh("open new; sql 'show hba_file'");
    assert!(access_file.ends_with("/new/pg_hba.conf"), "{access_file}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_included_file_does_not_lead_a_replacement_to_the_old_data_folder() {
    let Some(database) = Database::start().await else { return };
    database.sh(r#"echo "data_directory = '$PWD/live'" >site.conf
        echo "include '$PWD/site.conf'" >>live/postgresql.conf
        mv live/pg_hba.conf rules; ln -s $PWD/rules live/pg_hba.conf"#);
    database.base_backup().await;

    let output = database.sh("stop live; prepare new --to latest --keep-archiving 2>&1");
    assert!(output.contains("an included file sets `data_directory`"), "{output}");
    assert!(output.contains("has no pg_hba.conf"), "{output}");
    assert!(!output.contains("subscriptions"), "{output}");

    let folder = database.sh("cp rules new/pg_hba.conf; open new; sql 'show data_directory'");
    assert!(folder.trim_end_matches('/').ends_with("/new"), "{folder}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_by_hand_stops_before_it_writes_into_a_tablespace_of_production() {
    let Some(database) = Database::start().await else { return };
    database.sh(r#"mkdir space; sql "create tablespace s location '$PWD/space'"; work
        unpack hand; echo 'archive_mode = off' >>hand/postgresql.conf"#);

    let log = database.sh("! postgres --single -D hand postgres </dev/null 2>&1");
    assert!(log.contains("would overwrite the files that are there"), "{log}");
    assert_eq!(database.sh("ls hand/pg_tblspc"), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_replacement_of_a_subscriber_warns_of_skipped_changes() {
    let Some(database) = Database::start().await else { return };
    database.sh(r#"sql "create subscription s connection 'dbname=none' publication p
        with (connect = false)""#);
    database.base_backup().await;

    let warning = "its subscriptions skip those changes";
    assert!(!database.sh("prepare copy --to latest 2>&1").contains(warning));
    assert!(database.sh("prepare new --to latest --keep-archiving 2>&1").contains(warning));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_test_for_a_guest_without_the_keys_does_not_run_on_production_instead() {
    let Some(database) = Database::start().await else { return };
    let site = &database.site;
    database.sh("mkdir other");
    let _other = super::join(&site.fabric, (Some("lab"), "other"), &site.path("other"), "").await;

    site.sh(
        "outrider group edit databases --test-restore-every 7d --test-restore-host guest:lab:other",
    );
    site.fabric.alarm("proof-late").await;
    assert!(site.sh("outrider alarm list").contains("has no keys"));
    assert!(!site.sh("outrider job list --vm main").contains("test restore"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replacement_that_is_called_off_is_recovered_only_by_its_timeline() {
    let Some(database) = Database::start().await else { return };
    let moment = database.sh("work; prepare new --to latest --keep-archiving; stop live
        open new; work; sql 'select now()'; work; stop new
        start live; pg_ctl -s -D live stop");
    assert_eq!(database.count_at("latest"), "400|t", "the old server has only booted");
    database.sh("start live; work");
    for to in [&moment, "latest"] {
        database.site.fails(&format!("{RECOVER} --to '{to}' none"), "timeline 2 has");
    }
    database.base_backup().await;
    assert_eq!(database.count_at(&format!("'{moment}' --timeline 2")), "300|t");
    database.sh("prepare copy --to latest --keep-archiving; export PGPORT=5433; open copy; work");
    database.site.fails(&format!("{RECOVER} --to latest none"), "timeline 3 has");
    database.sh("work");
    database.site.fails(&format!("{RECOVER} --to latest none"), "timeline 3 has");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: `.ci/full random`"]
async fn a_recovery_spares_production_and_ends_where_the_log_is_incomplete() {
    let Some(database) = Database::start().await else { return };
    let show = "sql 'show archive_mode'; sql 'show max_logical_replication_workers'";
    let copy = format!("work; prepare copy --to latest; stop live; open copy; {show}");
    assert_eq!(database.sh(&copy), "off\n0");
    database.base_backup().await;
    let new = format!("prepare new --to latest --keep-archiving; stop copy; open new; {show}");
    assert_eq!(database.sh(&new), "on\n4");
    database.base_backup().await;

    let moment = database.sh("work; pg_ctl -s -D new stop
        minimal='-c wal_level=minimal -c archive_mode=off -c max_wal_senders=0'
        pg_ctl -s -D new -l new.log -o \"$minimal\" start; pg_ctl -s -D new stop
        start new; work; sql 'select now()'; work");
    database.site.fabric.alarm("wal-gap").await;
    database.site.fails(&format!("{RECOVER} --to '{moment}' none"), "cannot be recovered");
    assert_eq!(database.count_at("latest"), "300|t");

    database.base_backup().await;
    database.sh(r#"mkdir space; sql "create tablespace s location '$PWD/space'"; work"#);
    database.site.fails(&format!("{RECOVER} --to latest none"), "which is not empty");
    assert!(!database.site.path("none").exists());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: `.ci/full random`"]
async fn a_damaged_file_leaves_the_earlier_ones_of_its_run_in_the_window() {
    let Some(database) = Database::start().await else { return };
    let fabric = &database.site.fabric;
    let runs = async || fabric.operator.points("main.wal").await;
    // Counting writes WAL, too.
    let rows = database.sh("work; count");
    let first = loop {
        database.sh("sql 'select txid_current()'; sql 'select pg_switch_wal()'; archived");
        if let Some(run) = runs().await.pop().filter(|it| !it.log.contains("earlier_ms")) {
            break run.point_id;
        }
    };
    let windows = || done(fabric, &["postgres", "status", "--name", "main"])["windows"].clone();
    let before = windows();
    // No other record is as large as that of these random bytes.
    database.sh(r#"bytes="string_agg(uuid_send(gen_random_uuid()), '')"
        sql "select pg_logical_emit_message(true, '', $bytes) from generate_series(1, 50000)"
        work"#);
    eventually("the run is superseded", async || {
        let is_gone = runs().await.iter().all(|it| it.point_id != first);
        is_gone.then_some(()).ok_or_else(|| first.clone())
    })
    .await;
    assert_eq!(corrupt(&fabric.storage_dir(0), SegmentKind::Data, 700_000), 1);
    assert_eq!(fabric.operator.cli(&["storage", "verify"]).code, Some(1));
    eventually("the window ends with the last intact file", async || {
        let now = windows();
        (now == before).then_some(()).ok_or_else(|| now.to_string())
    })
    .await;
    assert_eq!(database.count_at("latest"), rows);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: `.ci/full random`"]
async fn a_copy_that_lacks_packs_recovers_what_it_shows() {
    let Some(mut database) = Database::start().await else { return };
    let from = database.site.copy_off_site("databases").await;
    let site = &database.site;
    let copy = "outrider target copy vault --wait; find offsite -path '*/packs/*' -type f | sort";
    let largest_new = format!("{copy} >now; ls -S $(comm -13 known now) | sed -n 1p >>lost");
    database.sh("work");
    site.sh(&format!("{copy} >known"));
    database.base_backup().await;
    site.sh(&largest_new);
    let moment = database.sh("work; sql 'select now()'; work");
    site.sh(&format!("{copy} >known"));
    let end_ms = |from: &str| {
        let status = site.sh(&format!("outrider postgres status --name main --json {from}"));
        let status: serde_json::Value = serde_json::from_str(&status).expect("JSON");
        status["windows"][0]["until_unix_ms"].as_u64().expect("a window")
    };
    let intact_ms = end_ms("");
    database.sh("work; stop live; mkdir back");
    site.sh(&format!("{largest_new}; cp -a offsite kept; sed s/offsite/kept/ lost | xargs rm"));

    let from = from.replace("--from offsite", "--from kept");
    assert!(site.sh(&format!("outrider postgres status --name main {from}")).contains("problem"));
    assert!((intact_ms..end_ms("")).contains(&end_ms(&from)));
    site.fails(&format!("{RECOVER} --to latest back {from}"), "does not need it");
    assert!(site.sh(&format!("{RECOVER} --to '{moment}' back {from} 2>&1")).contains("not read"));
    assert_eq!(database.sh("open back; count"), "300|t");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: `.ci/full random`"]
async fn the_base_backup_of_a_replica_passes_its_test_before_its_wal_is_archived() {
    let Some(database) = Database::start().await else { return };
    database.sh(r#"pg_ctl -s -D live stop; export PGPORT=5433; start live
        pg_basebackup -D next -R -c fast -N; PGPORT=5432 start next; work; pgbench -n -t 7
        PGPORT=5432 await 'select count(*) = 207 from pgbench_history'
        pg_ctl -s -D next stop; PGPORT=5432 start next"#);
    database.base_backup().await;
    database.site.sh("outrider verify restore --vm main --to $PWD");
    let base = database.site.fabric.operator.points("main").await.remove(1).point_id;
    database.sh("stop next; stop live");
    assert_eq!(database.count_at(&format!("latest --point {base}")), "207|t");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: `.ci/full random`"]
async fn rescued_files_extend_the_window_by_their_commits_and_the_server_may_return() {
    let Some(database) = Database::start().await else { return };
    let moment = database.sh(r#"pg_ctl -s -D live stop
        pg_ctl -s -D live -l live.log -o '-c archive_command=' start
        { pgbench -n -t 5; sql 'select pg_switch_wal()'; pgbench -n -t 2; } >&2; sql 'select now()'
        sql 'select pg_walfile_name(pg_current_wal_lsn())' >last; cp -r live copy; stop live
        for it in $(basename -s .ready copy/pg_wal/archive_status/*.ready); do
            outrider postgres archive --name main copy/pg_wal/$it
        done; rm -r copy"#);
    database.site.fails(&format!("{RECOVER} --to '{moment}' none"), "cannot be recovered");
    database.sh("outrider postgres archive --name main live/pg_wal/$(cat last); start live; work");
    assert_eq!(database.count_at(&format!("'{moment}'")), "107|t");
    database.archive_has_no_gap().await;
    database.sh("sql 'alter database template1 is_template false'; dropdb template1; work");
    database.site.sh("outrider verify restore --vm main --to $PWD");
}
