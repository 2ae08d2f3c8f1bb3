//! The support bundle of the whole fabric.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;

use axum::body::Body;
use futures::future::{join, join_all};
use outrider_api as api;
use outrider_process::runtime::blocking;
use outrider_process::support::Bundle;
use outrider_state::State;
use outrider_state::jobs::{JobEnd, JobStage};
use serde_json::json;

use crate::console::Console;
use crate::error::ApiResult;
use crate::http::call::Call;
use crate::http::output::FileDownload;
use crate::http::route::Route;

/// How many of the newest jobs are listed.
const MAX_JOBS: usize = 500;
/// How many hosts are asked for their bundles.
const MAX_HOSTS: usize = 8;

pub(super) fn routes() -> Vec<Route> {
    api::support_calls!(Route)
}

async fn bundle(call: Call) -> ApiResult<FileDownload> {
    let operator = call.operator();
    operator.note("download support bundle", "").await?;

    let status = operator.fabric_status().await?;
    let jobs = operator.list_jobs(api::JobQuery { limit: MAX_JOBS, ..Default::default() })?.jobs;

    let mut bundle = Bundle::default();
    let parts = [
        ("fabric/status.json", json!(api::StatusAnswer { status })),
        ("fabric/hosts.json", json!(operator.list_hosts())),
        ("fabric/jobs.json", json!(jobs)),
    ];
    for (name, value) in parts {
        bundle.add_json(name, Ok(value));
    }

    // The machines can take minutes, so the answer begins before they are asked.
    let console = std::sync::Arc::clone(&call.console);
    let archive = async move {
        add_machines(&mut bundle, &console).await;
        let contents = blocking::run(|| bundle.finish(env!("CARGO_PKG_VERSION"))).await?;
        Ok::<_, io::Error>(contents.archive)
    };
    Ok(FileDownload {
        name: format!("outrider-support-{}.zip", jiff::Timestamp::now().strftime("%Y%m%d-%H%M%S")),
        size: None,
        body: Body::from_stream(futures::stream::once(archive)),
    })
}

async fn add_machines(bundle: &mut Bundle, console: &Console) {
    let mut hosts = console.read(hosts_by_latest_trouble);
    let further_hosts = hosts.split_off(hosts.len().min(MAX_HOSTS));
    let requests = hosts.iter().map(|host| console.leader.support_bundle(host));
    let (own_archive, host_archives) = join(console.support.run(), join_all(requests)).await;

    let advice = |reason: String| format!("{reason}; run `outrider support-bundle` there");
    bundle.add_archive("leader", own_archive.map_err(|error| advice(error.to_string())));
    for (host, archive) in hosts.iter().zip(host_archives) {
        // The name of a guest has a colon, which Windows does not allow in that of a file.
        bundle.add_archive(&format!("hosts/{}", host.replace(':', "=")), archive.map_err(advice));
    }
    if !further_hosts.is_empty() {
        let reason = format!("only {MAX_HOSTS} are asked, and not {}", further_hosts.join(", "));
        bundle.note_missing("further hosts", &advice(reason));
    }
}

/// All hosts: first those of the newest failed jobs, then those of the newest jobs with warnings.
fn hosts_by_latest_trouble(state: &State) -> Vec<String> {
    let mut latest_trouble = BTreeMap::new();
    for job in state.jobs.iter() {
        let has_failed = matches!(job.stage, JobStage::Ended { end: JobEnd::Failed, .. });
        if !has_failed && job.warnings.is_empty() {
            continue;
        }

        for host in job.hosts() {
            let latest = latest_trouble.entry(host).or_insert((false, 0));
            *latest = (has_failed, job.created_ms).max(*latest);
        }
    }

    let mut hosts = Vec::from_iter(state.hosts.keys().cloned());
    hosts.sort_by_key(|host| Reverse(latest_trouble.get(host).copied()));
    hosts
}
