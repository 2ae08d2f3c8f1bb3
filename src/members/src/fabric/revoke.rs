//! `outrider fabric revoke` and `outrider fabric revoked`: certificates that the coordinators refuse
//! before they expire.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use outrider_api as api;
use outrider_process::identity::certificate_at;
use outrider_process::identity::enrolment::key_id_of;
use outrider_proto::role::Role;
use outrider_terminal::{CommandError, CommandResult, output};

use crate::connect::Connection;

#[derive(Debug, Args)]
pub(crate) struct Revoke {
    /// An operator, or a removed coordinator as in coordinator/c3: every certificate of this name, also those issued later
    #[arg(required_unless_present = "certificate")]
    name: Option<String>,
    /// Only the key of this certificate (cert.pem, or the identity folder), so that a new identity may have the same name
    #[arg(long, value_name = "PATH", conflicts_with = "name")]
    certificate: Option<PathBuf>,
    /// Accept the certificates again
    #[arg(long)]
    undo: bool,
    /// Also revoke the certificate that this command uses
    #[arg(long, conflicts_with = "undo")]
    force: bool,
    /// Take over the API tokens and join tokens that the operator has created, instead of ending them
    #[arg(long, conflicts_with = "undo")]
    keep_tokens: bool,
    #[command(flatten)]
    connection: Connection,
}

/// Role and name as a person types them. Without a role it is an operator.
fn member(text: &str) -> (Role, &str) {
    let typed = text.split_once('/').and_then(|(role, name)| Some((role.parse().ok()?, name)));
    typed.unwrap_or((Role::Operator, text))
}

/// The member and the key of a certificate file, or of the certificate in an identity folder.
fn shown_in(path: &Path) -> Result<(String, Option<String>), CommandError> {
    let file = if path.is_dir() { path.join("cert.pem") } else { path.to_owned() };
    let (peer, certificate) = certificate_at(&file)?;
    let key = key_id_of(&certificate)
        .ok_or_else(|| CommandError::new(format!("{} has no readable key", file.display())))?;
    Ok((format!("{}/{}", peer.role, peer.name), Some(hex::encode(key))))
}

pub(super) async fn revoke(options: Revoke, json: bool) -> CommandResult {
    let Revoke { name, certificate, undo, force, keep_tokens, connection } = options;
    let (member, key) = if let Some(path) = certificate {
        shown_in(&path)?
    } else {
        let (role, name) = member(name.as_deref().unwrap_or_default());
        (format!("{role}/{name}"), None)
    };

    let request = api::RevokeRequest { member, key, undo, keep_tokens, force };
    let result = connection.open()?.call(api::enrolment_calls::revoke(), &request).await?;
    result.withdrawal.iter().for_each(outrider_cli_manage::withdrawal::report);
    if json {
        output::result(true, &result);
        return Ok(ExitCode::SUCCESS);
    }

    let who = &request.member;
    match (undo, request.key.is_none()) {
        (true, _) => eprintln!("certificates of {who} are accepted again"),
        (false, true) => eprintln!("no certificate of {who} is accepted any more"),
        (false, false) => eprintln!(
            "certificates of {who} with this key are not accepted any more; a new identity may have the same name"
        ),
    }
    if undo {
        return Ok(ExitCode::SUCCESS);
    }

    if who.starts_with("reader/") {
        eprintln!("its pulls now fail; `outrider target show` has the name of a target's reader");
    } else if let Some(last_ms) = result.last_action_unix_ms {
        eprintln!(
            "it last changed something on {}. \
             Users that it has added stay; see `outrider user list`",
            output::time(last_ms)
        );
    } else {
        eprintln!(
            "the audit log has no entry of {who}: check the name. \
             `outrider fabric revoke --undo` takes this back"
        );
    }
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn revoked(connection: Connection, json: bool) -> CommandResult {
    let list = connection.open()?.call(api::enrolment_calls::list_revoked(), &()).await?;
    if json {
        output::result(true, &list);
        return Ok(ExitCode::SUCCESS);
    }

    let rows = list.revoked.into_iter().map(|revoked| {
        let key = format!("{:.12}", revoked.key.as_deref().unwrap_or("all"));
        [revoked.member, key, output::time(revoked.at_unix_ms), revoked.by]
    });
    output::table(["certificates of", "key", "revoked", "by"], rows.collect()).print();
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_without_a_role_is_an_operator() {
        assert_eq!(member("ann"), (Role::Operator, "ann"));
        assert_eq!(member("operator/ann"), (Role::Operator, "ann"));
        assert_eq!(member("coordinator/c3"), (Role::Coordinator, "c3"));
        assert_eq!(member("team/ann"), (Role::Operator, "team/ann"));
    }
}
