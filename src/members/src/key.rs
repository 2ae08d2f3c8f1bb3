//! `outrider key`: rotates the key-encryption key.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use outrider_api as api;
use outrider_client::OUTAGE_TIMEOUT;
use outrider_coordinator::Config;
use outrider_process::secret::kit::RecoveryKit;
use outrider_proto::shell::quote;
use outrider_proto::{error_code, status};
use outrider_setup::config::{ProcessRole, load_as_service};
use outrider_setup::keys;
use outrider_terminal::{CommandResult, duration, output};
use serde::Serialize;

use super::connect::Connection;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Show the active key and the earlier ones, and what the key file of each coordinator holds
    Show(Connection),
    /// Step 1: write a recovery kit with a new key. It holds the earlier keys, too. The fabric is not changed
    New {
        /// The newest recovery kit so far
        #[arg(long, value_name = "FILE")]
        kit: PathBuf,
        /// The file for the new kit; it must not exist
        #[arg(long, value_name = "FILE")]
        to: PathBuf,
    },
    /// Step 2, for each coordinator: add the keys of a recovery kit to a key file. No restart is needed
    Install {
        /// The new recovery kit
        #[arg(long, value_name = "FILE")]
        kit: PathBuf,
        #[command(flatten)]
        destination: KeyFile,
    },
    /// Step 3: activate the new key. Earlier recovery kits cannot decrypt what is stored from then on
    Rotate {
        /// The new recovery kit. Type it from the printed sheet, to prove that the sheet is correct
        #[arg(long, value_name = "FILE")]
        kit: PathBuf,
        /// Only check that the key can be activated
        #[arg(long)]
        dry_run: bool,
        /// Wait until every coordinator runs and has the key
        #[arg(long)]
        wait: bool,
        /// Wait no longer than this. Kubernetes takes up to two minutes to update a mounted Secret
        #[arg(long, value_parser = duration, value_name = "TIME", default_value = "5m")]
        timeout: Duration,
        #[command(flatten)]
        connection: Connection,
    },
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub(super) struct KeyFile {
    /// The configuration of a coordinator (TOML), which names its key file
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Any key file, such as `kek` in the fabric's folder. It is created if it does not exist
    #[arg(long, value_name = "FILE")]
    to: Option<PathBuf>,
}

#[derive(Serialize)]
struct NewKitOutput<'a> {
    recovery_kit: &'a Path,
    kit_keys: Vec<String>,
}

#[derive(Serialize)]
struct InstallOutput<'a> {
    kek_file: &'a Path,
    changed: bool,
}

pub(super) async fn run(command: Command, json: bool) -> CommandResult {
    match command {
        Command::Show(connection) => {
            show(&connection.open()?.call(api::coordinator_calls::keys(), &()).await?, json);
            Ok(ExitCode::SUCCESS)
        }
        Command::New { kit, to } => new_kit(&kit, &to, json),
        Command::Install { kit, destination } => install(&kit, destination, json),
        Command::Rotate { kit, dry_run, wait, timeout, connection } => {
            let kit_keys = RecoveryKit::load(&kit)?.kek.ids();
            let timeout = if wait { timeout } else { Duration::ZERO };
            rotate(api::RotateKeyRequest { kit_keys, dry_run }, timeout, &connection, json).await
        }
    }
}

fn new_kit(old: &Path, to: &Path, json: bool) -> CommandResult {
    let kit = keys::write_next_kit(RecoveryKit::load(old)?, to)?;
    if json {
        output::result(true, &NewKitOutput { recovery_kit: to, kit_keys: kit.kek.ids() });
        return Ok(ExitCode::SUCCESS);
    }
    let file = quote(to.display());
    println!("{} holds the new key {}, which is not active yet", to.display(), kit.kek.id());
    eprintln!(
        "\nnext:\n1. print the new kit, and lock the paper away\n\
         2. for each coordinator: outrider key install --kit {file} --config coordinator.toml\n\
         \x20  and for the fabric's folder: outrider key install --kit {file} --to FOLDER/kek\n\
         3. outrider key rotate --kit {file} --wait"
    );
    Ok(ExitCode::SUCCESS)
}

fn install(kit: &Path, destination: KeyFile, json: bool) -> CommandResult {
    let kit = RecoveryKit::load(kit)?;
    let kek_file = match destination.config {
        Some(path) => load_as_service::<Config>(ProcessRole::Coordinator, &path)?.kek_file,
        None => destination.to.unwrap_or_default(),
    };
    let changed = keys::install(&kit.kek, &kek_file)?;
    if json {
        output::result(true, &InstallOutput { kek_file: &kek_file, changed });
    } else {
        let verb = if changed { "now holds" } else { "already holds" };
        println!("{} {verb} key {}", kek_file.display(), kit.kek.id());
    }
    Ok(ExitCode::SUCCESS)
}

async fn rotate(
    request: api::RotateKeyRequest,
    timeout: Duration,
    connection: &Connection,
    json: bool,
) -> CommandResult {
    let operator = connection.open()?;
    let ask = || operator.call(api::coordinator_calls::rotate_key(), &request);

    let began = Instant::now();
    let mut reported = String::new();
    let keys = loop {
        // A call that may have taken effect fails in another way than an outage, and is not repeated.
        let time_left = timeout.saturating_sub(began.elapsed()).min(OUTAGE_TIMEOUT);
        match operator.outlast(time_left, ask).await {
            Err(refusal) if is_temporary(&refusal) && began.elapsed() < timeout => {
                if refusal.message() != reported {
                    refusal.message().clone_into(&mut reported);
                    eprintln!("waiting: {reported}");
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            answer => break answer?,
        }
    };
    show(&keys, json);
    if request.dry_run {
        eprintln!("the kit is complete, and its key can be activated; nothing was changed");
    } else if keys.not_durable.is_empty() {
        eprintln!(
            "the new key is active. Delete the kit's files, and destroy earlier sheets: they cannot recover the fabric any more, \
             but still open what was stored until now, and can issue certificates: see docs/operations/keys.md"
        );
    } else {
        output::note(format_args!(
            "the new key is active, but no state backup contains that yet, and new backups wait \
             for one: {}. See `outrider status`",
            keys.not_durable
        ));
    }
    Ok(ExitCode::SUCCESS)
}

fn is_temporary(refusal: &tonic::Status) -> bool {
    status::detail(refusal).is_some_and(|detail| detail.code == error_code::KEY_NOT_INSTALLED.code)
}

fn show(status: &api::KeyStatus, json: bool) {
    if json {
        return output::result(true, status);
    }
    let active = status.keys.last().map_or("", |key| &key.id);
    let keys = status.keys.iter().map(|key| {
        let since = match key.activated_unix_ms {
            0 => "with the fabric".to_owned(),
            ms => format!("{} by {}", output::time(ms), key.activated_by),
        };
        [key.id.clone(), if key.id == active { "active" } else { "replaced" }.to_owned(), since]
    });
    output::table(["key", "state", "activated"], keys.collect()).print();
    println!();
    let members = status.coordinators.iter().map(|member| {
        let unused = member.keys.iter().filter(|id| status.keys.iter().all(|key| key.id != **id));
        let unused: Vec<&str> = unused.map(String::as_str).collect();
        let file = match (member.reachable, member.keys.iter().any(|id| id == active)) {
            (false, _) => "unknown: unreachable",
            (true, false) => "lacks the active key",
            (true, true) => "has the active key",
        };
        let unused = output::or_dash(&unused.join(", "));
        [member.id.to_string(), member.name.clone(), file.to_owned(), unused]
    });
    let headers = ["coordinator", "name", "key file", "installed, not active"];
    output::table(headers, members.collect()).print();
}
