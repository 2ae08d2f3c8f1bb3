//! `outrider fabric kubernetes-scale-in`: asks the reconciler for fewer pods, and waits. Helm runs it
//! before an upgrade or a rollback.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use outrider_terminal::{CommandError, CommandResult, output};
use serde_json::json;

use super::api::{ApiClient, ApiOptions, ObjectKind};
use super::stateful_set::{REFUSED, SCALE_TO, STATUS, StatefulSet};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(crate) struct ScaleInArgs {
    /// A StatefulSet, and the highest number of pods that it may have afterwards
    #[arg(value_name = "NAME=N", value_parser = parse_target, required = true)]
    targets: Vec<(String, usize)>,
    #[command(flatten)]
    api: ApiOptions,
}

fn parse_target(text: &str) -> Result<(String, usize), String> {
    let target = text.split_once('=').and_then(|(name, n)| Some((name.into(), n.parse().ok()?)));
    target.ok_or_else(|| "expected NAME=N, for example fab-outrider-storage=3".to_owned())
}

pub(crate) async fn run(args: ScaleInArgs, json: bool) -> CommandResult {
    let api = args.api.connect()?;
    for (name, target) in &args.targets {
        scale_in(&api, name, *target).await?;
    }
    if json {
        output::json(&json!({ "ok": true }));
    }
    Ok(ExitCode::SUCCESS)
}

async fn scale_in(api: &ApiClient, name: &str, target: usize) -> Result<(), CommandError> {
    let request = async |target: Option<String>| {
        let patch = json!({ "metadata": { "annotations": { SCALE_TO: target, STATUS: null } } });
        api.patch(ObjectKind::StatefulSet, name, &patch).await
    };
    let too_large = async || {
        let set = StatefulSet::get(api, name).await?;
        Ok::<_, CommandError>(set.filter(|set| set.replicas() > target))
    };
    if too_large().await?.is_none() {
        return Ok(());
    }
    request(Some(target.to_string())).await?;
    let mut shown = String::new();
    while let Some(set) = too_large().await? {
        let status = set.annotation(STATUS).unwrap_or("waiting for the reconciler");
        if let Some(reason) = status.strip_prefix(REFUSED) {
            request(None).await?;
            return Err(CommandError::refused(format!("{name} keeps its pods")).because(reason));
        }
        if set.annotation(SCALE_TO).is_none() {
            return Err(CommandError::new(format!(
                "{name} keeps its pods: the request was withdrawn"
            )));
        }
        if status != shown {
            eprintln!("{name}: {status}");
            status.clone_into(&mut shown);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
