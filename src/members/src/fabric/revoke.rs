//! `outrider fabric revoke` and `outrider fabric revoked`: certificates that the coordinators refuse
//! before they expire.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use outrider_api::enrolment::{RevocationList, RevocationResult};
use outrider_process::identity::certificate_at;
use outrider_process::identity::enrolment::key_id_of;
use outrider_proto::role::Role;
use outrider_proto::rpc;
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

/// Role, name and key of a certificate file, or of the certificate in an identity folder.
fn shown_in(path: &Path) -> Result<(Role, String, Vec<u8>), CommandError> {
    let file = if path.is_dir() { path.join("cert.pem") } else { path.to_owned() };
    let (peer, certificate) = certificate_at(&file)?;
    let key = key_id_of(&certificate)
        .ok_or_else(|| CommandError::new(format!("{} has no readable key", file.display())))?;
    Ok((peer.role, peer.name, key.to_vec()))
}

pub(super) async fn revoke(options: Revoke, json: bool) -> CommandResult {
    let (role, name, key) = match (&options.certificate, &options.name) {
        (Some(path), _) => shown_in(path)?,
        (None, name) => {
            let (role, name) = member(name.as_deref().unwrap_or_default());
            (role, name.to_owned(), Vec::new())
        }
    };
    let whole = key.is_empty();
    let who = format!("{role}/{name}");
    let (accept, force) = (options.undo, options.force);
    let request = rpc::RevokeRequest {
        role: role.to_string(),
        name,
        key,
        accept,
        force,
        keep_tokens: options.keep_tokens,
    };
    let reply = options.connection.open()?.revoke(request).await?;
    let last = reply.last_action_unix_ms;
    let withdrawal = reply.withdrawal.as_ref().map(Into::into);
    withdrawal.iter().for_each(outrider_cli_manage::withdrawal::report);

    if json {
        let last = (last != 0).then_some(last);
        output::result(
            true,
            &RevocationResult {
                member: who,
                revoked: !accept,
                last_action_unix_ms: last,
                withdrawal,
            },
        );
        return Ok(ExitCode::SUCCESS);
    }
    match (accept, whole) {
        (true, _) => eprintln!("certificates of {who} are accepted again"),
        (false, true) => eprintln!("no certificate of {who} is accepted any more"),
        (false, false) => eprintln!(
            "certificates of {who} with this key are not accepted any more; a new identity may have the same name"
        ),
    }
    if !accept && who.starts_with("reader/") {
        eprintln!("its pulls now fail; `outrider target show` has the name of a target's reader");
    } else if !accept && last == 0 {
        eprintln!(
            "the audit log has no entry of {who}: check the name. `outrider fabric revoke --undo` takes this back"
        );
    } else if !accept {
        eprintln!(
            "it last changed something on {}. \
             Users that it has added stay; see `outrider user list`",
            output::time(last)
        );
    }
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn revoked(connection: Connection, json: bool) -> CommandResult {
    let revoked = connection.open()?.list_revoked(rpc::ListRevokedRequest {}).await?.revoked;
    let key = |key: &[u8]| key.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    if json {
        output::result(true, &RevocationList { revoked: outrider_api::list(&revoked) });
        return Ok(ExitCode::SUCCESS);
    }
    let rows = revoked.into_iter().map(|r| {
        let key = match r.key.as_slice() {
            [] => "all".to_owned(),
            id => key(id.get(..6).unwrap_or(id)),
        };
        [format!("{}/{}", r.role, r.name), key, output::time(r.at_unix_ms), r.by]
    });
    println!("{}", output::table(["certificates of", "key", "revoked", "by"], rows.collect()));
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
