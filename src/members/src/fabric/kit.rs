//! `outrider fabric kit`: writes the recovery kit of a fabric to a printable file.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use outrider_api as api;
use outrider_process::secret::kek::load_kek;
use outrider_proto::shell::quote;
use outrider_setup::fabric::FabricDir;
use outrider_terminal::{CommandError, CommandResult, output};
use serde::Serialize;

use crate::connect::Connection;
use crate::recover::address;

#[derive(Debug, Args)]
pub(crate) struct Kit {
    /// The fabric's folder, as `outrider fabric init` made it
    #[arg(long)]
    dir: PathBuf,
    /// Address of a storage node, host:port; may be given several times. Without it the running
    /// fabric is asked
    #[arg(long = "storage", value_name = "ADDR", value_parser = address)]
    storage: Vec<String>,
    /// Write the kit here instead of into the fabric's folder; only an earlier kit of this fabric is replaced
    #[arg(long, value_name = "FILE")]
    to: Option<PathBuf>,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Serialize)]
struct KitOutput<'a> {
    fabric: &'a str,
    recovery_kit: &'a Path,
    storage: &'a [String],
}

pub(super) async fn run(kit: Kit, json: bool) -> CommandResult {
    let fabric = FabricDir::open(&kit.dir)?;
    let mut storage = kit.storage;
    if storage.is_empty()
        && let Ok(operator) = kit.connection.open()
    {
        match operator.status().await {
            Ok(status) => {
                let nodes = status.storage.into_iter();
                storage = nodes.filter_map(|node| node.addresses.into_iter().next()).collect();
                check_keys(&fabric, &operator.call(api::coordinator_calls::keys(), &()).await?)?;
            }
            Err(status) => {
                eprintln!("cannot ask the fabric for its storage nodes: {}", status.message());
            }
        }
    }
    let addresses = storage.clone();
    let path = fabric.write_kit(storage, kit.to.as_deref())?;
    if json {
        output::result(
            true,
            &KitOutput { fabric: fabric.id(), recovery_kit: &path, storage: &addresses },
        );
    } else {
        println!("{}", path.display());
        advise(&path, &addresses);
    }
    Ok(ExitCode::SUCCESS)
}

/// Refuses a folder that has missed a key rotation: its kit would look new, and not open new backups.
fn check_keys(fabric: &FabricDir, running: &api::KeyStatus) -> Result<(), CommandError> {
    let file = fabric.kek_file();
    let held = load_kek(&file)?.ids();
    let Some(missing) = running.keys.iter().find(|key| !held.contains(&key.id)) else {
        return Ok(());
    };
    let what = format!("{} lacks key {} of the running fabric", file.display(), missing.id);
    Err(CommandError::refused(what).hint(format!(
        "Copy a coordinator's key file there, or run `outrider key install --kit FILE --to {}` with the newest kit.",
        quote(file.display())
    )))
}

/// Prints what the operator should do with the file.
pub(super) fn advise(path: &Path, storage: &[String]) {
    eprintln!(
        "print the recovery kit {}, lock the paper away, and delete the file: with the storage nodes it rebuilds the \
         fabric, and it reads every backup",
        path.display()
    );
    if storage.is_empty() {
        eprintln!(
            "it holds no address of a storage node: when they run, make it again with `outrider fabric kit --storage ADDR`, or write \
             the addresses on the paper"
        );
    }
}
