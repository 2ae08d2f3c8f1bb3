//! Why a storage node is not admitted.

use std::collections::BTreeMap;

use super::StateBackupController;

const RECOVER: &str = "stop the coordinators, move their data_dir away, and run `outrider coordinator recover --kit FILE --config \
                       coordinator.toml` on one of them";

/// Why a storage node is not admitted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Objection {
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
    pub(crate) fn contests(&self) -> bool {
        !matches!(self, Self::Unreachable(_))
    }

    /// What is wrong with a node, and what to do.
    pub fn describe(&self, node: &str) -> (String, String) {
        match self {
            Self::Ahead => (
                format!(
                    "storage node {node} holds a state backup or keys that the coordinators have not taken over yet"
                ),
                format!("keep the node running; if that does not help, {RECOVER}"),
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
                    "run the newest release that the fabric has run; after a key rotation, run `outrider key install` with the newest recovery kit on each coordinator; if `kek_file` was replaced, move that away, too, then {RECOVER}"
                ),
            ),
            Self::Unreachable(why) => (
                format!("the leader cannot read the state backups on storage node {node}: {why}"),
                "start the node, and let the coordinators reach its UDP port".to_owned(),
            ),
        }
    }
}

impl StateBackupController {
    /// Records why a node is not admitted. Returns the objection that now applies, and whether it needs
    /// a round. A node's backups are judged once, not each time that it tries to attach.
    pub fn object(&mut self, node: &str, new: Objection) -> (Objection, bool) {
        let objections = &mut self.term.objections;
        if let Some(old @ (Objection::Ahead | Objection::Foreign | Objection::Recovered)) =
            objections.get(node)
            && matches!(new, Objection::Ahead | Objection::Unreachable(_))
        {
            return (old.clone(), false);
        }
        objections.insert(node.to_owned(), new.clone());
        let needs_round = new == Objection::Ahead;
        (new, needs_round)
    }

    pub fn withdraw_objection(&mut self, node: &str) {
        self.term.objections.remove(node);
    }

    pub(crate) fn objections(&self) -> &BTreeMap<String, Objection> {
        &self.term.objections
    }

    pub(super) fn is_behind_a_node(&self) -> bool {
        self.term.objections.values().any(|objection| *objection == Objection::Ahead)
    }
}
