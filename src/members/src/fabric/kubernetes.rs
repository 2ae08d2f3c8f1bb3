//! `outrider fabric kubernetes`, `kubernetes-reconcile` and `kubernetes-scale-in`

use std::process::ExitCode;

use outrider_api::Empty;
use outrider_kubernetes::{FabricSecrets, ReconcileArgs, ScaleInArgs};
use outrider_process::runtime::signals;
use outrider_terminal::{CommandError, CommandResult, output};
use serde::Serialize;

#[derive(Serialize)]
struct SecretsOutput<'a> {
    fabric: String,
    made: Vec<&'a str>,
}

pub(super) async fn run(options: FabricSecrets, json: bool) -> CommandResult {
    let (fabric, made) = options.ensure().await?;
    if json {
        output::result(true, &SecretsOutput { fabric, made });
        return Ok(ExitCode::SUCCESS);
    }
    println!("fabric  {fabric}");
    for name in &made {
        println!("made Secret {name}");
    }
    if made.is_empty() {
        println!("all Secrets exist; none was changed");
    }
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn reconcile(args: ReconcileArgs) -> CommandResult {
    let describe = |error| CommandError::from(error).sentence();
    tokio::select! {
        Err(error) = outrider_kubernetes::reconcile(args, log, describe) => Err(error.into()),
        _ = signals::wait_for_shutdown() => Ok(ExitCode::SUCCESS),
    }
}

pub(super) async fn scale_in(args: ScaleInArgs, json: bool) -> CommandResult {
    outrider_kubernetes::scale_in(args, log).await?;
    if json {
        output::result(true, &Empty {});
    }
    Ok(ExitCode::SUCCESS)
}

fn log(line: &str) {
    eprintln!("{line}");
}
