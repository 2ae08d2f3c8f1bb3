//! What `outrider up` prints once everything runs.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use outrider_api as api;
use outrider_console::SitePaths;
use outrider_proto::error_code::USER_REFUSED;
use outrider_proto::shell::quote;
use outrider_terminal::{CommandError, output};

use super::Addresses;
use crate::connect::Connection;

/// Covers the first election, also if other coordinators start a little later.
const LEADER_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Greeting {
    /// The operator's configuration file.
    pub(super) operator: PathBuf,
    pub(super) paths: SitePaths,
    /// `None`: standard error.
    pub(super) log_file: Option<PathBuf>,
}

impl Greeting {
    pub(super) async fn print(self, addresses: &Addresses) {
        let urls = console_urls(addresses);
        let console = match urls.as_slice() {
            [] => "none on this machine: its port is in use, or it is disabled".to_owned(),
            urls => urls.join("   "),
        };
        let shown = |path: &PathBuf| {
            std::path::absolute(path).unwrap_or(path.clone()).display().to_string()
        };
        let lines = [
            ("Console", Some(console)),
            (
                "Recovery kit",
                self.paths.recovery_kit.as_ref().filter(|kit| kit.exists()).map(shown),
            ),
            ("QEMU sockets", self.paths.qemu_sockets.as_ref().map(shown)),
            ("Log", Some(self.log_file.as_ref().map_or("standard error".to_owned(), shown))),
            ("Commands", Some(format!("export OUTRIDER_CONFIG={}", quote(shown(&self.operator))))),
        ];
        let lines = lines
            .iter()
            .filter_map(|(name, text)| Some(format!("  {name:<14}{}\n", text.as_ref()?)));
        output::error_block(format_args!("Outrider is running.\n\n{}", lines.collect::<String>()));
        match self.next_step(urls.first()).await {
            Ok(next) => output::error_block(format_args!("Next: {next}")),
            Err(error) => eprintln!("Next: see `outrider status`; {}", error.sentence()),
        }
    }

    async fn next_step(&self, console: Option<&String>) -> Result<String, CommandError> {
        let Some(console) = console else {
            return Ok("`outrider vm list` shows the VMs, `outrider group create` protects them."
                .to_owned());
        };
        let operator = Connection::of_file(self.operator.clone(), LEADER_TIMEOUT).open()?;
        match operator
            .call(api::setup_calls::create_link(), &api::Empty {})
            .await
            .map_err(CommandError::from)
        {
            Ok(link) => Ok(format!(
                "open this link to create the administrator. It works once, until {}.\n\n  {console}{}\n\n\
                 The browser warns about the certificate, which this fabric has issued itself.",
                output::time(link.expires_unix_ms),
                link.path
            )),
            Err(error) if error.code() == Some(USER_REFUSED.code) => {
                let status = operator.call(api::setup_calls::status(), &()).await?;
                Ok(match status.groups {
                    0 => format!("log in, and protect your VMs: {console}/#/setup"),
                    _ => format!("log in at {console}"),
                })
            }
            Err(error) => Err(error),
        }
    }
}

/// The console's addresses; the first is the one for this machine.
fn console_urls(addresses: &Addresses) -> Vec<String> {
    let url = |at: &SocketAddr| match at.ip().is_unspecified() || at.ip() == Ipv4Addr::LOCALHOST {
        true => format!("https://localhost:{}", at.port()),
        false => format!("https://{at}"),
    };
    let names = ["coordinator console loopback", "coordinator console"];
    names.iter().filter_map(|name| addresses.get(*name)).map(url).collect()
}
