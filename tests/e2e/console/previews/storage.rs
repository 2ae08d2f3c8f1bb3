//! The previews of storage.
