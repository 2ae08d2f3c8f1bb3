//! The data with which an unplanned failover starts, and what it asks before it does.

use outrider_proto::ids::PointId;
use outrider_state::access::distrust::DistrustRequest;

use super::interference::assert_says;
use super::*;
use crate::standby::{start_point, witnesses};

impl Sites {
    fn next_point(&mut self) -> PointId {
        self.leader.w.now += 1_000;
        self.back_up_original();
        self.state().history(&key(1)).pop().expect("backed up").id
    }

    fn held_point(&self) -> PointId {
        self.state().standby_point(self.standby(1)).expect("it holds one").id
    }

    fn start_point(&self) -> Result<Option<PointId>, String> {
        start_point::by_default(self.state(), &self.live, &key(1)).map_err(|why| why.to_string())
    }

    fn lose_storage(&mut self) {
        self.live.storage_outage = vec!["s1".to_owned()];
    }

    /// The refusal after these answers of the cluster, or an empty text.
    fn verdict(&self, answers: &[&str]) -> String {
        let answers = Vec::from_iter(answers.iter().map(|kind| PlanItem::new(kind, "HV1")));
        let risk = witnesses::risk(self.state(), &self.live, &key(1), &answers);
        risk.map(|risk| risk.unless(false).unwrap_err().to_string()).unwrap_or_default()
    }

    fn count_questions(&mut self) -> usize {
        let live = &self.live;
        self.leader.decide(|_, cx| witnesses::questions(&key(1), live, cx)).len()
    }
}

#[test]
fn a_lagging_standby_gets_the_newest_point_unless_the_storage_is_lost() {
    let mut sites = Sites::backed_up();
    assert_eq!(sites.start_point(), Ok(None));

    let newest = sites.next_point();
    assert_eq!(sites.start_point(), Ok(Some(newest)));

    sites.lose_storage();
    assert_eq!(sites.start_point(), Ok(None));
}

#[test]
fn a_standby_whose_update_has_failed_starts_as_it_is() {
    let mut sites = Sites::backed_up();
    sites.next_point();
    sites.begin(Kind::Update, false);
    sites.run(only(1, Step::Update, Verdict::Fail));

    assert_eq!(sites.start_point(), Ok(None));
}

#[test]
fn a_doubt_about_the_newest_point_is_refused_while_there_is_a_choice() {
    let mut sites = Sites::backed_up();
    let held = sites.held_point();
    let newest = sites.next_point();
    sites.leave_unassessed();

    let refusal = sites.start_point().unwrap_err();
    for point in [held, newest] {
        assert_says(&refusal, &format!("--point {point}"));
    }

    let chosen = |point| start_point::for_choice(sites.state(), &sites.live, &key(1), point);
    assert_eq!([held, newest].map(chosen), [None, Some(newest)]);

    sites.lose_storage();
    assert_eq!(sites.start_point(), Ok(None));
}

#[test]
fn suspect_data_on_a_standby_is_replaced_or_else_refused() {
    let mut sites = Sites::backed_up();
    let sound = sites.held_point();
    let suspect = sites.next_point();
    sites.report(1, StandbyPhase::Ready);
    let domains = sites.state().domains_in_use().into_iter();
    let keys = domains.map(|old| (old, outrider_state::testing::domain())).collect();
    let since_ms = sites.state().points.get(&suspect).expect("listed").taken_ms;
    let request = DistrustRequest { host: "hv1".into(), since_ms, by: "ann".into(), keys };
    sites.leader.w.apply(Change::Distrust(Box::new(request)));
    assert_eq!(sites.start_point(), Ok(Some(sound)));

    sites.lose_storage();
    let refusal = sites.start_point().unwrap_err();
    for point in [sound, suspect] {
        assert_says(&refusal, &format!("--point {point}"));
    }
}

#[test]
fn a_point_that_lacks_a_disk_of_an_earlier_one_starts_only_by_its_id() {
    let mut sites = Sites::backed_up();
    let complete = sites.held_point();
    let (job, epoch) = sites.leader.w.leased(&key(1), "hv1");
    let mut proposal = sites.leader.w.proposal(job, epoch);
    proposal.omitted = vec![OmittedDisk::new("data", "data.img", "it is shared")];
    sites.leader.w.apply(Change::Commit(Box::new(proposal)));
    sites.report(1, StandbyPhase::Ready);

    assert_says(&sites.start_point().unwrap_err(), &format!("--point {complete}"));
}

#[test]
fn the_other_nodes_of_its_cluster_are_asked_about_an_original_whose_agent_is_away() {
    let mut sites = Sites::backed_up();
    sites.leader.w.apply(Change::HostIsNode { host: "hv2".into(), node: "HV2".into() });
    sites.live.attached.insert("hv2".into(), 1);
    assert_eq!((sites.count_questions(), sites.verdict(&[])), (0, String::new()));

    sites.live.attached.remove("hv1");
    assert_eq!(sites.count_questions(), 1);
    assert_eq!(sites.verdict(&[PlanItem::STOPPED]), "");
    assert_says(&sites.verdict(&[PlanItem::STOPPED, PlanItem::RUNNING]), "on node HV1");
    assert_says(&sites.verdict(&[]), "have not confirmed");
    assert_says(&sites.verdict(&[]), "--force accepts this");

    sites.leader.w.apply(Change::HostDown { host: "hv1".into() });
    assert_eq!(sites.verdict(&[]), "");
}

#[test]
fn a_site_that_is_wholly_lost_is_not_asked() {
    let mut sites = Sites::backed_up();
    sites.leader.w.apply(Change::HostIsNode { host: "hv2".into(), node: "HV2".into() });
    sites.live.attached.remove("hv1");

    assert_eq!((sites.count_questions(), sites.verdict(&[])), (0, String::new()));
}
