//! The key-encryption key that the replicated state has activated, and secrets that it seals.

use outrider_process::secret::SecretBytes;
use outrider_process::secret::kek::{KekError, KeyEncryptionKey};
use outrider_state::access::keys::WrappedKeys;
use outrider_state::access::secrets::SealedSecret;

/// The keys of a coordinator, of which the fabric's current one is active.
#[derive(Debug)]
pub struct ActiveKek(KeyEncryptionKey);

impl From<KeyEncryptionKey> for ActiveKek {
    fn from(kek: KeyEncryptionKey) -> Self {
        Self(kek)
    }
}

impl ActiveKek {
    /// Id of the key that seals now.
    pub(crate) fn id(&self) -> String {
        self.0.id().to_string()
    }

    /// Id of the fabric's first key.
    pub(crate) fn first_id(&self) -> String {
        self.0.ids().swap_remove(0)
    }

    /// Seals a secret for the replicated state. `purpose` names the object that it belongs to, by an
    /// id that never changes.
    pub fn seal(&self, purpose: &str, plain: &[u8]) -> SealedSecret {
        SealedSecret(hex::encode(self.0.wrap(purpose.as_bytes(), plain)))
    }

    /// Opens a secret that this key or an earlier one has sealed.
    ///
    /// # Errors
    /// [`KekError`]: it is of another fabric, or was sealed for another purpose.
    pub fn open(&self, purpose: &str, sealed: &SealedSecret) -> Result<SecretBytes, KekError> {
        self.0.unwrap(purpose, purpose.as_bytes(), &hex::decode(&sealed.0).unwrap_or_default())
    }
}

/// `kek` with the active key of a state.
pub(crate) fn active(
    kek: &KeyEncryptionKey,
    keys: Option<&WrappedKeys>,
) -> Result<KeyEncryptionKey, KekError> {
    kek.activate(keys.and_then(WrappedKeys::active_key_id))
}
