//! Removes checkpoints: exports, filters, scratch files. Their bitmaps remain.

use std::time::Duration;

use outrider_proto::ids::CheckpointId;
use tokio::time::Instant;

use crate::checkpoint::Checkpoints;
use crate::checkpoint::exports::{self, export_ids};
use crate::inventory::machine::Machine;
use crate::monitor::blocks::BlockDisk;
use crate::monitor::commands;
use crate::monitor::qmp::QmpError;
use crate::names::{self, NodeRole};

/// Timeout for the removal of an export.
const EXPORT_REMOVAL_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl Checkpoints {
    /// Removes a checkpoint from between the guest and its disks; its bitmaps remain. Missing parts
    /// are not an error.
    pub(crate) async fn remove(&self, machine: &Machine, id: CheckpointId) -> Result<(), QmpError> {
        self.remove_named(machine, &names::digits(id)).await
    }

    async fn remove_named(&self, machine: &Machine, digits: &str) -> Result<(), QmpError> {
        let qmp = &machine.qmp;
        let of_this = |name: &str| names::parse_node(name).is_some_and(|(_, _, d)| d == digits);
        let devices: Vec<BlockDisk> =
            machine.disks().await?.into_iter().filter(|d| of_this(&d.root)).collect();
        let exports: Vec<String> = export_ids(qmp)
            .await?
            .into_iter()
            .filter(|e| {
                names::parse_export(e).is_some_and(|(_, id, _)| names::digits(id) == digits)
            })
            .collect();
        let mut failure = None;
        let ends = exports.iter().map(|export| commands::block_export_del(export));
        for answer in qmp.execute_all(ends.collect()).await {
            failure = failure.or(answer.err());
        }
        self.exports_gone(machine, &exports).await?;
        let mut nodes = self.nodes_of(machine, &of_this).await?;
        nodes.sort();
        let (access, below): (Vec<_>, Vec<_>) =
            nodes.into_iter().partition(|(kind, _)| *kind == NodeRole::Access);
        // While a filter is being read through, it blocks other writes to the disk. So remove the
        // reading node first, then reconnect the device to its disk, then remove the filter.
        let delete = |(_, name): (NodeRole, String)| commands::blockdev_del(&name);
        let mut batch: Vec<_> = access.into_iter().map(delete).collect();
        batch.extend(devices.iter().map(|disk| commands::set_drive(&disk.device, &disk.base)));
        batch.extend(below.into_iter().map(delete));
        for answer in qmp.execute_all(batch).await {
            failure = failure.or(answer.err());
        }
        if let Err(e) = self.close_scratch(machine, &of_this).await {
            tracing::debug!(vm = machine.name, error = %e, "cannot take the scratch files' descriptors back from QEMU");
        }
        exports::stop_if_idle(machine).await?;
        // An error matters only if nodes are left.
        let left = self.nodes_of(machine, &of_this).await?;
        match failure {
            Some(failure) if !left.is_empty() => Err(failure),
            _ => {
                machine.set_has_checkpoint(false);
                Ok(())
            }
        }
    }

    /// Outrider's nodes that belong to no complete checkpoint. A filter among them still copies the
    /// guest's data, and prevents migrations.
    pub(crate) async fn stray_nodes(&self, machine: &Machine) -> Result<Vec<String>, QmpError> {
        let complete = self.list(machine).await?;
        let kept: Vec<String> = complete.iter().map(|open| names::digits(open.id)).collect();

        let is_stray = |name: &str| {
            names::parse_node(name)
                .is_some_and(|(_, _, digits)| kept.iter().all(|other| other != digits))
        };
        let nodes = self.nodes_of(machine, &is_stray).await?;
        Ok(nodes.into_iter().map(|(_, name)| name).collect())
    }

    async fn nodes_of(
        &self,
        machine: &Machine,
        wanted: &(dyn Fn(&str) -> bool + Sync),
    ) -> Result<Vec<(NodeRole, String)>, QmpError> {
        let nodes = machine.nodes().await?;
        let names = nodes.iter().map(|node| node.node_name.as_str());
        let ours = names.filter(|n| wanted(n));
        Ok(ours.filter_map(|n| Some((names::parse_node(n)?.0, n.to_owned()))).collect())
    }

    pub(crate) async fn exports_gone(
        &self,
        machine: &Machine,
        wanted: &[String],
    ) -> Result<(), QmpError> {
        let until = Instant::now() + EXPORT_REMOVAL_TIMEOUT;
        loop {
            let left = export_ids(&machine.qmp).await?;
            if !left.iter().any(|id| wanted.contains(id)) || Instant::now() >= until {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn close_scratch(
        &self,
        machine: &Machine,
        wanted: &(dyn Fn(&str) -> bool + Sync),
    ) -> Result<(), QmpError> {
        for set in machine.qmp.execute(commands::query_fdsets()).await? {
            if set.fds.first().is_some_and(|fd| wanted(&fd.opaque)) {
                machine.qmp.execute(commands::remove_fd(set.fdset_id)).await?;
            }
        }
        Ok(())
    }

    /// Removes Outrider's nodes, exports and bitmap copies, except those of the checkpoints in
    /// `whole`.
    pub(crate) async fn remove_incomplete(
        &self,
        machine: &Machine,
        whole: &[CheckpointId],
    ) -> Result<usize, QmpError> {
        let kept: Vec<String> = whole.iter().map(|id| names::digits(*id)).collect();
        let nodes = machine.nodes().await?;
        let nodes = nodes.iter().map(|node| node.node_name.as_str());
        let mut found: Vec<String> =
            nodes.filter_map(|n| Some(names::parse_node(n)?.2.to_owned())).collect();
        found.sort();
        found.dedup();
        found.retain(|digits| !kept.contains(digits));
        for digits in &found {
            self.remove_named(machine, digits).await?;
        }
        Ok(found.len())
    }
}
