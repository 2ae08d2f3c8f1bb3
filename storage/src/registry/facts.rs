//! What the node last received from the coordinators. It is stored in a file, so that a node can
//! serve requests even if it starts before any coordinator.

use std::path::Path;

use outrider_process::io::fs::{self, FsError};
use outrider_proto::layout::Layout;
use serde::{Deserialize, Serialize};

use crate::revoked::RevokedCertificates;

/// File in the data folder for the last known facts.
const FILE: &str = "fabric-facts";

/// The last data received from the coordinators.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct FabricFacts {
    /// The current layout.
    pub layout: Layout,
    /// Public key that verifies tickets.
    pub ticket_key: Option<[u8; 32]>,
    /// Revoked certificates. They follow the other fields in the file, which may end before them.
    #[serde(skip)]
    pub refused: RevokedCertificates,
}

impl FabricFacts {
    /// Reads the facts from a data folder; empty if there are none or they cannot be read.
    #[must_use]
    pub fn load(dir: &Path) -> Self {
        let read = || {
            let bytes = std::fs::read(dir.join(FILE)).ok()?;
            let (facts, rest) = postcard::take_from_bytes::<Self>(&bytes).ok()?;
            Some(Self { refused: postcard::from_bytes(rest).unwrap_or_default(), ..facts })
        };
        read().unwrap_or_default()
    }

    /// Stores the facts in a data folder, unless it has them. Which nodes are online is left out:
    /// that is out of date at the next start, and changes just when a disk hangs.
    ///
    /// # Errors
    /// [`FsError`].
    pub fn save(&self, dir: &Path) -> Result<(), FsError> {
        let mut facts = self.clone();
        facts.layout.nodes.iter_mut().for_each(|node| node.online = true);
        let bytes =
            postcard::to_vec(&(facts, &self.refused)).expect("numbers and text always encode");
        if std::fs::read(dir.join(FILE)).is_ok_and(|stored| stored == bytes) {
            return Ok(());
        }
        fs::write_atomic(&dir.join(FILE), &bytes)
    }
}

#[cfg(test)]
mod tests {
    use outrider_proto::rpc;

    use super::*;

    #[test]
    fn facts_open_with_and_without_revoked_certificates() {
        let dir = tempfile::tempdir().expect("a folder");
        let message = rpc::RefusedCertificates {
            members: vec!["operator/ann".into()],
            keys: vec![vec![1; 32]],
        };
        let refused = RevokedCertificates::try_from(message).expect("well-formed");
        let facts = FabricFacts {
            ticket_key: Some([7; 32]),
            refused: refused.clone(),
            ..FabricFacts::default()
        };
        facts.save(dir.path()).expect("saved");
        let loaded = FabricFacts::load(dir.path());
        assert_eq!((loaded.ticket_key, loaded.refused), (Some([7; 32]), refused));

        let bytes = postcard::to_vec(&(Layout::default(), Some([7_u8; 32]))).expect("encoded");
        std::fs::write(dir.path().join(FILE), bytes).expect("written");
        let loaded = FabricFacts::load(dir.path());
        assert_eq!(
            (loaded.ticket_key, loaded.refused),
            (Some([7; 32]), RevokedCertificates::default())
        );
    }
}
