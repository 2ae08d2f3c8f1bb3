//! Key protectors. The hypervisor returns them as bytes, and the guardian service parses them.

use std::sync::Arc;

use outrider_wmi::lab::wire::Refusal;
use outrider_wmi::{Object, Value};

use super::{Call, DONE, INVALID, Outcome};
use crate::cluster::Cluster;
use crate::vm::definition::{VM_FOLDER, state_key};
use crate::vm::hardware::{Security, byte};

/// The value for a VM without a key protector.
const NONE: [u8; 4] = [0, 0, 0, 4];

pub(super) fn call(cluster: &Arc<Cluster>, call: &Call) -> Option<Result<Outcome, Refusal>> {
    Some(match call.method.as_str() {
        "GetKeyProtector" => key_protector(cluster, call),
        "SetKeyProtector" | "ModifySecuritySettings" => modify(cluster, call),
        "NewByGuardians" => new_protector(cluster, call),
        "ConvertToByRawBytes" => read(cluster, call),
        _ => return None,
    })
}

fn key_protector(cluster: &Arc<Cluster>, call: &Call) -> Result<Outcome, Refusal> {
    let settings = call.args.embedded("SecuritySettingData")?.unwrap_or_default();
    let config = super::args::settings_id(&settings);
    let Some(config) = config else { return Ok(Outcome::code(INVALID)) };
    let protector = cluster.read(|s| {
        let all = s.vms.values().chain(s.planned.values()).filter(|vm| vm.host == call.host);
        let mut found = all
            .filter(|vm| vm.id == config || vm.checkpoints.iter().any(|c| c.id == config))
            .map(|vm| vm.hardware.security.as_ref().map(Security::protector));
        found.next()
    });
    let Some(protector) = protector else { return Ok(Outcome::code(INVALID)) };
    let bytes = protector.unwrap_or_else(|| NONE.to_vec());
    let bytes = Value::Array(bytes.into_iter().map(byte).collect());
    Ok(Outcome::code(DONE).with("KeyProtector", bytes))
}

fn read(cluster: &Arc<Cluster>, call: &Call) -> Result<Outcome, Refusal> {
    let Some((guardians, _)) = Security::read(&call.args.bytes("Bytes")) else {
        return Ok(Outcome::code(INVALID));
    };
    let held = cluster.read(|s| s.hosts.get(&call.host).map(|h| h.resources.guardians.clone()));
    let held = held.unwrap_or_default();
    let objects: Vec<Object> = guardians.iter().map(|g| g.object(held.contains(g))).collect();
    let embedded = |o: &Object| Value::Object(Box::new(o.clone()));
    let Some(owner) = objects.first().map(embedded) else { return Ok(Outcome::code(INVALID)) };
    let output = Object::new("MSFT_HgsKeyProtector", "")
        .with("Owner", owner)
        .with("Guardians", Value::Array(objects.iter().map(embedded).collect()));
    Ok(Outcome::code(DONE).with("cmdletOutput", Value::Object(Box::new(output))))
}

fn new_protector(cluster: &Cluster, call: &Call) -> Result<Outcome, Refusal> {
    let owner = call.args.embedded("Owner")?.unwrap_or_default();
    let guardians =
        cluster.read(|s| s.hosts.get(&call.host).map(|h| h.resources.guardians.clone()));
    let found =
        guardians.unwrap_or_default().into_iter().find(|g| owner.str("Name") == Some(&g.name));
    let Some(guardian) = found else { return Ok(Outcome::code(INVALID)) };
    let raw = Security { guardians: vec![guardian], ..Security::default() }.protector();
    let output = Object::new("MSFT_HgsKeyProtector", "")
        .with("RawData", Value::Array(raw.into_iter().map(byte).collect()));
    Ok(Outcome::code(DONE).with("cmdletOutput", output))
}

/// Sets the key protector of a VM, or turns on its TPM, which needs one.
fn modify(cluster: &Cluster, call: &Call) -> Result<Outcome, Refusal> {
    let settings = call.args.embedded("SecuritySettingData")?.unwrap_or_default();
    let guardians = Security::read(&call.args.bytes("KeyProtector"));
    Ok(Outcome::code(cluster.change(|s| {
        let Some(vm) = super::args::settings_id(&settings).and_then(|id| s.vms.get_mut(&id)) else {
            return INVALID;
        };
        // Its guest state may have been replaced.
        let stored = state_key(&vm.folder.join(VM_FOLDER).join(vm.guid()));
        match (guardians, &mut vm.hardware.security) {
            (Some((guardians, key)), security) => {
                let old = security.take().unwrap_or_default();
                let state_key = stored.unwrap_or(old.state_key);
                *security = Some(Security { guardians, key, state_key, ..old });
            }
            (None, Some(security)) => security.tpm = settings.bool("TpmEnabled") == Some(true),
            (None, None) => return INVALID,
        }
        DONE
    })))
}
