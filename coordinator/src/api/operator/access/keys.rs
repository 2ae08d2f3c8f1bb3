//! Shows and rotates the key-encryption key.
//!
//! No call carries a key. An administrator of each coordinator's machine has to put it into the key
//! file, so a stolen operator's identity cannot move the fabric to a key that only the thief has.

use outrider_api as api;
use outrider_control::admission::is_contested;
use outrider_proto::error_code::{KEY_NOT_INSTALLED, ROTATION_REFUSED};
use outrider_proto::status::status;
use outrider_state::{Change, State};
use tonic::Status;

use crate::api::operator::{OperatorService, no_keys};

impl OperatorService {
    /// Asks all members, so that the answer shows their key files as they are now.
    pub async fn key_status(&self) -> Result<api::KeyStatus, Status> {
        self.leader.member().poll_all().await;
        let rotations = self.read(|state| Some(state.keys.as_ref()?.rotations.clone()));
        let first =
            api::FabricKey { id: self.leader.kek().first_id(), ..api::FabricKey::default() };
        let later = rotations.ok_or_else(no_keys)?.into_iter().map(|rotation| api::FabricKey {
            id: rotation.key_id,
            activated_unix_ms: rotation.at_ms,
            activated_by: rotation.by,
        });
        let members = self.leader.member().views().into_iter().filter(|view| view.member);
        let coordinators = members.map(|view| {
            let facts = view.facts.unwrap_or_default();
            let (id, reachable) = (view.id, view.reachable);
            api::CoordinatorKeys { id, name: facts.name, reachable, keys: facts.key_ids }
        });
        Ok(api::KeyStatus {
            keys: std::iter::once(first).chain(later).collect(),
            coordinators: coordinators.collect(),
            not_durable: String::new(),
        })
    }

    pub async fn rotate_key(
        &self,
        request: api::RotateKeyRequest,
    ) -> Result<api::KeyStatus, Status> {
        let by = self.caller.name.clone();
        let api::RotateKeyRequest { kit_keys, dry_run } = request;
        let before = self.key_status().await?;
        let new = key_to_activate(&before, &kit_keys)?;
        // Such a state may have missed a rotation, whose key the kit would then lack unnoticed.
        let is_in_doubt =
            self.read(State::is_unconfirmed) || self.leader.ask(|_, cx| is_contested(cx));
        if new.is_some() && is_in_doubt {
            return Err(status(
                &ROTATION_REFUSED,
                "the coordinators' state may be outdated: end the alarm `recovery-unconfirmed` or `fabric-lost` first; see \
                 `outrider status`",
            ));
        }
        if dry_run {
            return Ok(before);
        }
        if let Some(key_id) = new {
            let after = before.keys.len() - 1;
            self.propose(Change::RotateKey { key_id: key_id.clone(), by: by.clone(), after })
                .await?;
            tracing::info!(operator = by, key_id, "the key-encryption key was rotated");
        }
        let not_durable = self.leader.await_durability().await;
        Ok(api::KeyStatus { not_durable, ..self.key_status().await? })
    }
}

/// The newest key of a kit, if it is safe to activate. `None`: it is active already.
fn key_to_activate<'k>(
    fabric: &api::KeyStatus,
    kit: &'k [String],
) -> Result<Option<&'k String>, Status> {
    if kit.first() != fabric.keys.first().map(|key| &key.id) {
        return Err(status(&ROTATION_REFUSED, "the recovery kit is of another fabric"));
    }
    if let Some(missing) = fabric.keys.iter().find(|key| !kit.contains(&key.id)) {
        return Err(status(
            &ROTATION_REFUSED,
            format!(
                "the recovery kit lacks key {}, which the fabric has used, so it could not read all backups",
                missing.id
            ),
        ));
    }
    let Some(new) = kit.last().filter(|new| fabric.keys.iter().all(|key| key.id != **new)) else {
        return Ok(None);
    };
    let obstacles = fabric.coordinators.iter().filter_map(|member| {
        let id = member.id;
        match (member.reachable, kit.iter().all(|key| member.keys.contains(key))) {
            (true, true) => None,
            (true, false) => Some(format!("the key file of coordinator {id} lacks it")),
            (false, _) => Some(format!("coordinator {id} does not answer")),
        }
    });
    let obstacles: Vec<String> = obstacles.collect();
    if obstacles.is_empty() {
        return Ok(Some(new));
    }
    Err(status(
        &KEY_NOT_INSTALLED,
        format!("key {new} cannot be activated yet: {}", obstacles.join(", ")),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_activated_only_if_its_kit_is_complete_and_every_coordinator_has_it() {
        let ids = |text: &str| text.chars().map(String::from).collect::<Vec<_>>();
        let judge = |used: &str, files: [&str; 3], kit: &str| {
            let keys = ids(used).into_iter().map(|id| api::FabricKey { id, ..Default::default() });
            let coordinators = (1..).zip(files).map(|(id, file)| api::CoordinatorKeys {
                id,
                reachable: file != "down",
                keys: ids(file),
                ..Default::default()
            });
            let (keys, coordinators) = (keys.collect(), coordinators.collect());
            let fabric = api::KeyStatus { keys, coordinators, ..Default::default() };
            match key_to_activate(&fabric, &ids(kit)) {
                Ok(key) => format!("{key:?}"),
                Err(refusal) => refusal.message().to_owned(),
            }
        };
        for (used, files, kit, expected) in [
            ("a", ["ab", "ab", "axb"], "ab", r#"Some("b")"#),
            ("ab", ["ab", "ab", "down"], "ab", "None"),
            ("a", ["ab", "a", "ab"], "ab", "coordinator 2 lacks it"),
            ("a", ["ab", "ab", "down"], "ab", "coordinator 3 does not answer"),
            ("ab", ["abc"; 3], "ac", "lacks key b"),
            ("ab", ["ab"; 3], "a", "lacks key b"),
            ("a", ["ab"; 3], "xb", "another fabric"),
            ("a", ["ab"; 3], "", "another fabric"),
        ] {
            let found = judge(used, files, kit);
            assert!(found.contains(expected), "{used} {files:?} {kit}: {found}");
        }
    }
}
