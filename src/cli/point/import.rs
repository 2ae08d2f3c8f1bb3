//! `outrider point import`

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args as ClapArgs;
use outrider_process::secret::kit::RecoveryKit;
use outrider_proto::rpc;
use serde_json::json;

use crate::cli::Done;
use crate::cli::connect::Connection;
use crate::output::{self, bytes};
use crate::portable::{Importer, Portable};
use crate::report::Failure;

#[derive(Debug, ClapArgs)]
pub(crate) struct Args {
    /// The folder that `outrider point copy` made
    #[arg(long, value_name = "DIR")]
    from: PathBuf,
    /// Only this recovery point, by its id in the folder
    #[arg(long, conflicts_with = "vm")]
    point: Option<String>,
    /// Only the points of this VM (name or id)
    #[arg(long)]
    vm: Option<String>,
    /// The recovery kit of the fabric that made the folder, if that is another one; it stays on this machine
    #[arg(long, value_name = "FILE")]
    kit: Option<PathBuf>,
    #[command(flatten)]
    connection: Connection,
}

pub(super) async fn run(args: Args, json: bool) -> Done {
    let operator = args.connection.open()?;
    let kit = args.kit.as_deref().map(RecoveryKit::load).transpose()?;
    let folder = match &kit {
        Some(kit) => Portable::read(&args.from, kit.fabric)?,
        None => Portable::read_any(&args.from)?,
    };
    let mut importer = Importer::new(&operator, &folder, kit.as_ref());
    // A point whose entry cannot be read is missing from an import of all points.
    let is_narrowed = args.point.is_some() || args.vm.is_some();
    let (mut done, mut ok) = (Vec::new(), is_narrowed || folder.unreadable_points().is_empty());
    for source in chosen(&folder, &args)? {
        let before = importer.sent_bytes;
        let result = importer.import(&source).await;
        let sent = importer.sent_bytes - before;
        let (name, taken) = (output::plain(&source.vm_name), output::time(source.taken_unix_ms));
        let mut entry = json!({
            "source_point_id": source.point_id, "vm_name": source.vm_name, "ok": result.is_ok(), "sent_bytes": sent,
        });
        match result {
            Ok(imported) => {
                if !json {
                    let what =
                        if imported.new { "is imported and held" } else { "was listed already" };
                    let (id, sent) = (&imported.point_id, bytes(sent));
                    println!(
                        "{name}: the recovery point of {taken} {what} as {id}, {sent} were sent"
                    );
                }
                (entry["point_id"], entry["new"]) = (json!(imported.point_id), json!(imported.new));
            }
            // The other points are imported all the same.
            Err(failure) => {
                let id = &source.point_id;
                let failure =
                    failure.during(format!("recovery point {id} of {name} was not imported"));
                eprintln!("{failure}");
                (ok, entry["error"]) = (false, json!(failure.sentence()));
            }
        }
        done.push(entry);
    }
    if json {
        output::json(&json!({ "ok": ok, "dir": args.from, "points": done }));
    }
    Ok(if ok { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// The points to import. The newest come first, because they are usually needed first.
fn chosen(folder: &Portable, args: &Args) -> Result<Vec<rpc::Point>, Failure> {
    let vm = args.vm.as_deref().unwrap_or_default();
    let mut points = folder.points(vm);
    if args.point.is_some() || points.is_empty() {
        return Ok(vec![folder.point(args.point.as_deref().unwrap_or_default(), vm)?.clone()]);
    }
    points.reverse();
    Ok(points)
}
