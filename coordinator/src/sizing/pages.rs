//! What one page of a list costs in a generated state.

use std::collections::BTreeSet;
use std::hint::black_box;
use std::time::{Duration, Instant};

use outrider_api as api;
use outrider_settings::retention::RetentionRule;
use outrider_state::State;
use outrider_state::offsite::{CopyPolicy, OffsiteCopy, Target};
use outrider_state::points::sequence::PageRequest;

use super::MadeUp;
use crate::api::operator::{page_of_copies, recovery_point};

const PAGE_SIZE: usize = 1_000;
/// The shortest time of so many counts, because other work on the machine only adds to it.
const REPETITIONS: usize = 9;
const POLICY: &str = "daily";

/// Times to make the first page of a list, without sending it.
#[derive(Debug, Clone, Copy)]
pub struct PageCosts {
    pub points: Duration,
    /// For a user who is scoped to one group.
    pub scoped_points: Duration,
    /// Of a target that has a copy of each point.
    pub copies: Duration,
}

impl MadeUp {
    #[must_use]
    pub fn page_costs(&self) -> PageCosts {
        let state = &self.0;
        let scope = BTreeSet::from_iter(state.groups.keys().next().copied());
        let target = target_with_all_points(state);
        let query = api::OffsitePointQuery { limit: Some(PAGE_SIZE), ..Default::default() };

        PageCosts {
            points: shortest_time(|| page_of_points(state)),
            scoped_points: shortest_time(|| page_of_points(&state.excerpt(&scope))),
            copies: shortest_time(|| page_of_copies(state, &target, &query).ok()),
        }
    }
}

fn page_of_points(state: &State) -> Vec<api::RecoveryPoint> {
    let page = state.points.page(None, PageRequest { limit: PAGE_SIZE, ..PageRequest::default() });

    page.points.iter().map(|point| recovery_point(state, point)).collect()
}

fn target_with_all_points(state: &State) -> Target {
    let mut target = Target::default();
    let mut policy = CopyPolicy::default();
    policy.settings.keep = RetentionRule { daily: 30, ..RetentionRule::default() };
    target.policies.insert(POLICY.to_owned(), policy);

    let repository = target.repositories.entry(String::new()).or_default();
    for point in state.points.values() {
        let copy = OffsiteCopy {
            vm_name: point.vm_name.clone(),
            policies: [POLICY.to_owned()].into(),
            ..OffsiteCopy::new(point.vm.clone(), point.manifest, point.taken_ms)
        };
        repository.copies.insert(point.id, copy);
    }
    target
}

fn shortest_time<Page>(make_page: impl Fn() -> Page) -> Duration {
    let times = (0..REPETITIONS).map(|_| {
        let began = Instant::now();
        black_box(make_page());
        began.elapsed()
    });

    times.min().unwrap_or_default()
}
