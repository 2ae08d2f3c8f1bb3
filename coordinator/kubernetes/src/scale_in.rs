//! Asks the reconciler for fewer pods, and waits. Helm does so before an upgrade or a rollback.

use std::time::Duration;

use clap::Args;

use crate::KubernetesError;
use crate::api::{ApiClient, ApiOptions};
use crate::object::{MetadataPatch, ObjectKind, Patch};
use crate::stateful_set::{REFUSED, SCALE_TO, STATUS, StatefulSet};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The StatefulSets to shrink.
#[derive(Debug, Args)]
pub struct ScaleInArgs {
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

/// Returns when no StatefulSet has more pods than its target. `log` gets the progress.
pub async fn scale_in(args: ScaleInArgs, log: fn(&str)) -> Result<(), KubernetesError> {
    let api = args.api.connect()?;
    for (name, target) in &args.targets {
        shrink(&api, name, *target, log).await?;
    }
    Ok(())
}

async fn shrink(
    api: &ApiClient,
    name: &str,
    target: usize,
    log: fn(&str),
) -> Result<(), KubernetesError> {
    let request = async |target: Option<String>| {
        let annotations = [(SCALE_TO.to_owned(), target), (STATUS.to_owned(), None)].into();
        let metadata = MetadataPatch { annotations, ..MetadataPatch::default() };
        let patch = Patch::StatefulSet { metadata, spec: None };
        api.patch(ObjectKind::StatefulSet, name, &patch).await
    };
    let too_large = async || {
        let set = StatefulSet::get(api, name).await?;
        Ok::<_, KubernetesError>(set.filter(|set| set.replicas() > target))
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
            return Err(KubernetesError::ScaleInRefused {
                name: name.to_owned(),
                reason: reason.to_owned(),
            });
        }
        if set.annotation(SCALE_TO).is_none() {
            return Err(KubernetesError::ScaleInWithdrawn(name.to_owned()));
        }
        if status != shown {
            log(&format!("{name}: {status}"));
            status.clone_into(&mut shown);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
