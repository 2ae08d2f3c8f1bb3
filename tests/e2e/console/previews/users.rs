//! The previews of users.
