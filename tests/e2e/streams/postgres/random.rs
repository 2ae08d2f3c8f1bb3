//! Random events in the life of a database. Each moment in a window recovers exactly the rows that
//! production had then, and any other is refused. `OUTRIDER_SEED` repeats a run.

use outrider_tests::command::done;
use outrider_tests::eventually;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::Database;

const ROUNDS: usize = 2;
const CHECKS_PER_ROUND: usize = 25;
const ROWS: &str = "select array_agg(n order by n) from t";
/// The pause exceeds the resolution of file times.
const SWITCH: &str = "sql 'select pg_sleep(0.02), pg_switch_wal()'";
const REPLICA: &str = r#"pg_basebackup -D next -R -c fast -N; PGPORT=5433 start next
    await "select flush_lsn = pg_current_wal_lsn() from pg_stat_replication""#;
const PROMOTE: &str = "pg_ctl -s -D next promote; stop next; rm -r live; mv next live; start live";

#[derive(Debug, Clone, Copy)]
enum Event {
    BaseBackup,
    Snapshot,
    Rollback,
    PromotedCopy,
    RecoveryInPlace,
    Switchover,
    Failover,
    FormerPrimaryBoots,
    ReplacementCalledOff,
    Expiry,
    Kill,
}

struct Story {
    database: Database,
    rng: StdRng,
    /// Unix milliseconds, and the rows that production had then.
    moments: Vec<(i64, String)>,
    snapshots: usize,
}

impl Story {
    /// Some transactions span segments.
    fn write(&mut self) {
        let (row, bytes) = (self.moments.len(), [1, 1, 1_500_000][self.rng.random_range(..3usize)]);
        let shown = self.database.sh(&format!(
            r#"sql "insert into t select {row} from pg_logical_emit_message(true, '', repeat('x', {bytes}))" >&2
            sql "select (extract(epoch from now()) * 1000)::bigint, ({ROWS})""#
        ));
        let (at_ms, rows) = shown.split_once('|').expect("two columns");
        self.moments.push((at_ms.parse().expect("a time"), rows.to_owned()));
    }

    fn write_and_archive(&mut self) {
        self.write();
        self.database.sh(&format!("{SWITCH}; archived"));
    }

    /// The moments, as options take them: those in a window, and the others.
    fn by_window(&self) -> [Vec<(String, String)>; 2] {
        let status = done(&self.database.site.fabric, &["postgres", "status", "--name", "main"]);
        let mut sides = [Vec::new(), Vec::new()];
        for (at_ms, rows) in &self.moments {
            let is_shown = status["windows"].as_array().expect("a list").iter().any(|it| {
                (it["from_unix_ms"].as_i64()..=it["until_unix_ms"].as_i64()).contains(&Some(*at_ms))
            });
            let time = jiff::Timestamp::from_millisecond(*at_ms).expect("a time");
            sides[usize::from(!is_shown)].push((time.to_string(), rows.clone()));
        }
        sides
    }

    /// Returns false if retention has meanwhile taken the moment out of the windows.
    fn prepare(&self, arguments: &str, time: &str) -> bool {
        let refusal = self.database.sh(&format!(
            "prepare {arguments} --to {time} 2>refusal || {{ echo refused; cat refusal; }}"
        ));
        let is_expired = || self.by_window()[1].iter().any(|(hidden, _)| hidden == time);
        assert!(refusal.is_empty() || is_expired(), "at {time}: {refusal}");
        refusal.is_empty()
    }

    fn prepare_any_moment(&mut self) {
        let [mut shown, _] = self.by_window();
        shown.shuffle(&mut self.rng);
        assert!(shown.iter().any(|(time, _)| self.prepare("next --keep-archiving", time)));
    }

    async fn play(&mut self, event: Event) {
        println!("row {}: {event:?}", self.moments.len());
        let script = match event {
            Event::BaseBackup => return self.database.base_backup().await,
            Event::Snapshot => {
                self.write();
                self.snapshots += 1;
                format!("stop live; cp -a live snapshot{}; start live", self.snapshots)
            }
            Event::Rollback => {
                self.write();
                let number = self.rng.random_range(1..=self.snapshots);
                format!("stop live; rm -r live; cp -a snapshot{number} live; start live")
            }
            Event::PromotedCopy => {
                self.prepare_any_moment();
                self.write();
                let work = format!("sql 'insert into t values (-1)'; {SWITCH}; archived");
                self.database.sh(&format!("export PGPORT=5433; open next; {work}"));
                self.write();
                format!("export PGPORT=5433; {work}; stop next; rm -r next")
            }
            Event::RecoveryInPlace => {
                self.write();
                self.prepare_any_moment();
                "stop live; rm -r live; mv next live; open live".to_owned()
            }
            Event::Switchover | Event::Failover => {
                self.database.sh(&format!("{REPLICA}; archived"));
                self.write();
                let mode = if matches!(event, Event::Failover) { "immediate" } else { "fast" };
                format!("archived; pg_ctl -s -D live -m {mode} stop; {PROMOTE}")
            }
            Event::FormerPrimaryBoots => {
                self.database.sh(&format!("{REPLICA}; archived"));
                self.write();
                self.database.sh(&format!("archived; stop live; cp -a live old; {PROMOTE}"));
                self.write_and_archive();
                self.write();
                "PGPORT=5433 start old; pg_ctl -s -D old stop; rm -r old".to_owned()
            }
            Event::ReplacementCalledOff => {
                self.write();
                self.prepare_any_moment();
                self.database.sh("stop live; open next");
                self.write_and_archive();
                if self.rng.random() {
                    self.database.base_backup().await;
                }
                self.write_and_archive();
                self.write();
                self.database.sh("stop next; rm -r next; start live");
                self.write();
                return self.database.base_backup().await;
            }
            Event::Expiry => {
                self.database.base_backup().await;
                // Retention spares a base backup that was just read, so only its WAL is left to that.
                let fabric = &self.database.site.fabric;
                let oldest = fabric.operator.points("main").await.remove(0);
                return drop(done(fabric, &["point", "delete", &oldest.point_id]));
            }
            Event::Kill => {
                self.write();
                self.database.sh(SWITCH);
                let site = &mut self.database.site;
                let all = [
                    &mut site.agent,
                    &mut site.fabric.coordinators[0],
                    &mut site.fabric.storage[0],
                ];
                let victim = all.into_iter().nth(self.rng.random_range(..3)).expect("three");
                victim.kill();
                victim.restart();
                victim.ready().await;
                "stop live; start live".to_owned()
            }
        };
        self.database.sh(&script);
    }

    /// A snapshot may be older than all base backups that are left.
    async fn settle(&mut self) {
        self.write_and_archive();
        self.write_and_archive();
        if !self.is_current() {
            println!("  needs a base backup");
            let alarms = || self.database.site.sh("outrider alarm list");
            eventually("an alarm says so", async || {
                Some(()).filter(|()| alarms().contains("wal-")).ok_or_else(alarms)
            })
            .await;
            self.database.base_backup().await;
            self.write_and_archive();
            assert!(self.is_current());
        }
    }

    fn is_current(&self) -> bool {
        self.by_window()[0].last().map(|it| &it.1) == self.moments.last().map(|it| &it.1)
    }

    fn check(&mut self) {
        let [mut shown, hidden] = self.by_window();
        println!("{} moments are in a window, {} are not", shown.len(), hidden.len());
        let latest = ("latest".to_owned(), shown.last().expect("a window").1.clone());
        shown.shuffle(&mut self.rng);
        for (time, rows) in shown.iter().take(CHECKS_PER_ROUND).chain([&latest]) {
            if !self.prepare("back", time) {
                continue;
            }
            let found = self.database.sh(&format!(
                "export PGPORT=5433; open back; sql '{ROWS}'
                stop back; rm -r back"
            ));
            assert_eq!(found, *rows, "at {time}");
        }
        for (time, _) in hidden.iter().take(CHECKS_PER_ROUND) {
            let recover = format!("outrider postgres recover --name main --to {time} none");
            let reasons = "cannot be recovered|which server was production";
            self.database.site.sh(&format!("(! {recover} 2>&1) | grep -E '{reasons}'"));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: `.ci/full random`"]
async fn each_moment_in_a_window_recovers_the_rows_that_were_committed_by_then() {
    use Event::*;
    let seed =
        std::env::var("OUTRIDER_SEED").map_or(rand::random(), |it| it.parse().expect("a number"));
    println!("OUTRIDER_SEED={seed}");
    let Some(database) = Database::start().await else { return };
    database.sh("sql 'create table t (n int)'");
    database.site.sh("outrider group retention set databases --keep-last 1");
    let mut story =
        Story { database, rng: StdRng::seed_from_u64(seed), moments: Vec::new(), snapshots: 0 };
    story.play(Snapshot).await;
    story.settle().await;
    for _ in 0..ROUNDS {
        let mut events = [
            BaseBackup,
            Snapshot,
            Rollback,
            PromotedCopy,
            RecoveryInPlace,
            Switchover,
            Failover,
            FormerPrimaryBoots,
            ReplacementCalledOff,
            Expiry,
            Kill,
        ];
        events.shuffle(&mut story.rng);
        for event in events {
            story.play(event).await;
            story.settle().await;
        }
        // While a copy has committed since the last base backup, an operator has to choose.
        let is_base = |it: &Event| matches!(it, BaseBackup | Expiry | ReplacementCalledOff);
        if events
            .into_iter()
            .rev()
            .take_while(|it| !is_base(it))
            .any(|it| matches!(it, PromotedCopy))
        {
            story.play(BaseBackup).await;
            story.settle().await;
        }
        story.check();
    }
}
