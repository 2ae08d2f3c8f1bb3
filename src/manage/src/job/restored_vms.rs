//! Waits until the coordinators list restored VMs. A job ends before that if the hypervisor's event
//! is late or lost.

use std::time::Duration;

use outrider_api as api;
use outrider_client::Operator;
use outrider_proto::ids::VmKey;
use outrider_terminal::output;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// If the event was lost, the VM appears only with the agent's next full inventory.
const MAX_WAIT: Duration = Duration::from_secs(30);

/// Warns if a VM is not listed after `timeout`, [`MAX_WAIT`] or Ctrl-C.
pub(super) async fn until_listed(
    operator: &Operator,
    jobs: &[api::Job],
    timeout: Option<Duration>,
) {
    let mut unlisted: Vec<(&str, VmKey)> = jobs
        .iter()
        .filter(|job| job.has_succeeded())
        .filter_map(|job| Some((&*job.target_name, job.restored_vm.parse().ok()?)))
        .collect();
    let all_listed = async {
        while let Some((_, vm)) = unlisted.last() {
            let found = operator.vms(&vm.to_string()).await.unwrap_or_default();
            if found.iter().any(|vm| vm.duplicate || !vm.host.is_empty()) {
                unlisted.pop();
            } else {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    };
    tokio::select! {
        () = all_listed => {}
        () = tokio::time::sleep(timeout.unwrap_or(MAX_WAIT).min(MAX_WAIT)) => {}
        Ok(()) = tokio::signal::ctrl_c() => {}
    }
    if let Some((name, _)) = unlisted.last() {
        output::note(format_args!(
            "{} is restored, but its agent has not reported it yet; other commands know it once \
             `outrider vm list` shows it",
            name
        ));
    }
}
