mod rounds;

use outrider_proto::time::{HOUR, SECOND};

use super::stages::MAX_INTERVAL_WHEN_FULL;
use super::*;
use crate::settings::RetentionConfig;
use crate::time::Now;

/// Storage nodes that complete every step at once.
struct GcFixture {
    gc: GcController,
    nodes: BTreeMap<String, GcNode>,
    now: Duration,
}

impl GcFixture {
    fn new() -> Self {
        let node = || GcNode { attached: true, ..GcNode::default() };
        let nodes = ["s1", "s2", "s3"].map(|name| (name.to_owned(), node())).into();
        Self { gc: GcController::default(), nodes, now: SECOND }
    }

    fn look(&mut self, running: &[BackupAttempt]) -> Transition {
        self.now += SECOND;
        let config = RetentionConfig { collect_every: 5 * SECOND, ..RetentionConfig::default() };
        let unfinished = |attempt: &BackupAttempt| running.contains(attempt);
        self.gc.transition(
            Now { monotonic: self.now, unix_ms: 0 },
            &self.nodes,
            LayoutEpoch(1),
            &config,
            unfinished,
        )
    }

    /// Starts a GC run as the leader does.
    fn begin(&mut self, number: u64) {
        self.gc = GcController {
            stage: GcStage::Marking,
            number,
            layout: LayoutEpoch(1),
            ..GcController::default()
        };
    }

    fn reach(&mut self, name: &str, step: CollectionStep) {
        let node = self.nodes.get_mut(name).expect("there");
        node.progress.collection = self.gc.number;
        node.progress.reached = step.into();
    }

    fn all_reach(&mut self, step: CollectionStep) {
        ["s1", "s2", "s3"].iter().for_each(|name| self.reach(name, step));
    }
}

#[test]
fn gc_starts_when_something_was_removed_and_it_is_due() {
    let mut play = GcFixture::new();
    assert!((0..10).all(|_| play.look(&[]) == Transition::None), "nothing was removed");
    play.gc.has_garbage = true;
    assert_eq!(play.look(&[]), Transition::Mark);
    let mut play = GcFixture::new();
    play.gc.has_garbage = true;
    assert_eq!(play.look(&[]), Transition::None, "not yet");
    play.nodes.get_mut("s2").expect("there").full = true;
    assert_eq!(play.look(&[]), Transition::Mark, "a full store does not wait");
}

#[test]
fn what_retention_removes_is_collected_when_it_is_a_hundredth_of_the_store() {
    let after_hours = |garbage| interval(2 * HOUR, garbage, 1000 << 30).as_secs() / 3600;
    assert_eq!(after_hours(5 << 30), 4, "half of it in two hours");
    assert_eq!(after_hours(40 << 30), 0, "as often as the settings allow");
    assert_eq!((after_hours(1 << 20), after_hours(0)), (24, 24), "at least daily");

    let mut play = GcFixture::new();
    play.gc.waited = 5 * SECOND;
    play.gc.stage = GcStage::Marking;
    play.gc.layout = LayoutEpoch(1);
    for node in play.nodes.values_mut() {
        node.stored_bytes = 1000 << 20;
        node.progress.reclaimable_bytes = 1 << 20;
    }
    play.all_reach(CollectionStep::Mark);
    play.look(&[]);
    play.gc.stage = GcStage::Idle;
    play.gc.has_garbage = true;
    let waits = (0..60).take_while(|_| play.look(&[]) == Transition::None).count();
    assert_eq!(waits, 50, "a tenth of it came in 5 seconds");
    play.gc.ended = Some(play.now);
    play.gc.is_awaited = true;
    let waits = (0..60).take_while(|_| play.look(&[]) == Transition::None).count();
    assert_eq!(waits, 4, "an operator waits for the space");
}

#[test]
fn each_step_waits_for_all_nodes_and_the_last_one_for_backups() {
    let mut play = GcFixture::new();
    play.begin(7);
    play.reach("s1", CollectionStep::Mark);
    play.reach("s2", CollectionStep::Mark);
    assert_eq!((play.look(&[]), play.gc.stage.step()), (Transition::None, CollectionStep::Mark));
    play.reach("s3", CollectionStep::Mark);
    play.look(&[]);
    assert_eq!(play.gc.stage, GcStage::Condemning);
    play.reach("s1", CollectionStep::Condemn);
    assert_eq!(play.look(&[]), Transition::None);
    play.all_reach(CollectionStep::Condemn);
    assert_eq!(play.look(&[]), Transition::Wait);
    let attempt = || (JobId::random(), LeaseEpoch(1));
    let (one, other) = (attempt(), attempt());
    play.gc.stage = GcStage::Waiting(BTreeSet::from([one, other]));
    assert_eq!(play.look(&[one, other]), Transition::None);
    let next = (other.0, LeaseEpoch(2));
    assert_eq!(play.look(&[other, attempt()]), Transition::None);
    assert_eq!(play.look(&[next]), Transition::Sweep, "attempts that began later heard no yes");
    play.gc.stage = GcStage::Sweeping;
    play.all_reach(CollectionStep::Sweep);
    play.look(&[]);
    assert!(play.gc.is_idle());
}

#[test]
fn a_node_that_was_restarted_on_the_way_makes_it_begin_anew() {
    for stage in
        [GcStage::Condemning, GcStage::Waiting(BTreeSet::from([(JobId::random(), LeaseEpoch(1))]))]
    {
        let mut play = GcFixture::new();
        play.begin(7);
        play.all_reach(CollectionStep::Condemn);
        play.gc.stage = stage;
        play.nodes.get_mut("s3").expect("there").progress = rpc::CollectionProgress::default();
        assert_eq!(play.look(&[]), Transition::None);
        assert!(play.gc.is_idle());
        assert_eq!(play.look(&[]), Transition::Mark);
    }
}

#[test]
fn an_unusual_share_waits_for_an_operator() {
    let mut play = GcFixture::new();
    play.begin(7);
    play.all_reach(CollectionStep::Mark);
    let node = play.nodes.get_mut("s2").expect("there");
    node.progress.worst_permille = 101;
    node.progress.reclaimable_bytes = 2 << 30;
    for _ in 0..3 {
        play.look(&[]);
        assert_eq!(play.gc.stage, GcStage::Confirming(101, 2 << 30));
    }
    play.gc.is_confirmed = true;
    play.look(&[]);
    assert_eq!(play.gc.stage, GcStage::Condemning);
    // In a small store, even a large share needs no confirmation.
    let mut play = GcFixture::new();
    play.begin(8);
    play.all_reach(CollectionStep::Mark);
    play.nodes.get_mut("s1").expect("there").progress.worst_permille = 900;
    play.look(&[]);
    assert_eq!(play.gc.stage, GcStage::Condemning);
}

#[test]
fn gc_that_keeps_failing_lets_removals_pass_and_starts_over() {
    let mut play = GcFixture::new();
    play.begin(7);
    assert!(!play.gc.yield_to_removals(3600 * SECOND), "it is merely slow");
    play.gc.record_problem(play.now, Some("s1: a page cannot be read".to_owned()));
    assert!(!play.gc.yield_to_removals(play.now + 5 * SECOND), "it may recover");
    play.now += 60 * SECOND;
    assert!(play.gc.yield_to_removals(play.now) && play.gc.is_idle());
    let idle = (0..60).take_while(|_| play.look(&[]) == Transition::None).count();
    assert_eq!(idle, 9);
}

#[test]
fn a_full_store_looks_for_the_garbage_of_failed_backups_every_hour() {
    let mut play = GcFixture::new();
    assert_eq!(play.look(&[]), Transition::None);
    play.now += MAX_INTERVAL_WHEN_FULL;
    assert_eq!(play.look(&[]), Transition::None);
    play.nodes.get_mut("s2").expect("there").full = true;
    assert_eq!(play.look(&[]), Transition::Mark);
}
