//! `outrider fabric join`: exchanges a token for an identity directory. `outrider node install`
//! does this as one of its steps.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use outrider_process::identity::join::join;
use outrider_proto::role::Role;
use outrider_proto::shell::quote;
use outrider_setup::join::{host_name, read_token, write_storage_config};
use outrider_terminal::{CommandResult, duration, output};
use serde::Serialize;

#[derive(Debug, Args)]
pub(crate) struct Join {
    /// The token; @FILE reads it from a file, which keeps it out of the list of processes
    #[arg(id = "join", env = "OUTRIDER_JOIN_TOKEN", hide_env_values = true, value_name = "TOKEN")]
    token: String,
    /// Where to put the identity, and a storage node's configuration
    #[arg(long)]
    dir: PathBuf,
    /// Name of the member; this machine's host name by default
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// For a storage node's configuration: its IP address and UDP port; this machine's address and 9811 by default
    #[arg(long, value_name = "ADDRESS")]
    listen: Option<SocketAddr>,
    /// Timeout for reaching a coordinator
    #[arg(long, default_value = "30s", value_parser = duration, value_name = "TIME")]
    connect_timeout: Duration,
}

#[derive(Serialize)]
struct JoinOutput<'a> {
    fabric: &'a str,
    role: &'static str,
    name: &'a str,
    identity_dir: &'a Path,
    coordinators: &'a [String],
    joined_before: bool,
    not_after_unix: i64,
}

pub(crate) async fn run(options: Join, json: bool) -> CommandResult {
    let token = read_token(&options.token)?;
    let name = match (&options.name, &token.name) {
        (Some(name), _) | (None, Some(name)) => name.clone(),
        (None, None) => host_name()?,
    };
    let joined = join(&token, &name, &options.dir, options.connect_timeout).await?;
    let peer = joined.identity.peer();
    let write = || write_storage_config(&joined, &options.dir, options.listen);
    let config = (peer.role == Role::Storage).then(write).transpose()?;
    if json {
        output::result(
            true,
            &JoinOutput {
                fabric: &peer.fabric,
                role: peer.role.as_str(),
                name: &peer.name,
                identity_dir: &options.dir,
                coordinators: &joined.coordinators,
                joined_before: joined.before,
                not_after_unix: joined.identity.not_after_unix(),
            },
        );
        return Ok(ExitCode::SUCCESS);
    }
    println!("fabric        {}", peer.fabric);
    println!("member        {peer}");
    println!("identity      {}", options.dir.display());
    println!("coordinators  {}", joined.coordinators.join(", "));
    match config {
        Some(config) => eprintln!(
            "joined; check `listen` and `data_dir` in its configuration, and start it as a service or with `outrider storage \
             --config {}`",
            quote(config.display())
        ),
        None if joined.before => eprintln!("this machine had joined before; nothing was changed"),
        None => eprintln!(
            "joined; name this folder as identity_dir in the configuration of `outrider node`"
        ),
    }
    Ok(ExitCode::SUCCESS)
}
