//! The previews of settings.
