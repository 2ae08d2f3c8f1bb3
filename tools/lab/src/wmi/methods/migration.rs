//! Storage migration.

use std::sync::Arc;

use outrider_wmi::lab::wire::Refusal;

use super::{Call, INVALID, Outcome};
use crate::cluster::Cluster;
use crate::host_path::host_path;
use crate::vm::migrate;

/// MigrationType: storage only.
const STORAGE: u64 = 32769;

/// `MigrateVirtualSystemToHost`. All files move into the new configuration folder.
pub(super) fn move_storage(cluster: &Arc<Cluster>, call: &Call) -> Result<Outcome, Refusal> {
    let kind = call.args.embedded("MigrationSettingData")?.and_then(|s| s.u64("MigrationType"));
    let settings = call.args.embedded("NewSystemSettingData")?.unwrap_or_default();
    let (Some(STORAGE), Some(folder)) =
        (kind, settings.str("ConfigurationDataRoot").map(host_path))
    else {
        return Ok(Outcome::code(INVALID));
    };
    let vm = cluster
        .read(|s| s.vm_by_ref(&call.host, call.args.str("ComputerSystem")).map(|vm| vm.id))?;
    let job = cluster.change(|s| s.begin_job(&call.host, None, &call.method, 307, None));
    Ok(Outcome::job(cluster.run_job(job, move |cluster| {
        migrate::storage_to(cluster, vm, &folder)?;
        Ok(Vec::new())
    })))
}
