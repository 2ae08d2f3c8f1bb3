//! The options of `group create`, `edit` and `preview`: the shared settings, and what only the command
//! line does with them.

use std::time::Duration;

use clap::Args;
use jiff::tz::TimeZone;
use outrider_api as api;
use outrider_settings::group::GroupSettings;
use outrider_settings::policy::BackupPolicy;
use outrider_terminal::CommandError;

#[derive(Debug, Args)]
pub(crate) struct GroupOptions {
    /// How often to back up; 0s for on request only
    #[arg(long, value_parser = outrider_terminal::duration, value_name = "TIME", conflicts_with = "rules")]
    every: Option<Duration>,
    #[command(flatten)]
    pub(super) settings: GroupSettings,
}

impl GroupOptions {
    /// `group`: the group as it is; `None` for a new one.
    pub(super) fn into_settings(
        mut self,
        group: Option<&api::Group>,
    ) -> Result<GroupSettings, CommandError> {
        self.check_test_restores(group.map(|group| &group.policy))?;

        if self.settings.schedule.zone.is_none() && self.needs_zone(group) {
            self.settings.schedule.zone = TimeZone::system().iana_name().map(str::to_owned);
        }
        if let Some(every) = self.every {
            let rule =
                (!every.is_zero()).then(|| format!("every {}", humantime::format_duration(every)));
            self.settings.schedule.rules = Some(vec![rule.unwrap_or_default()]);
        }
        Ok(self.settings)
    }

    /// Checks that the options can apply to one VM of a group alone.
    pub(super) fn check_for_one_vm(&self) -> Result<(), CommandError> {
        let policy = &self.settings.policy;
        if policy.is_empty() {
            return Err(CommandError::usage("--only-for needs an option of the policy")
                .hint("For example --minimum crash."));
        }
        if !policy.prove.is_empty() {
            return Err(CommandError::usage("test restores are set for the whole group")
                .hint("Leave --only-for out, or put the VM into a group of its own."));
        }
        Ok(())
    }

    /// Refuses details of test restores that would never run.
    fn check_test_restores(&self, policy: Option<&BackupPolicy>) -> Result<(), CommandError> {
        let changes = &self.settings.policy.prove;
        let has_details =
            changes.host.is_some() || changes.folder.is_some() || changes.how.is_some();
        let every_ms = changes.every_ms.or_else(|| Some(policy?.prove.as_ref()?.every_ms));
        if has_details && changes.after_backup != Some(true) && every_ms.unwrap_or(0) == 0 {
            return Err(CommandError::usage("the group makes no test restores").hint(
                "Set how often with --test-restore-every, for example --test-restore-every 30d.",
            ));
        }
        Ok(())
    }

    /// Whether the group gets this machine's time zone. The zone also decides where the days of
    /// retention begin, so an existing group gets it only with its first local times.
    fn needs_zone(&self, group: Option<&api::Group>) -> bool {
        let schedule = &self.settings.schedule;
        let lists = [&schedule.hours, &schedule.blackouts, &schedule.first_full_hours];
        let is_local = lists.into_iter().flatten().flatten().any(|text| !text.is_empty())
            || schedule.rules.iter().flatten().any(|rule| rule.contains(':'));
        match group {
            Some(group) => group.zone.is_empty() && group.schedule.is_none() && is_local,
            None => is_local || self.every.is_some() || schedule.rules.is_some(),
        }
    }
}
