//! The previews of targets.
