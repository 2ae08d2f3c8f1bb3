use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// Storage nodes that complete every step at once.
struct Play {
    collecting: Collecting,
    nodes: BTreeMap<String, Node>,
    now: Duration,
}

impl Play {
    fn new() -> Self {
        let node = || Node { attached: true, version: VERSION, ..Node::default() };
        let nodes = ["s1", "s2", "s3"].map(|name| (name.to_owned(), node())).into();
        Self { collecting: Collecting::default(), nodes, now: SECOND }
    }

    fn look(&mut self, running: &[Attempt]) -> Next {
        self.now += SECOND;
        let config = RetentionConfig { collect_every: 5 * SECOND, ..RetentionConfig::default() };
        let unfinished = |attempt: &Attempt| running.contains(attempt);
        self.collecting.look(self.now, &self.nodes, LayoutEpoch(1), &config, unfinished)
    }

    /// Starts a collection as the leader does.
    fn begin(&mut self, number: u64) {
        self.collecting = Collecting {
            stage: Stage::Marking,
            number,
            layout: LayoutEpoch(1),
            ..Collecting::default()
        };
    }

    fn reach(&mut self, name: &str, step: CollectionStep) {
        let node = self.nodes.get_mut(name).expect("there");
        node.progress.collection = self.collecting.number;
        node.progress.reached = step.into();
    }

    fn all_reach(&mut self, step: CollectionStep) {
        ["s1", "s2", "s3"].iter().for_each(|name| self.reach(name, step));
    }
}

#[test]
fn a_collection_begins_when_something_was_removed_and_it_is_time() {
    let mut play = Play::new();
    assert!((0..10).all(|_| play.look(&[]) == Next::Nothing), "nothing was removed");
    play.collecting.wanted = true;
    assert_eq!(play.look(&[]), Next::Begin);
    let mut play = Play::new();
    play.collecting.wanted = true;
    assert_eq!(play.look(&[]), Next::Nothing, "not yet");
    play.nodes.get_mut("s2").expect("there").full = true;
    assert_eq!(play.look(&[]), Next::Begin, "a full store does not wait");
}

#[test]
fn what_retention_removes_is_collected_when_it_is_a_hundredth_of_the_store() {
    const HOUR: Duration = Duration::from_secs(3600);
    let after_hours = |garbage| interval(2 * HOUR, garbage, 1000 << 30).as_secs() / 3600;
    assert_eq!(after_hours(5 << 30), 4, "half of it in two hours");
    assert_eq!(after_hours(40 << 30), 0, "as often as the settings allow");
    assert_eq!((after_hours(1 << 20), after_hours(0)), (24, 24), "at least daily");

    let mut play = Play::new();
    play.collecting.waited = 5 * SECOND;
    play.collecting.stage = Stage::Marking;
    play.collecting.layout = LayoutEpoch(1);
    for node in play.nodes.values_mut() {
        node.stored_bytes = 1000 << 20;
        node.progress.reclaimable_bytes = 1 << 20;
    }
    play.all_reach(CollectionStep::Mark);
    play.look(&[]);
    play.collecting.stage = Stage::Idle;
    play.collecting.wanted = true;
    let waits = (0..60).take_while(|_| play.look(&[]) == Next::Nothing).count();
    assert_eq!(waits, 50, "a tenth of it came in 5 seconds");
    play.collecting.ended = Some(play.now);
    play.collecting.awaited = true;
    let waits = (0..60).take_while(|_| play.look(&[]) == Next::Nothing).count();
    assert_eq!(waits, 4, "an operator waits for the space");
}

#[test]
fn each_step_waits_for_all_nodes_and_the_last_one_for_backups() {
    let mut play = Play::new();
    play.begin(7);
    play.reach("s1", CollectionStep::Mark);
    play.reach("s2", CollectionStep::Mark);
    assert_eq!(
        (play.look(&[]), play.collecting.stage.step()),
        (Next::Nothing, CollectionStep::Mark)
    );
    play.reach("s3", CollectionStep::Mark);
    play.look(&[]);
    assert_eq!(play.collecting.stage, Stage::Condemning);
    play.reach("s1", CollectionStep::Condemn);
    assert_eq!(play.look(&[]), Next::Nothing);
    play.all_reach(CollectionStep::Condemn);
    assert_eq!(play.look(&[]), Next::Ask);
    let attempt = || (JobId::random(), LeaseEpoch(1));
    let (one, other) = (attempt(), attempt());
    play.collecting.stage = Stage::Waiting(BTreeSet::from([one, other]));
    assert_eq!(play.look(&[one, other]), Next::Nothing);
    let next = (other.0, LeaseEpoch(2));
    assert_eq!(play.look(&[other, attempt()]), Next::Nothing);
    assert_eq!(play.look(&[next]), Next::Sweep, "attempts that began later heard no yes");
    play.collecting.stage = Stage::Sweeping;
    play.all_reach(CollectionStep::Sweep);
    play.look(&[]);
    assert!(play.collecting.is_idle());
}

#[test]
fn a_node_that_was_restarted_on_the_way_makes_it_begin_anew() {
    for stage in
        [Stage::Condemning, Stage::Waiting(BTreeSet::from([(JobId::random(), LeaseEpoch(1))]))]
    {
        let mut play = Play::new();
        play.begin(7);
        play.all_reach(CollectionStep::Condemn);
        play.collecting.stage = stage;
        play.nodes.get_mut("s3").expect("there").progress = rpc::CollectionProgress::default();
        assert_eq!(play.look(&[]), Next::Nothing);
        assert!(play.collecting.is_idle());
        assert_eq!(play.look(&[]), Next::Begin);
    }
}

#[test]
fn an_unusual_share_waits_for_an_operator() {
    let mut play = Play::new();
    play.begin(7);
    play.all_reach(CollectionStep::Mark);
    let node = play.nodes.get_mut("s2").expect("there");
    node.progress.worst_permille = 101;
    node.progress.reclaimable_bytes = 2 << 30;
    for _ in 0..3 {
        play.look(&[]);
        assert_eq!(play.collecting.stage, Stage::Confirming(101, 2 << 30));
    }
    play.collecting.confirmed = true;
    play.look(&[]);
    assert_eq!(play.collecting.stage, Stage::Condemning);
    // In a small store, even a large share needs no confirmation.
    let mut play = Play::new();
    play.begin(8);
    play.all_reach(CollectionStep::Mark);
    play.nodes.get_mut("s1").expect("there").progress.worst_permille = 900;
    play.look(&[]);
    assert_eq!(play.collecting.stage, Stage::Condemning);
}

#[test]
fn a_collection_that_keeps_failing_lets_removals_pass_and_starts_over() {
    let mut play = Play::new();
    play.begin(7);
    assert!(!play.collecting.yield_to_removals(3600 * SECOND), "it is merely slow");
    play.collecting.note(play.now, Some("s1: a page cannot be read".to_owned()));
    assert!(!play.collecting.yield_to_removals(play.now + 5 * SECOND), "it may recover");
    play.now += 60 * SECOND;
    assert!(play.collecting.yield_to_removals(play.now) && play.collecting.is_idle());
    let idle = (0..60).take_while(|_| play.look(&[]) == Next::Nothing).count();
    assert_eq!(idle, 9);
}

#[test]
fn a_full_store_looks_for_the_garbage_of_failed_backups_every_hour() {
    let mut play = Play::new();
    assert_eq!(play.look(&[]), Next::Nothing);
    play.now += ROUTINE_WHEN_FULL;
    assert_eq!(play.look(&[]), Next::Nothing);
    play.nodes.get_mut("s2").expect("there").full = true;
    assert_eq!(play.look(&[]), Next::Begin);
}
