//! The restores that give a failback its original. Pure.

use std::collections::BTreeSet;

use outrider_state::jobs::{NewJob, Restore, RestoreOptions, RestorePurpose, Work};
use outrider_state::points::Point;

use super::steps::CurrentStep;
use crate::restores::{self, HostFacts, PlanInputs, RestoreIntent, RestoreSpec};

impl CurrentStep<'_> {
    /// Asks the restore planner for the job that rebuilds a lost original.
    pub(super) fn rebuild(&self) -> Result<NewJob, String> {
        let state = self.cx.state;
        let inputs = PlanInputs {
            state,
            live: self.live,
            facts: &HostFacts::default(),
            scope: &BTreeSet::new(),
            now_ms: self.cx.now.unix_ms,
        };
        let planned = restores::plan(inputs, &[self.rebuild_intent()?], 0).vms.remove(0);

        // What a single restore only warns of does not stop a failback either.
        let findings = &planned.findings;
        let obstacle = findings.obstacles.iter().find(|text| !findings.warnings.contains(text));
        let job = planned.job(None, self.cx.ids).filter(|_| obstacle.is_none());
        let job = job.ok_or_else(|| {
            let why = obstacle.or(findings.remarks.first()).map_or("", String::as_str);
            format!("the original cannot be restored: {why}")
        })?;

        Ok(NewJob { group: state.group_of(self.original).map(|(id, _)| id), ..job })
    }

    /// Restores the standby's last backup in the place of the original. Only the stored steps of a
    /// failback of 0.3 have this.
    pub(super) fn replace_original(&self, host: &str) -> Result<Work, String> {
        let point = self.point(None)?;
        let replaced = self.operation.earlier_point.and_then(|id| self.cx.state.points.get(&id));
        let replaced = replaced.ok_or("the backup of the original was deleted")?;
        if replaced.domain != point.domain {
            let why = "the original and the standby were backed up with different keys: put them \
                       into the same group";
            return Err(why.into());
        }

        let options = RestoreOptions {
            keep_guid: true,
            overwrite: true,
            original_manifest: Some(replaced.manifest),
            ..RestoreOptions::default()
        };
        let name = self.standby.name.clone();
        let copy = Restore::copy(point.id, point.manifest, host.to_owned(), name);
        Ok(Work::Restore(Box::new(Restore { options, ..copy })))
    }

    /// The original's last definition, or else that of the standby, with the newest data that fits.
    fn rebuild_intent(&self) -> Result<RestoreIntent, String> {
        let Self { original, standby, operation, live, .. } = *self;
        let state = self.cx.state;

        let history = standby.active().map(|active| state.history(active)).unwrap_or_default();
        let newest = history.last().copied();
        let own = history.iter().copied().rfind(|point| point.origin() == original);
        let definition = own.or(state.latest(original)).or(newest);
        let definition =
            definition.ok_or("the VM has no recovery point: back it up, and try again")?;
        let data = newest.filter(|point| fits(point, definition)).unwrap_or(definition);

        let switches = operation.options.switches.iter();
        let options = RestoreOptions {
            keep_guid: Some(definition.origin()) != standby.active(),
            discard_saved_state: true,
            switches: switches.map(|switch| (switch.from.clone(), switch.to.clone())).collect(),
            original_manifest: Some(definition.manifest),
            ..RestoreOptions::default()
        };
        let hosts = vec![operation.options.to_host.clone()];
        let spec = RestoreSpec { pins_point: true, hosts, options, ..RestoreSpec::plain() };

        // The point is in the history of the standby, which keeps running.
        Ok(RestoreIntent {
            instance: original.clone(),
            purpose: RestorePurpose::Recover,
            name: standby.name.clone(),
            ..RestoreIntent::new(state, live, data, spec)
        })
    }
}

/// A definition has no place for disks that the standby has gained.
fn fits(data: &Point, definition: &Point) -> bool {
    let slots = data.disks.iter().map(|disk| &disk.slot);

    data.domain == definition.domain && slots.eq(definition.disks.iter().map(|disk| &disk.slot))
}
