//! Admits a storage node only when the state includes all state backups and keys on it.
//!
//! A node without a session gets no layout, no ticket key and no order to remove anything. So a
//! leader whose state is old, empty or foreign cannot harm what such a node holds.

use std::collections::BTreeMap;

use outrider_control::alarm::{Alarm, Code};
use outrider_process::causes::with_causes;
use outrider_proto::layout::StorageNode;
use outrider_state::State;

use super::{AttachError, Leader};
use crate::state_backups::nodes::Nodes;

const RECOVER: &str = "stop the coordinators, move their data_dir away, and run `outrider coordinator recover --kit FILE --config \
                       coordinator.toml` on one of them";

/// Why a storage node is not admitted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Objection {
    /// It holds something that the state lacks, and that has not been taken over yet.
    Ahead,
    /// Its state backups have other first keys, and prevail.
    Foreign,
    /// It has followed coordinators of a later generation.
    Recovered,
    /// Its newest state backup cannot be opened, for this reason.
    Sealed(String),
    /// The leader cannot read from it, for this reason. It counts as offline.
    Unreachable(String),
}

impl Objection {
    /// Whether the node shows that the state may be wrong.
    fn contests(&self) -> bool {
        !matches!(self, Self::Unreachable(_))
    }

    /// What is wrong with a node, and what to do.
    fn describe(&self, node: &str) -> (String, String) {
        match self {
            Self::Ahead => (
                format!(
                    "storage node {node} holds a state backup or keys that the coordinators have not taken over yet"
                ),
                format!(
                    "keep the node running, and run this release on all coordinators; if that does not help, {RECOVER}"
                ),
            ),
            Self::Foreign => (
                format!(
                    "this fabric exists: storage node {node} holds its backups, and the coordinators lost their state and began anew"
                ),
                RECOVER.to_owned(),
            ),
            Self::Recovered => (
                format!(
                    "storage node {node} has followed recovered coordinators, and the state of these ones does not come from that recovery"
                ),
                format!(
                    "if the recovered coordinators run, stop these, move their data_dir away, and add them with `outrider coordinator \
                     add`; if not, {RECOVER}"
                ),
            ),
            Self::Sealed(why) => (
                format!("the newest state backup on storage node {node} cannot be opened: {why}"),
                format!(
                    "run the newest release that the fabric has run; if `kek_file` was replaced, move that away, too, then {RECOVER}"
                ),
            ),
            Self::Unreachable(why) => (
                format!("the leader cannot read the state backups on storage node {node}: {why}"),
                "start the node, and let the coordinators reach its UDP port".to_owned(),
            ),
        }
    }
}

impl Leader {
    /// Decides whether a registered storage node gets a session. If not, it attaches again.
    pub(super) async fn admit(
        &self,
        node: &StorageNode,
        holds_data: bool,
    ) -> Result<(), AttachError> {
        let objection = if !holds_data {
            None
        } else if self.has_begun() {
            self.inspect(node).await?
        } else {
            Some(Objection::Foreign)
        };
        let Some(objection) = objection else {
            self.copies.withdraw_objection(&node.name);
            return Ok(());
        };
        Err(match self.copies.object(&node.name, objection) {
            Objection::Ahead => AttachError::TakingOver,
            objection => {
                let (what, next) = objection.describe(&node.name);
                AttachError::Withheld(format!("{what}; {next}"))
            }
        })
    }

    async fn inspect(&self, node: &StorageNode) -> Result<Option<Objection>, AttachError> {
        let access = self.copies.access().ok_or(AttachError::NoKeys)?;
        let mut nodes = Nodes::connect(&*access.transport, std::slice::from_ref(node)).await;
        let holdings = nodes.holdings(&access.sealer).await;
        nodes.close();
        if let Some(error) = nodes.silent.last() {
            return Ok(Some(Objection::Unreachable(with_causes(error))));
        }
        if let Some((_, why)) = holdings.sealed_otherwise().next() {
            return Ok(Some(Objection::Sealed(why.clone())));
        }
        let is_current = self.unknown_backups(&holdings).is_empty()
            && self.member.replica().read(|state| holdings.unknown_keys(state).is_empty());
        Ok((!is_current).then_some(Objection::Ahead))
    }

    /// The storage nodes that are not admitted. An operator may have removed some of them since.
    pub(super) fn objections(&self) -> BTreeMap<String, Objection> {
        let mut objections = self.copies.objections();
        self.member.replica().read(|state| {
            objections.retain(|node, _| {
                state.storage.nodes.contains_key(node)
                    || !state.storage.wishes.removed.contains_key(node)
            });
        });
        objections
    }

    /// Whether a storage node shows that the state may be wrong.
    pub(crate) fn is_contested(&self) -> bool {
        self.objections().values().any(Objection::contests)
    }

    /// Why nothing may expire, be removed or be collected now.
    pub(super) fn deletion_obstacle(&self) -> Option<String> {
        let objections = self.objections();
        if let Some((node, objection)) = objections.iter().find(|(_, o)| o.contests()) {
            let (what, next) = objection.describe(node);
            return Some(format!("{what}: {next}"));
        }
        if !self.copies.has_surveyed(self.member.leads()) {
            return Some(
                "the leader has not read the state backups on enough storage nodes yet: start those that are down"
                    .to_owned(),
            );
        }
        let unconfirmed = self.member.replica().read(State::is_unconfirmed);
        unconfirmed.then(|| {
            "the recovery is not confirmed: run `outrider fabric confirm-recovery`".to_owned()
        })
    }

    /// Replaces the alarm that a node is offline with the reason why it is not admitted.
    pub(super) fn add_admission_alarms(&self, alarms: &mut Vec<Alarm>) {
        let has_begun = self.has_begun();
        for (node, objection) in self.objections() {
            let object = format!("storage/{node}");
            let offline = alarms
                .iter()
                .position(|alarm| alarm.code == Code::StorageOffline && alarm.object == object);
            let was_offline = offline.map(|place| alarms.remove(place)).is_some();
            let (what, next) = objection.describe(&node);
            match objection {
                // One alarm names all nodes that an empty state knows nothing of.
                _ if !has_begun => {}
                // A takeover usually ends before nodes count as offline.
                Objection::Ahead | Objection::Unreachable(_) if !was_offline => {}
                Objection::Unreachable(_) => {
                    alarms.push(Alarm::new(Code::StorageOffline, object, what, next));
                }
                _ => {
                    let what = format!("{what}. Nothing is deleted, and the node is not used");
                    alarms.push(Alarm::new(Code::FabricLost, object, what, next));
                }
            }
        }
    }
}
