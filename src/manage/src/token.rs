//! `outrider user token`: API tokens for scripts.

use std::process::ExitCode;

use clap::Subcommand;
use outrider_api as api;
use outrider_settings::role::UserRole;
use outrider_terminal::{CommandResult, output};
use serde::Serialize;

use super::connect::Connection;
use super::user::scoped_role;
use super::{show, withdrawal};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Create a token for the HTTP API, and print it
    Create {
        /// Name, as the audit log shows it
        name: String,
        /// What the script may do
        #[arg(long, value_enum, default_value_t = UserRole::Viewer)]
        role: UserRole,
        /// Days after which the token expires
        #[arg(long, default_value_t = 90, value_parser = clap::value_parser!(u64).range(1..=366))]
        days: u64,
        /// Let the script see and change only the VMs of this group; may be given several times
        #[arg(long = "group", value_name = "GROUP")]
        groups: Vec<String>,
        #[command(flatten)]
        connection: Connection,
    },
    /// List tokens that have not expired
    List(Connection),
    /// Show a token, without its secret
    Show {
        /// Name
        name: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Remove a token, and those that were created with it; their scripts are refused from now on
    Remove {
        /// Name
        name: String,
        /// Take over the tokens that were created with it, instead of ending them
        #[arg(long)]
        keep_tokens: bool,
        #[command(flatten)]
        connection: Connection,
    },
}

#[derive(Serialize)]
struct TokenOutput {
    token: api::CreatedApiToken,
}

pub(super) async fn run(command: Command, json: bool) -> CommandResult {
    match command {
        Command::Create { name, role, days, groups, connection } => {
            let request = api::NewApiToken { name: name.clone(), role, valid_days: days, groups };
            let token = connection.open()?.call(api::user_calls::create_token(), &request).await?;
            if json {
                output::result(true, &TokenOutput { token });
            } else {
                println!("{}", token.token);
                eprintln!("that is the token {name:?}; it is not shown again");
            }
        }
        Command::List(connection) => {
            let list = connection.open()?.call(api::user_calls::list_tokens(), &()).await?;
            if json {
                output::result(true, &list);
                return Ok(ExitCode::SUCCESS);
            }
            let rows = list.tokens.iter().map(row);
            output::table(HEADERS, rows.collect()).print();
        }
        Command::Show { name, connection } => {
            let list = connection.open()?.call(api::user_calls::list_tokens(), &()).await?;
            let token =
                show::one("user token", &name, list.tokens.iter().filter(|t| t.name == name))?;
            show::print(json, ("token", token), HEADERS.into_iter().zip(row(token)));
        }
        Command::Remove { name, keep_tokens, connection } => {
            let call = api::user_calls::remove_token().of(&name);
            let request = api::RemoveAccessRequest { keep_tokens, dry_run: false };
            let ended = connection.open()?.call(call, &request).await?;

            withdrawal::report(&ended);
            if json {
                output::result(true, &ended);
            } else {
                eprintln!("the token {name:?} is removed");
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

const HEADERS: [&str; 5] = ["token", "role", "expires", "created", "by"];

fn row(token: &api::ApiToken) -> [String; 5] {
    let (expires, created) =
        (output::time(token.expires_unix_ms), output::time(token.created_unix_ms));
    let role = scoped_role(token.role.as_str(), &token.groups, &token.deleted_groups);

    [token.name.clone(), role, expires, created, token.created_by.clone()]
}
