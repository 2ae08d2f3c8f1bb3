//! The previews of restores.
