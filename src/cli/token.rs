//! `outrider user token`: API tokens for scripts.

use std::process::ExitCode;

use clap::Subcommand;
use outrider_process::io::text::url_encoded;
use serde_json::json;

use super::Done;
use super::connect::Connection;
use super::user::UserRole;
use crate::output;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Make a token for the HTTP API, and print it
    Create {
        /// Name, as the audit log shows it
        name: String,
        /// What the script may do
        #[arg(long, value_enum, default_value_t = UserRole::Viewer)]
        role: UserRole,
        /// Days after which the token ends
        #[arg(long, default_value_t = 90, value_parser = clap::value_parser!(u64).range(1..=366))]
        days: u64,
        /// Let the script see and change only the VMs of this group; may be given several times
        #[arg(long = "group", value_name = "GROUP")]
        groups: Vec<String>,
        #[command(flatten)]
        connection: Connection,
    },
    /// List tokens that have not ended
    List(Connection),
    /// Remove a token; scripts that use it are refused from now on
    Remove {
        /// Name
        name: String,
        #[command(flatten)]
        connection: Connection,
    },
}

pub(super) async fn run(command: Command, json: bool) -> Done {
    match command {
        Command::Create { name, role, days, groups, connection } => {
            let wanted =
                json!({ "name": name, "role": role.name(), "valid_days": days, "groups": groups });
            let made = connection.open()?.http_json("POST", "/tokens", Some(&wanted)).await?;
            if json {
                output::json(&json!({ "ok": true, "token": made }));
            } else {
                println!("{}", made["token"].as_str().unwrap_or_default());
                eprintln!("that is the token {name:?}; it is not shown again");
            }
        }
        Command::List(connection) => {
            let found = connection.open()?.http_json("GET", "/tokens", None).await?;
            if json {
                output::json(&json!({ "ok": true, "tokens": found["tokens"] }));
                return Ok(ExitCode::SUCCESS);
            }
            let tokens = found["tokens"].as_array().cloned().unwrap_or_default();
            let rows = tokens.iter().map(|token| {
                let text = |name: &str| token[name].as_str().unwrap_or_default().to_owned();
                let time = |name: &str| output::time(token[name].as_u64().unwrap_or_default());
                let (ends, created) = (time("expires_unix_ms"), time("created_unix_ms"));
                [text("name"), text("role"), ends, created, text("created_by")]
            });
            let headers = ["token", "role", "ends", "created", "by"];
            println!("{}", output::table(headers, rows.collect()));
        }
        Command::Remove { name, connection } => {
            let path = format!("/tokens/{}", url_encoded(&name));
            connection.open()?.http_json("DELETE", &path, Some(&json!({}))).await?;
            if json {
                output::json(&json!({ "ok": true }));
            } else {
                eprintln!("the token {name:?} is removed");
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}
