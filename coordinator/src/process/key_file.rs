//! Follows the key file, so that a key rotation needs no restart.

use std::path::Path;
use std::time::Duration;

use outrider_process::causes::with_causes;
use outrider_process::runtime::blocking;
use outrider_process::secret::kek::{KeyEncryptionKey, load_kek};
use outrider_raft::Member;

use crate::identity::kek::active;
use crate::identity::keys::KeysError;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Adds the file's new keys to `kek`, and reports to the other members which keys the file holds.
/// Keys that leave the file stay in use, but are not reported: a restart would lose them.
///
/// Returns if the fabric has activated a key that this member never had. It must not lead then.
pub(super) async fn watch(member: &Member, path: &Path, kek: &KeyEncryptionKey) -> KeysError {
    let mut was_readable = true;
    loop {
        let file = path.to_owned();
        let Ok(loaded) = blocking::spawn(move || load_kek(&file)).await else {
            // The runtime is shutting down.
            return std::future::pending().await;
        };
        let ids = loaded.and_then(|file| kek.add_keys_of(&file).map(|()| file.ids()));
        if let (Err(error), true) = (&ids, was_readable) {
            tracing::warn!(why = with_causes(error), "the key file cannot be read again");
        }
        was_readable = ids.is_ok();
        member.report_key_ids(ids.unwrap_or_default());
        if let Err(error) = member.replica().read(|state| active(kek, state.keys.as_ref())) {
            member.stand_back();
            return KeysError::Kek(error);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
