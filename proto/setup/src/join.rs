//! What a machine needs to join a fabric: a token, its own name, and a configuration.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use outrider_process::identity::join::{JoinError, JoinOutcome};
use outrider_process::identity::token::JoinToken;
use outrider_process::io::fs;
use outrider_process::net::network::own_address;
use outrider_proto::error_code::{self, ErrorClass};

use crate::SetupError;
use crate::config::{ProcessRole, quoted};
use crate::fabric::{CONFIG_HEAD, STORAGE_PORT};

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

/// Writes the configuration of a storage node that has joined into `dir`, unless there is one, and
/// returns its path. Without `listen`, the node uses this machine's address and the usual port.
pub fn write_storage_config(
    joined: &JoinOutcome,
    dir: &Path,
    listen: Option<SocketAddr>,
) -> Result<PathBuf, SetupError> {
    let path = dir.join(ProcessRole::Storage.file_name());
    if path.exists() {
        return Ok(path);
    }
    let own = || SocketAddr::new(own_address().unwrap_or(Ipv4Addr::LOCALHOST.into()), STORAGE_PORT);
    let coordinators: Vec<_> = joined.coordinators.iter().map(quoted).collect();
    let peer = joined.identity.peer();
    let values = [
        ("name", quoted(&peer.name)),
        ("fabric", quoted(&peer.fabric)),
        ("listen", quoted(listen.unwrap_or_else(own))),
        ("coordinators", format!("[{}]", coordinators.join(", "))),
    ];
    fs::write_atomic(&path, ProcessRole::Storage.file(CONFIG_HEAD, &values).as_bytes())?;
    Ok(path)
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
