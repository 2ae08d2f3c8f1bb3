//! The previews of remedies.
