//! `outrider point serve`

use std::convert::Infallible;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args as ClapArgs;
use outrider_node::hypervisor::Gateway;
use outrider_process::signals;
use serde_json::json;

use crate::cli::Done;
use crate::cli::connect::Connection;
use crate::cli::without_coordinators::Offline;
use crate::operator::Operator;
use crate::output;
use crate::report::{Failure, warn_of};
use crate::roles::{Reading, point_disks};

/// Cache size for disk content, bytes.
const MEMORY: usize = 256 << 20;
/// How often the point is opened again, so that it is not removed while it is served.
const RENEW: Duration = Duration::from_secs(3600);

#[derive(Debug, ClapArgs)]
pub(crate) struct Args {
    /// The recovery point
    #[arg(long)]
    point: String,
    /// A folder for the sockets and for what clients write; give it again to continue with these writes
    #[arg(long, value_name = "DIR")]
    overlay: PathBuf,
    #[command(flatten)]
    offline: Offline,
    #[command(flatten)]
    connection: Connection,
}

pub(super) async fn run(args: Args, json: bool) -> Done {
    let (reading, operator) = match args.offline.open().await? {
        Some(fabric) => (fabric.read(&args.point, "")?, None),
        None => {
            let operator = args.connection.open()?;
            let access = operator.read_access(&args.point).await?;
            warn_of(access.point.as_ref());
            (Reading::new(&access, operator.identity())?, Some(operator))
        }
    };
    let point = &reading.point;
    let disks = point_disks(&reading, MEMORY).await?;
    let gateway = Gateway::start(&args.overlay, point, disks).await.map_err(|error| {
        let dir = args.overlay.display();
        Failure::from(error).during(format!("cannot serve recovery point {point} in {dir}"))
    })?;
    let sockets = gateway.sockets();
    if json {
        output::json(&json!({ "ok": true, "point_id": point, "sockets": sockets }));
    } else {
        for socket in sockets {
            println!("{}", socket.display());
        }
        eprintln!("serving one disk on each socket; disconnect the clients, then press Ctrl-C");
    }
    tokio::select! {
        signal = signals::wait_for_shutdown() => signal?,
        never = keep(operator.as_ref(), point) => match never {},
    };
    gateway.stop().await;
    reading.close().await;
    Ok(ExitCode::SUCCESS)
}

async fn keep(operator: Option<&Operator>, point: &str) -> Infallible {
    let Some(operator) = operator else { return std::future::pending().await };
    loop {
        tokio::time::sleep(RENEW).await;
        if let Err(error) = operator.read_access(point).await {
            let why = Failure::from(error).sentence();
            eprintln!("warning: recovery point {point} may be removed while it is served: {why}");
        }
    }
}
