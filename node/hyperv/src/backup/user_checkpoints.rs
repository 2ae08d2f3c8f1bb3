//! Checkpoints that administrators made: the tree to which a recovery checkpoint is attached.
//!
//! A user checkpoint is identified by its type, `Snapshot:Realized`, and its predecessor by its
//! `Parent`. Recovery checkpoints of any product are skipped: a checkpoint that follows one of them
//! is attached to that one's parent.

use std::collections::HashMap;

use outrider_hypervisor::history::CheckpointHistory;
use outrider_hypervisor::{Checkpoint, HypervisorError, UserCheckpoint, UserCheckpoints};
use outrider_proto::ids::{CheckpointId, VmGuid};
use outrider_wmi::{Object, Value};

use super::checkpoint::checkpoint;
use crate::wql::{SETTINGS, literal};
use crate::{HyperV, wql};

/// VirtualSystemType of a checkpoint that an administrator made.
pub(crate) const USER_CHECKPOINT: &str = "Microsoft:Hyper-V:Snapshot:Realized";
/// More than Hyper-V allows (50); bounds the loop if the answer is invalid.
const MAX_CHECKPOINTS: usize = 1024;

impl HyperV {
    pub(crate) async fn tree_at(
        &self,
        vm: VmGuid,
        at: &Checkpoint,
    ) -> Result<UserCheckpoints, HypervisorError> {
        let wql = format!(
            "SELECT * FROM {SETTINGS} WHERE VirtualSystemIdentifier={}",
            literal(&wql::guid(vm.0))
        );
        let mut found = self.provider.query("list the user checkpoints of a VM", &wql).await?;
        found.retain(|o| o.str("VirtualSystemType").is_some_and(|t| t.contains(":Snapshot:")));
        Ok(tree(&found, at.id))
    }

    /// The part of a disk's history that Hyper-V reports for the whole VM.
    pub(crate) async fn history_at(
        &self,
        vm: VmGuid,
        at: &Checkpoint,
    ) -> Result<CheckpointHistory, HypervisorError> {
        let UserCheckpoints { all, current } = self.tree_at(vm, at).await?;
        if all.is_empty() {
            return Ok(CheckpointHistory::default());
        }
        let find = |id: CheckpointId| all.iter().find(|c| c.checkpoint.id == id);
        let ancestors = std::iter::successors(current.and_then(find), |c| c.parent.and_then(find));
        let ancestors: Vec<CheckpointId> = ancestors.map(|c| c.checkpoint.id).collect();
        let branches =
            all.iter().map(|c| c.checkpoint.id).filter(|id| !ancestors.contains(id)).collect();
        let doing = "find the checkpoint that was applied last";
        let applied = self
            .provider
            .associated(doing, &wql::vm_path(vm), "Msvm_LastAppliedSnapshot", SETTINGS)
            .await?;
        let mut applied = applied.iter().filter_map(wql::settings_guid).map(CheckpointId);
        let applied = applied.find(|id| find(*id).is_some());
        Ok(CheckpointHistory { applied, branches, ..CheckpointHistory::default() })
    }
}

/// The user checkpoints among a VM's checkpoints, parents first, and the one that `at` follows.
fn tree(settings: &[Object], at: CheckpointId) -> UserCheckpoints {
    let id = |o: &Object| wql::settings_guid(o).map(CheckpointId);
    let is_user = |o: &Object| o.str("VirtualSystemType") == Some(USER_CHECKPOINT);
    let by_id: HashMap<CheckpointId, &Object> =
        settings.iter().filter_map(|o| Some((id(o)?, o))).collect();
    let followed = |of: &Object| {
        let mut next = parent(of);
        for _ in 0..MAX_CHECKPOINTS {
            let settings = by_id.get(&next?)?;
            if is_user(settings) {
                return next;
            }
            next = parent(settings);
        }
        None
    };
    let mut left: Vec<UserCheckpoint> = settings
        .iter()
        .filter(|o| is_user(o))
        .filter_map(|o| {
            Some(UserCheckpoint {
                checkpoint: checkpoint(o)?,
                parent: followed(o),
                notes: notes(o),
                created_unix_ms: o.unix_ms("CreationTime").unwrap_or(0),
                automatic: o.bool("IsAutomaticSnapshot").unwrap_or(false),
                saved_state: o.bool("IsSaved").unwrap_or(false),
            })
        })
        .collect();
    left.sort_by_key(|c| (c.created_unix_ms, c.checkpoint.id));
    let mut all: Vec<UserCheckpoint> = Vec::with_capacity(left.len());
    // Parents first. Checkpoints in a cycle, which a valid tree does not have, are omitted.
    loop {
        let placed = |id: CheckpointId| all.iter().any(|c| c.checkpoint.id == id);
        let Some(next) = left.iter().position(|c| c.parent.is_none_or(placed)) else { break };
        all.push(left.remove(next));
    }
    let current = by_id.get(&at).and_then(|settings| followed(settings));
    UserCheckpoints { current: current.filter(|c| all.iter().any(|a| a.checkpoint.id == *c)), all }
}

/// The checkpoint that the settings name as their parent, by object path.
fn parent(settings: &Object) -> Option<CheckpointId> {
    let instance = wql::instance_id_of(settings.str("Parent")?)?;
    let guid = instance.strip_prefix("Microsoft:")?.split('\\').next()?;
    Some(CheckpointId(guid.parse().ok()?))
}

fn notes(settings: &Object) -> String {
    let lines: Vec<&str> = settings.array("Notes").iter().filter_map(Value::as_str).collect();
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    fn settings(n: u8, kind: &str, parent: Option<u8>) -> Object {
        let path = |n: u8| format!(r#"{SETTINGS}.InstanceID="Microsoft:{}""#, wql::guid(guid(n)));
        let object = Object::new(SETTINGS, path(n))
            .with("InstanceID", format!("Microsoft:{}", wql::guid(guid(n))))
            .with("VirtualSystemType", format!("Microsoft:Hyper-V:Snapshot:{kind}"))
            .with("ElementName", format!("cp{n}"))
            .with("CreationTime", format!("202401010000{n:02}.000000+060"));
        match parent {
            Some(parent) => object.with("Parent", path(parent)),
            None => object,
        }
    }

    fn guid(n: u8) -> Uuid {
        Uuid::from_bytes([n; 16])
    }

    fn id(n: u8) -> CheckpointId {
        CheckpointId(guid(n))
    }

    #[test]
    fn branches_come_parents_first_and_recovery_checkpoints_are_passed_over() {
        // 1 <- 2 <- recovery 9 <- 3, and 1 <- 4 <- Outrider's recovery 8.
        let found = [
            settings(3, "Realized", Some(9)),
            settings(9, "Recovery", Some(2)),
            settings(2, "Realized", Some(1)),
            settings(8, "Recovery", Some(4)),
            settings(4, "Realized", Some(1)),
            settings(1, "Realized", None),
        ];
        let tree = tree(&found, id(8));
        let shape: Vec<_> = tree.all.iter().map(|c| (c.checkpoint.id, c.parent)).collect();
        let expected = [(1, None), (2, Some(1)), (3, Some(2)), (4, Some(1))];
        assert_eq!(shape, expected.map(|(n, p)| (id(n), p.map(id))));
        assert_eq!(tree.current, Some(id(4)));
        assert_eq!(tree.all[0].created_unix_ms, 1_704_063_601_000, "one hour east of UTC");
    }

    #[test]
    fn odd_trees_end_and_lose_what_has_no_place() {
        let circle = [settings(1, "Realized", Some(2)), settings(2, "Realized", Some(1))];
        assert_eq!(tree(&circle, id(1)), UserCheckpoints::default());
        let recovery = [settings(1, "Recovery", Some(2)), settings(2, "Recovery", Some(1))];
        assert_eq!(tree(&recovery, id(1)), UserCheckpoints::default());
        // A parent that no longer exists is ignored.
        let orphan = [settings(3, "Realized", Some(7)), settings(8, "Recovery", Some(3))];
        let tree = tree(&orphan, id(8));
        assert_eq!((tree.all.len(), tree.all[0].parent, tree.current), (1, None, Some(id(3))));
    }
}
