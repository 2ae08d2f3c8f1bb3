//! The previews of standbys.
