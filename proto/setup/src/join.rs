//! What a machine needs to join a fabric: a token and its own name.

use std::path::Path;

use outrider_process::identity::join::JoinError;
use outrider_process::identity::token::JoinToken;
use outrider_proto::error_code::{self, ErrorClass};

use crate::SetupError;

/// Parses a token as typed, or reads it from a file given as `@FILE`.
pub fn read_token(text: &str) -> Result<JoinToken, SetupError> {
    let text = match text.strip_prefix('@') {
        Some(path) => outrider_process::io::text::read(Path::new(path))
            .map_err(|source| SetupError::TokenFile { path: path.into(), source })?,
        None => text.to_owned(),
    };
    Ok(text.parse()?)
}

/// This machine's name, as its hypervisor and its cluster use it.
pub fn host_name() -> Result<String, SetupError> {
    let name = gethostname::gethostname().into_string().ok();
    name.filter(|name| !name.is_empty()).ok_or(SetupError::NoHostName)
}

/// Whether the machine was turned away, so that no coordinator has registered its keys.
pub fn is_refusal(error: &JoinError) -> bool {
    match error {
        JoinError::Refused { code: Some(code), .. } => {
            error_code::find(code).is_some_and(|code| code.class == ErrorClass::Refused)
        }
        JoinError::Refused { code: None, .. }
        | JoinError::OtherName { .. }
        | JoinError::Occupied { .. }
        | JoinError::Impostor { .. } => true,
        JoinError::Identity(_) | JoinError::Unreachable { .. } | JoinError::OtherCa => false,
    }
}
