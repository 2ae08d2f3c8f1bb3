//! `outrider point serve`

use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args as ClapArgs;
use futures::FutureExt;
use outrider_api::{ReadAction, ReadPurpose};
use outrider_backends::Gateway;
use outrider_client::Operator;
use outrider_disk::ReadDisk;
use outrider_export::iscsi::{self, CHAP_USER};
use outrider_process::runtime::signals;
use outrider_terminal::{CommandError, CommandResult, output};
use serde::Serialize;

use super::iscsi::offer;
use crate::connect::Connection;
use crate::export::local::{STORAGE_TIMEOUT, announce_outage};
use crate::which::PointSelector;
use crate::without_coordinators::OfflineAccess;

/// Cache size for disk content, bytes.
const MEMORY: usize = 256 << 20;
/// How often the point is opened again, so that it is not removed while it is served.
const RENEW: Duration = Duration::from_secs(3600);
/// The pause after a renewal that has failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug, ClapArgs)]
pub(crate) struct Args {
    #[command(flatten)]
    which: PointSelector,
    /// A folder for the sockets and for what clients write; give it again to continue with these writes
    #[arg(long, value_name = "DIR")]
    overlay: PathBuf,
    /// Also offer the disks as an iSCSI target at this address, for example to a Hyper-V host: 10.0.0.5:3260
    #[arg(long, value_name = "IP:PORT")]
    iscsi: Option<SocketAddr>,
    #[command(flatten)]
    offline: OfflineAccess,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Serialize)]
struct ServeOutput<'a> {
    point_id: &'a str,
    sockets: &'a [PathBuf],
    iscsi: Option<IscsiLogin>,
}

#[derive(Serialize)]
struct IscsiLogin {
    portal: String,
    target: String,
    user: &'static str,
    secret_file: PathBuf,
}

pub(super) async fn run(args: Args, json: bool) -> CommandResult {
    let connection = args.connection.reading(ReadPurpose::new(ReadAction::Serve, ""));
    let (reading, operator) = Box::pin(args.which.open(&args.offline, &connection)).await?;
    let reading = reading.waiting(STORAGE_TIMEOUT, announce_outage);
    let point = &reading.id.to_string();
    let manifest = reading.manifest().await?;
    let disks = outrider_files::disks(reading.backend(), reading.sealer.clone(), &manifest, MEMORY);
    let sectors: Vec<u32> = disks.iter().map(|disk| disk.info().logical_sector).collect();
    let gateway = Gateway::start(&args.overlay, point, disks).await.map_err(|error| {
        let dir = args.overlay.display();
        CommandError::from(error).during(format!("cannot serve recovery point {point} in {dir}"))
    })?;
    let sockets = gateway.sockets();
    // Signals are caught from the first poll on. The target must not be left half made.
    let mut signal = std::pin::pin!(signals::wait_for_shutdown());
    if let Some(signal) = signal.as_mut().now_or_never() {
        return Ok(signal.map(|_| ExitCode::SUCCESS)?);
    }
    let target = match args.iscsi {
        Some(address) => {
            let name = iscsi::name(point.parse().map_err(std::io::Error::other)?);
            Some((
                offer(&args.overlay, point, address, sockets.iter().zip(sectors)).await?,
                name,
                address,
            ))
        }
        None => None,
    };
    if json {
        let iscsi = target.as_ref().map(|(target, name, address)| IscsiLogin {
            portal: address.to_string(),
            target: name.to_string(),
            user: CHAP_USER,
            secret_file: target.secret_file().into(),
        });
        output::result(true, &ServeOutput { point_id: point, sockets: &sockets, iscsi });
    } else {
        for socket in sockets {
            println!("{}", socket.display());
        }
        if let Some((target, name, address)) = &target {
            let secret = target.secret_file();
            eprintln!(
                "iSCSI target {name} at {address}; CHAP name {CHAP_USER}, secret in {}",
                secret.display()
            );
        }
        eprintln!("serving one disk on each socket; disconnect the clients, then press Ctrl-C");
    }
    tokio::select! {
        signal = signal => signal?,
        never = keep(operator.as_ref(), point) => match never {},
    };
    if let Some((target, ..)) = target
        && !target.stop().await
    {
        output::note(
            "initiators are still connected, so the iSCSI target stays; their reads wait until you \
             run this command again",
        );
    }
    gateway.stop().await;
    reading.close().await;
    Ok(ExitCode::SUCCESS)
}

async fn keep(operator: Option<&Operator>, point: &str) -> Infallible {
    loop {
        tokio::time::sleep(RENEW).await;
        let Some(operator) = operator else { continue };
        let Err(error) = operator.read_access(point).await else { continue };

        let why = CommandError::from(error).sentence();
        output::note(format!("cannot keep recovery point {point} from removal, retrying: {why}"));
        while operator.read_access(point).await.is_err() {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}
