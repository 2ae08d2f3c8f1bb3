//! Records that the recovery kit is stored away from the fabric's machines.

use outrider_state::Change;
use outrider_state::coordinators::recovery::KitConfirmation;
use tonic::Status;

use crate::api::operator::OperatorService;

impl OperatorService {
    /// Id of the key-encryption key that a current recovery kit holds.
    pub fn recovery_kit_key_id(&self) -> String {
        self.leader.kek().id()
    }

    /// `None` also if the key was rotated after the confirmation.
    pub fn recovery_kit_confirmation(&self) -> Option<KitConfirmation> {
        let confirmation = self.read(|state| state.kit_confirmation.clone());
        confirmation.filter(|confirmation| confirmation.key_id == self.recovery_kit_key_id())
    }

    pub async fn confirm_recovery_kit(&self) -> Result<(), Status> {
        let (by, key_id) = (self.caller.name.clone(), self.recovery_kit_key_id());
        self.propose(Change::ConfirmRecoveryKit { key_id, by }).await.map(drop)
    }
}
