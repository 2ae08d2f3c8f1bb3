//! Method calls: checks, return codes and jobs, and the points at which a test can hold, delay or
//! fail them.

mod args;
mod cluster;
mod drives;
mod export;
mod guest_files;
pub(crate) mod image;
mod initiator;
mod migration;
mod planned;
mod screen;
mod security;
mod snapshot;
mod system;

use std::path::Path;
use std::sync::Arc;

pub(crate) use args::Args;
use outrider_wmi::lab::wire::Refusal;
use outrider_wmi::{
    NS_CIM, NS_CLUSTER, NS_HGS, NS_STORAGE, NS_VIRTUALIZATION, Object, Value, embedded,
};
pub(crate) use system::announce_new;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::cluster::Cluster;
use crate::control::Quirk;
use crate::control::{CallRecord, FaultKind, When};
use crate::host_path::is_within;
use crate::model::guid;
use crate::wmi::jobs;
use crate::wmi::jobs::StartedJob;

/// Maximum number of recorded calls.
const MAX_CALLS: usize = 100_000;

/// Return values.
pub(crate) const DONE: u32 = 0;
pub(crate) const STARTED: u32 = 4096;
pub(crate) const FAILED: u32 = 32768;
pub(crate) const INVALID: u32 = 32773;
pub(crate) const IN_USE: u32 = 32774;
pub(crate) const WRONG_STATE: u32 = 32775;
pub(crate) const FILE_NOT_FOUND: u32 = 32779;

/// One call.
#[derive(Debug, Clone)]
pub(crate) struct Call {
    pub(crate) host: String,
    pub(crate) namespace: String,
    pub(crate) path: String,
    pub(crate) method: String,
    pub(crate) args: Args,
}

/// Out parameters, and the end of the job if the call started one.
pub(crate) struct Outcome {
    out: Object,
    done: Option<oneshot::Receiver<()>>,
}

impl Outcome {
    /// Only a return value.
    pub(crate) fn code(code: u32) -> Self {
        Self { out: Object::new("__PARAMETERS", "").with("ReturnValue", code), done: None }
    }

    /// Return value 4096 and the reference to a job.
    pub(crate) fn job(started: StartedJob) -> Self {
        let mut outcome = Self::code(STARTED).with("Job", Value::Ref(jobs::path(started.id)));
        outcome.done = Some(started.done);
        outcome
    }

    pub(crate) fn with(mut self, name: &str, value: impl Into<Value>) -> Self {
        self.out.set(name, value);
        self
    }
}

/// Calls a method. Once its work has begun, it continues even if the caller disconnects. A call
/// that is held before its work begins is dropped with its caller.
pub(crate) async fn exec(
    cluster: &Arc<Cluster>,
    call: Call,
    caller_gone: &CancellationToken,
) -> Result<Object, Refusal> {
    let vm = cluster.read(|s| args::vm_of(s, &call));
    wait_if_held(cluster, &call.method, vm, &call.host, caller_gone).await?;
    let fails = |kind: &FaultKind| match kind {
        FaultKind::CallFails { method, code } if *method == call.method => Some(*code),
        _ => None,
    };
    if let Some(code) = cluster.change(|s| s.trigger_fault(vm, Some(&call.host), fails)) {
        return Err(Refusal::Paused { what: call.method, code });
    }
    let inner = cluster.clone();
    let work = cluster.tasks.spawn(async move { perform(&inner, call, vm).await });
    work.await.unwrap_or_else(|_| Err(invalid("the call", "the lab is ending")))
}

/// Removes a hold when the held call ends for any reason, including when its future is dropped.
struct EndHold<'a> {
    cluster: &'a Cluster,
    hold: u64,
}

impl Drop for EndHold<'_> {
    fn drop(&mut self) {
        self.cluster.change(|s| s.holds.retain(|h| h.id != self.hold));
    }
}

async fn released(cluster: &Cluster, hold: u64) {
    cluster.until(|s| s.holds.iter().all(|h| h.id != hold).then_some(())).await;
}

async fn perform(cluster: &Arc<Cluster>, call: Call, vm: Option<Uuid>) -> Result<Object, Refusal> {
    let (delay, code) = cluster.change(|s| {
        let host = Some(call.host.as_str());
        let delay = s.trigger_fault(vm, host, |k| match k {
            FaultKind::Delay { ms, .. } if k.is_about(&call.method) => Some(*ms),
            _ => None,
        });
        let code = s.trigger_fault(vm, host, |k| match k {
            FaultKind::MethodReturns { code, .. } if k.is_about(&call.method) => Some(*code),
            _ => None,
        });
        (delay, code)
    });
    if let Some(ms) = delay {
        cluster.pause(ms).await;
    }
    let result = match code {
        Some(code) => Ok(Outcome::code(code)),
        None => dispatch(cluster, &call).await,
    };
    let code = match &result {
        Ok(outcome) => outcome.out.u64("ReturnValue").and_then(|c| u32::try_from(c).ok()),
        Err(_) => None,
    };
    cluster.change(|s| {
        let order = s.next();
        if s.calls.len() == MAX_CALLS {
            s.calls.pop_front();
        }
        s.calls.push_back(CallRecord {
            order,
            host: call.host.clone(),
            method: call.method.clone(),
            path: call.path.clone(),
            vm,
            code: code.unwrap_or(FAILED),
        });
    });
    let mut outcome = result?;
    if cluster.read(|s| s.has_quirk(Quirk::MethodsFinishAtOnce)) {
        outcome = finish_at_once(cluster, &call.method, outcome).await;
    }
    if let Some(hold) = cluster.change(|s| s.catch(&call.method, vm, &call.host, When::After)) {
        if let Some(done) = outcome.done {
            // The job ends, or the lab stops.
            let _ = done.await;
        }
        cluster.change(|s| s.hold_now(hold));
        tokio::select! {
            () = released(cluster, hold) => {}
            () = cluster.cancel.cancelled() => {}
        }
    }
    let with_code = !cluster.read(|s| s.has_quirk(Quirk::ClusterErrorsLackCodes));
    super::schema::finish_method(&call.path, &call.method, &outcome.out, with_code)
}

/// Blocks a call or a read while a hold for its `name` lasts.
pub(crate) async fn wait_if_held(
    cluster: &Arc<Cluster>,
    name: &str,
    vm: Option<Uuid>,
    host: &str,
    caller_gone: &CancellationToken,
) -> Result<(), Refusal> {
    // A change wakes everything that waits for the state.
    if cluster.read(|s| s.holds.is_empty()) {
        return Ok(());
    }
    let Some(hold) = cluster.change(|s| s.catch(name, vm, host, When::Before)) else {
        return Ok(());
    };
    cluster.change(|s| s.hold_now(hold));
    let _ends_with_caller = EndHold { cluster, hold };
    tokio::select! {
        () = released(cluster, hold) => Ok(()),
        () = caller_gone.cancelled() => {
            Err(invalid(name, "the caller disappeared before the call happened"))
        }
    }
}

/// Waits for the job of a call, and returns its result instead.
async fn finish_at_once(cluster: &Cluster, method: &str, mut outcome: Outcome) -> Outcome {
    let Some(done) = outcome.done.take() else { return outcome };
    // The job ends, or the lab stops.
    let _ = done.await;
    let job = cluster.read(|s| {
        s.jobs.values().find(|j| outcome.out.str("Job") == Some(&jobs::path(j.id))).cloned()
    });
    let Some(job) = job else { return Outcome::code(FAILED) };
    let parameter = match method {
        "DefineSystem" | "RealizePlannedSystem" => "ResultingSystem",
        "ImportSystemDefinition" => "ImportedSystem",
        "CreateSnapshot" => "ResultingSnapshot",
        "ConvertToReferencePoint" => "ResultingReferencePoint",
        _ => return Outcome::code(job.error_code.into()),
    };
    Outcome::code(job.error_code.into())
        .with(parameter, job.affected.first().cloned().map_or(Value::Null, Value::Ref))
}

async fn dispatch(cluster: &Arc<Cluster>, call: &Call) -> Result<Outcome, Refusal> {
    let is_initiator = [NS_STORAGE, NS_CIM].iter().any(|n| call.namespace.eq_ignore_ascii_case(n));
    if is_initiator && !call.path.contains('.') {
        // A static method is called on its class.
        return initiator::call(cluster, call, Object::new(call.path.as_str(), "")).await;
    }
    // The provider of this host must have the object.
    let target =
        cluster.read(|s| crate::wmi::classes::get(s, &call.host, &call.namespace, &call.path))?;
    if is_initiator {
        return initiator::call(cluster, call, target).await;
    }
    let unknown = || invalid(&call.method, "no such method on this class");
    let class = target.class.as_str();
    if call.namespace.eq_ignore_ascii_case(NS_CLUSTER) {
        return cluster::call(cluster, call, &target).await.unwrap_or_else(|| Err(unknown()));
    }
    if call.namespace.eq_ignore_ascii_case(NS_HGS) {
        return security::call(cluster, call).unwrap_or_else(|| Err(unknown()));
    }
    if !call.namespace.eq_ignore_ascii_case(NS_VIRTUALIZATION) {
        return Err(Refusal::NoNamespace(call.namespace.clone()));
    }
    match class {
        "Msvm_VirtualSystemSnapshotService" | "Msvm_VirtualSystemReferencePointService" => {
            snapshot::call(cluster, call).unwrap_or_else(|| Err(unknown()))
        }
        "Msvm_ImageManagementService" => {
            image::call(cluster, call).await.unwrap_or_else(|| Err(unknown()))
        }
        "Msvm_VirtualSystemManagementService" | "Msvm_ComputerSystem" => {
            system::call(cluster, call).unwrap_or_else(|| Err(unknown()))
        }
        "Msvm_VirtualSystemMigrationService" => migration::move_storage(cluster, call),
        "Msvm_SecurityService" => security::call(cluster, call).unwrap_or_else(|| Err(unknown())),
        "Msvm_ShutdownComponent" if call.method == "InitiateShutdown" => {
            Ok(system::shut_down(cluster, &target).await)
        }
        "Msvm_GuestFileService" if call.method == "CopyFilesToGuest" => {
            guest_files::copy(cluster, call, &target)
        }
        "Msvm_ConcreteJob" if call.method == "GetErrorEx" => Ok(job_errors(cluster, &target)),
        _ => Err(unknown()),
    }
}

/// The errors of a job, each with the device that it concerns.
fn job_errors(cluster: &Cluster, job: &Object) -> Outcome {
    let details = cluster.read(|s| {
        let found = s.jobs.values().find(|j| job.str("InstanceID") == Some(&guid(j.id)));
        found.map(|j| j.details.clone()).unwrap_or_default()
    });
    let error = |(source, message): &(String, String)| {
        let error = Object::new("Msvm_Error", "")
            .with("CIMStatusCode", 1_u32)
            .with("ErrorType", 4_u16)
            .with("PerceivedSeverity", 3_u16)
            .with("MessageID", "32773")
            .with("Message", message.as_str())
            .with("ErrorSource", source.as_str())
            .with("ErrorSourceFormat", 2_u16);
        Value::Str(embedded::to_text(&error))
    };
    let errors: Vec<Value> = details.iter().map(error).collect();
    Outcome::code(DONE).with("Errors", Value::Array(errors))
}

/// Writes properties of an instance. Only cluster groups are writable.
pub(crate) fn put(
    cluster: &Cluster,
    host: &str,
    namespace: &str,
    path: &str,
    properties: &[(String, Value)],
) -> Result<(), Refusal> {
    let target = cluster.read(|s| crate::wmi::classes::get(s, host, namespace, path))?;
    if !["MSCluster_ResourceGroup", "MSCluster_Resource"].contains(&target.class.as_str()) {
        return Err(invalid(path, "instances of this class cannot be written"));
    }
    cluster.change(|s| {
        let id = cluster::vm_of_group(s, &target).ok_or_else(|| invalid(path, "no such group"))?;
        let vm = s.vm_mut(id).map_err(|e| invalid(path, &e.to_string()))?;
        for (name, value) in properties {
            match value {
                Value::Object(private) if target.class == "MSCluster_Resource" => {
                    let action = private.u64("OfflineAction").and_then(|n| n.try_into().ok());
                    vm.shape.offline_action =
                        action.ok_or_else(|| invalid(path, "only OfflineAction can be written"))?;
                }
                _ => vm.group.set(name, value).map_err(|e| invalid(path, &e))?,
            }
        }
        s.announce_group(id, None);
        Ok(())
    })
}

/// A real ACL holds about 1,600 accounts. With few, a leak shows within a test.
const MAX_ACL_ACCOUNTS: usize = 4;

/// Gives a VM's account access to the files in a folder.
pub(crate) fn grant(cluster: &Cluster, vm: &str, folder: &Path) -> Result<(), Refusal> {
    let id: Uuid = vm.parse().map_err(|_| invalid("grant", "no GUID"))?;
    cluster.change(|s| {
        let fails = s.has_fault(None, None, |kind| *kind == FaultKind::GrantsFail);
        let acl = s.acls.entry(folder.to_owned()).or_default();
        // The ACL goes with its folder.
        let created = folder.metadata().and_then(|it| it.created()).ok();
        acl.retain(|(account, of)| *account != id && *of == created && created.is_some());
        if fails || acl.len() >= MAX_ACL_ACCOUNTS {
            return Err(invalid("grant", "the ACL cannot take another entry"));
        }
        acl.push((id, created));

        // The disks of a VM may lie on several volumes, and each folder needs its own entry.
        let mut open_folders = Vec::new();
        for (folder, acl) in &s.acls {
            let created = folder.metadata().and_then(|metadata| metadata.created()).ok();
            if acl.contains(&(id, created)) {
                open_folders.push(folder.clone());
            }
        }

        let vm = s.vm_mut(id).map_err(|e| invalid("grant", &e.to_string()))?;
        let mut files = vm.disks.iter().flat_map(|disk| &disk.chain);
        vm.rights |= files.all(|file| open_folders.iter().any(|folder| is_within(file, folder)));
        Ok(())
    })
}

pub(crate) fn invalid(what: &str, reason: &str) -> Refusal {
    Refusal::Invalid { what: what.to_owned(), reason: reason.to_owned() }
}
