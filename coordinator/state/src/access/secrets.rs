//! Secrets in the replicated state, such as passwords of other services.

use serde::{Deserialize, Serialize};

/// A secret that the key-encryption key has wrapped, as hexadecimal digits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SealedSecret(pub String);
