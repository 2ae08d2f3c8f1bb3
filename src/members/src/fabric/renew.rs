//! `outrider fabric renew`: issues new certificates for the existing keys and names.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use outrider_setup::fabric::{CaSource, renew};
use outrider_terminal::{CommandResult, duration, output};
use serde::Serialize;

#[derive(Debug, Args)]
pub(crate) struct Renew {
    /// The fabric's folder, which `outrider fabric init` made: all identities in it are renewed
    #[arg(long, required_unless_present = "kit")]
    dir: Option<PathBuf>,
    /// The recovery kit, where that folder is lost; name the identities to renew with --identity
    #[arg(long, value_name = "FILE", conflicts_with = "dir")]
    kit: Option<PathBuf>,
    /// One more identity folder, or a folder with a copy of its cert.pem: for machines that joined by a token
    #[arg(long = "identity", value_name = "DIR")]
    identities: Vec<PathBuf>,
    /// How long the new certificates are valid
    #[arg(long, default_value = "365d", value_parser = duration, value_name = "TIME")]
    valid: Duration,
}

#[derive(Serialize)]
struct RenewOutput<'a> {
    fabric: &'a str,
    renewed: Vec<RenewedMember<'a>>,
}

#[derive(Serialize)]
struct RenewedMember<'a> {
    role: &'static str,
    name: &'a str,
    identity_dir: &'a Path,
}

pub(super) fn run(options: &Renew, json: bool) -> CommandResult {
    let source = match (&options.dir, &options.kit) {
        (None, Some(kit)) => CaSource::RecoveryKit(kit),
        (dir, _) => CaSource::FabricDir(dir.as_deref().unwrap_or(Path::new("."))),
    };
    let result = renew(source, &options.identities, options.valid)?;
    let renewed = result.members.iter().map(|(peer, dir)| RenewedMember {
        role: peer.role.as_str(),
        name: &peer.name,
        identity_dir: dir,
    });
    if json {
        output::result(true, &RenewOutput { fabric: &result.fabric, renewed: renewed.collect() });
        return Ok(ExitCode::SUCCESS);
    }
    let rows = renewed
        .map(|m| [m.role.to_owned(), m.name.to_owned(), m.identity_dir.display().to_string()]);
    output::table(["role", "name", "identity"], rows.collect()).print();
    eprintln!(
        "names and keys are the same. Where a process uses a copy of one of these folders, copy cert.pem there, for \
         coordinators renew.pem and renew.key, too; then start the processes that had stopped"
    );
    Ok(ExitCode::SUCCESS)
}
