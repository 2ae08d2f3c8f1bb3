//! How Outrider's checkpoints are recognized.

/// Prefix of their names.
pub const CHECKPOINT_PREFIX: &str = "Outrider ";

/// Whether a checkpoint of this name was made by Outrider.
#[must_use]
pub fn is_outrider_name(name: &str) -> bool {
    name.starts_with(CHECKPOINT_PREFIX)
}
