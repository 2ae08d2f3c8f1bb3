//! `outrider standby enable` and `edit`.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use outrider_api as api;
use outrider_client::Operator;
use outrider_proto::risk::Risk;
use outrider_proto::standby::DEFAULT_MAX_LAG_MS;
use outrider_settings::restore::switches::switch_choice;
use outrider_terminal::output::ListEdit;
use outrider_terminal::{CommandError, duration, output};

use super::millis;
use crate::connect::Connection;

const REPLACE: &str = "--replace";

#[derive(Debug, Args)]
pub(crate) struct PolicyArgs {
    /// Its name or id
    group: String,
    /// The standbys are spread over these hosts
    #[arg(long, value_name = "HOST")]
    to_host: Option<Vec<String>>,
    /// After a failover, connect what was connected to the switch OLD to NEW (* is any other)
    #[arg(long = "switch", value_name = "OLD=NEW", value_parser = switch_choice)]
    switches: Option<Vec<(String, String)>>,
    /// Create the standbys of VMs on the volume OLD in the folder NEW (* is any other); by default
    /// the host chooses
    #[arg(long = "volume", value_name = "OLD=NEW", value_parser = switch_choice)]
    volumes: Option<Vec<(String, String)>>,
    /// Raise an alarm if a standby lacks a recovery point for so long; at first an hour
    #[arg(long, value_parser = duration, value_name = "TIME")]
    max_lag: Option<Duration>,
    /// Test each standby at this interval
    #[arg(long, value_parser = duration, value_name = "TIME")]
    test_every: Option<Duration>,
    /// Start these VMs first, one after the other
    #[arg(long, value_delimiter = ',', value_name = "VM,VM")]
    start_order: Option<Vec<String>>,
    /// An isolated switch for tests. Without it, libvirt hosts make a network for each test
    #[arg(long, value_name = "SWITCH")]
    test_network: Option<String>,
    /// Drop the entries and, with `enable`, the options of the present policy that you do not repeat
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    connection: Connection,
}

impl PolicyArgs {
    pub(super) async fn enable(self) -> Result<api::StandbyList, CommandError> {
        let operator = self.connection.open()?;
        let (group, old) = self.current(&operator).await?;
        if let Some(old) = &old {
            self.accept_resets(old)?;
            self.accept_dropped(old)?;
        }

        let policy = self.applied_to(api::StandbyPolicy::default());
        Ok(operator.call(api::standby_calls::enable().of(&group), &policy).await?)
    }

    pub(super) async fn edit(self) -> Result<api::StandbyList, CommandError> {
        let operator = self.connection.open()?;
        let (group, old) = self.current(&operator).await?;
        let old = old.ok_or_else(|| {
            CommandError::refused(format!("there is no standby policy for a group {group:?}"))
                .hint("`outrider standby list` shows the policies, and `enable` creates one.")
        })?;

        self.accept_dropped(&old)?;

        let policy = self.applied_to(old);
        Ok(operator.call(api::standby_calls::enable().of(&group), &policy).await?)
    }

    /// A failover would connect a VM to another network than it did, or start it too early.
    fn accept_dropped(&self, old: &api::StandbyPolicy) -> Result<(), CommandError> {
        let new = self.applied_to(old.clone());
        let any_name: fn(&str) -> &str = |_| "";
        let mapped_name: fn(&str) -> &str = |pair| pair.split('=').next().unwrap_or(pair);

        let lists = [
            ("--to-host", old.hosts.clone(), new.hosts, any_name),
            ("--switch", pairs(&old.switches), pairs(&new.switches), mapped_name),
            ("--volume", pairs(&old.volumes), pairs(&new.volumes), mapped_name),
            ("--start-order", old.start_order.clone(), new.start_order, any_name),
        ];
        for (option, old, new, kind) in &lists {
            ListEdit { option, old, new, kind: *kind }.accept(REPLACE, self.replace)?;
        }
        Ok(())
    }

    /// Names the options that `edit` would have kept.
    fn accept_resets(&self, old: &api::StandbyPolicy) -> Result<(), CommandError> {
        let all = [
            ("--switch", self.switches.is_none() && !old.switches.is_empty()),
            ("--volume", self.volumes.is_none() && !old.volumes.is_empty()),
            ("--start-order", self.start_order.is_none() && !old.start_order.is_empty()),
            ("--max-lag", self.max_lag.is_none() && old.max_lag_ms != DEFAULT_MAX_LAG_MS),
            ("--test-every", self.test_every.is_none() && old.test_every_ms > 0),
            ("--test-network", self.test_network.is_none() && !old.test_network.is_empty()),
        ];
        let flags =
            Vec::from_iter(all.into_iter().filter_map(|(flag, is_reset)| is_reset.then_some(flag)));
        if flags.is_empty() {
            return Ok(());
        }

        let harm = format!(
            "the policy would lose its {}, because `enable` replaces all of it: use `outrider \
             standby edit`",
            flags.join(", ")
        );
        output::accept(Risk::new(harm, REPLACE), self.replace)
    }

    /// The name of the group, and its policy.
    async fn current(
        &self,
        operator: &Operator,
    ) -> Result<(String, Option<api::StandbyPolicy>), CommandError> {
        let by_id = operator.groups().await?.into_iter().find(|it| it.group_id == self.group);
        let name = by_id.map_or_else(|| self.group.clone(), |it| it.name);
        let policy = policy_of(&operator.standbys().await?, &name);
        Ok((name, policy))
    }

    fn applied_to(&self, old: api::StandbyPolicy) -> api::StandbyPolicy {
        api::StandbyPolicy {
            hosts: self.to_host.clone().unwrap_or(old.hosts),
            switches: self.switches.clone().map_or(old.switches, switch_map),
            volumes: self.volumes.clone().map_or(old.volumes, BTreeMap::from_iter),
            max_lag_ms: self.max_lag.map_or(old.max_lag_ms, millis),
            test_every_ms: self.test_every.map_or(old.test_every_ms, millis),
            start_order: self.start_order.clone().unwrap_or(old.start_order),
            test_network: self.test_network.clone().unwrap_or(old.test_network),
        }
    }
}

/// The clause that follows the name of its group.
pub(super) fn describe(policy: &api::StandbyPolicy) -> String {
    let api::StandbyPolicy { hosts, start_order: order, test_network: network, .. } = policy;
    let [lag, interval] = [policy.max_lag_ms, policy.test_every_ms].map(output::millis);
    let mut parts = vec![format!("has its standbys on {}", hosts.join(", "))];
    parts.extend(pairs(&policy.switches));
    parts.extend(pairs(&policy.volumes));
    parts.push(format!("may lag {lag}"));
    parts.extend((!order.is_empty()).then(|| format!("starts {} first", order.join(", "))));
    parts.extend((policy.test_every_ms > 0).then(|| format!("tests every {interval}")));
    parts.extend((!network.is_empty()).then(|| format!("tests on switch {network}")));
    parts.join("; ")
}

fn policy_of(list: &api::StandbyList, group: &str) -> Option<api::StandbyPolicy> {
    Some(list.policies.iter().find(|it| it.group == group)?.policy.clone())
}

/// The first choice for a switch counts, as in a restore.
pub(super) fn switch_map(choices: Vec<(String, String)>) -> BTreeMap<String, String> {
    let mut map = BTreeMap::new();
    for (from, to) in choices {
        map.entry(from).or_insert(to);
    }
    map
}

fn pairs(mappings: &BTreeMap<String, String>) -> Vec<String> {
    mappings.iter().map(|(from, to)| format!("{from}={to}")).collect()
}
