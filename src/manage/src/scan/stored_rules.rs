//! `outrider scan rules`.

use std::process::ExitCode;

use clap::Subcommand;
use outrider_api as api;
use outrider_terminal::CommandResult;
use outrider_terminal::output::{self, bytes};
use serde_json::json;

use super::rule_files::RuleFileArgs;
use crate::connect::Connection;
use crate::show;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Store rules under a name, or replace those of that name
    #[command(mut_group("RuleFileArgs", |files| files.required(true)))]
    Add {
        /// The name by which scans and protection groups use them
        name: String,
        #[command(flatten)]
        files: RuleFileArgs,
        #[command(flatten)]
        connection: Connection,
    },
    /// List the stored rules
    List {
        #[command(flatten)]
        connection: Connection,
    },
    /// Show what stored rules hold, and which protection groups use them
    Show {
        /// Their name
        name: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Remove stored rules that no protection group uses; their findings stay
    Remove {
        /// Their name
        name: String,
        #[command(flatten)]
        connection: Connection,
    },
}

pub(super) async fn run(command: Command, json: bool) -> CommandResult {
    match command {
        Command::Add { name, files, connection } => {
            let request = api::StoreRulesRequest { files: files.read()? };
            let store = api::scan_calls::store_rules().of(&name);
            print_one(&connection.open()?.call(store, &request).await?, json);
        }
        Command::List { connection } => {
            print_all(&connection.open()?.call(api::scan_calls::list_rules(), &()).await?, json);
        }
        Command::Show { name, connection } => {
            let list = connection.open()?.call(api::scan_calls::list_rules(), &()).await?;
            print_one(&show::named("scan rules", &name, list.rules, |rules| &rules.name)?, json);
        }
        Command::Remove { name, connection } => {
            let remove = api::scan_calls::remove_rules().of(&name);
            connection.open()?.call(remove, &api::Empty {}).await?;

            if json {
                output::result(true, &json!({ "removed": name }));
            } else {
                println!("the rules {name:?} are removed");
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn print_one(rules: &api::StoredRules, json: bool) {
    if json {
        return output::result(true, rules);
    }

    output::fields([
        ("name", rules.name.clone()),
        ("holds", content(rules)),
        ("files", format!("{}, {}", rules.files, bytes(rules.size_bytes))),
        ("digest", rules.digest.clone()),
        ("stored", format!("{} by {}", output::time(rules.stored_unix_ms), rules.stored_by)),
        ("groups", rules.groups.join(", ")),
    ]);
}

fn print_all(list: &api::StoredRulesList, json: bool) {
    if json {
        return output::result(true, list);
    }

    let rows = list.rules.iter().map(|rules| {
        [
            rules.name.clone(),
            content(rules),
            output::or_dash(&rules.groups.join(", ")),
            output::time(rules.stored_unix_ms),
            rules.stored_by.clone(),
        ]
    });
    output::table(["name", "holds", "groups", "stored", "by"], rows.collect()).print();
}

fn content(rules: &api::StoredRules) -> String {
    let counts =
        [("YARA rules", rules.yara_rules), ("hashes", rules.hashes), ("names", rules.names)];
    let present = counts.into_iter().filter(|(_, count)| *count > 0);

    Vec::from_iter(present.map(|(kind, count)| format!("{kind}: {count}"))).join(", ")
}
