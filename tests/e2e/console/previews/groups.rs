//! The previews of groups.
