//! What binds a confirmation to its preview.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

/// Carries the identity of a preview: in its answer, and in the request that confirms it.
pub const PREVIEW_HEADER: &str = "x-outrider-preview";
/// As the value of that header, it asks for the identity of what a `GET` returns.
pub const NEW_PREVIEW: &str = "new";
/// The most previews that one request confirms. Commas separate their identities.
pub const MAX_CONFIRMED_PREVIEWS: usize = 4;

/// One thing that is no longer as a preview showed it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PreviewDifference {
    /// The name of the VM, group or other object.
    pub subject: String,
    /// What differs, such as `keep.yearly`. Empty: the subject has come or gone, and the values say
    /// whether it is included.
    pub key: String,
    pub shown: Value,
    pub now: Value,
}
