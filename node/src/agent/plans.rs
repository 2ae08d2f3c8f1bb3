//! The plans about which the leader is asking this host.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use outrider_hypervisor::Backend;
use tokio::time::Instant;

use crate::restore::PlanReadings;

/// The leader does not say when a plan has ended. One that goes on after this reads the host again.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Beyond this number, the plan with the oldest question is forgotten.
const MAX_PLANS: usize = 8;

/// The plans of one stream. Another leader uses the same numbers for other plans.
#[derive(Default)]
pub(super) struct OpenPlans(HashMap<u64, OpenPlan>);

struct OpenPlan {
    readings: Arc<PlanReadings>,
    asked_at: Instant,
}

impl OpenPlans {
    /// `None` for the number 0, which stands for a question outside a plan, such as that of a job.
    pub(super) fn readings(&mut self, number: u64, host: &Backend) -> Option<Arc<PlanReadings>> {
        if number == 0 {
            return None;
        }

        let known_readings = self.0.remove(&number).map(|plan| plan.readings);
        let readings = known_readings.unwrap_or_else(|| PlanReadings::new(host));

        if self.0.len() >= MAX_PLANS
            && let Some((&oldest, _)) = self.0.iter().min_by_key(|(_, plan)| plan.asked_at)
        {
            self.0.remove(&oldest);
        }
        self.0.insert(number, OpenPlan { readings: readings.clone(), asked_at: Instant::now() });
        Some(readings)
    }

    pub(super) fn forget_idle(&mut self) {
        self.0.retain(|_, plan| plan.asked_at.elapsed() < IDLE_TIMEOUT);
    }
}
