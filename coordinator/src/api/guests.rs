//! Admits guests, and gives each its own keys.

use outrider_proto::source::{GUEST_PREFIX, guest_realm, is_guest};
use outrider_proto::status::status;
use outrider_proto::{error_code, rpc};
use outrider_state::Change;
use outrider_state::inventory::guests::GuestChange;
use tonic::Status;

use crate::leader::Leader;

/// Keeps a guest out of all realms but its own, and other hosts out of that one.
pub(super) fn check(hello: &rpc::Hello) -> Result<(), Status> {
    let rpc::Hello { host, realm, .. } = hello;
    if !is_guest(host) && !is_guest(realm) {
        return Ok(());
    }
    if guest_realm(host) != *realm
        || hello.capabilities.as_ref().is_none_or(|it| !it.restores.is_empty())
    {
        let why = format!(
            "a guest has a realm of its own, and no hypervisor: correct `hypervisor` of {host}, and set `realm` to {:?}",
            guest_realm(host)
        );
        return Err(status(&error_code::DENIED, why));
    }
    Ok(())
}

/// Makes a guest known, unless it is.
pub(super) async fn record(leader: &Leader, name: &str) -> Result<(), Status> {
    require_guest(name)?;
    let replica = leader.member().replica();
    if replica.read(|state| state.guests.contains_key(name)) {
        return Ok(());
    }
    let new = leader
        .keys()
        .and_then(|ring| replica.read(|state| ring.new_domain(state.keys.as_ref())).ok());
    let (id, keys) =
        new.ok_or_else(|| Status::unavailable("the coordinators have no keys yet; try again"))?;
    let change =
        Change::Guest { name: name.to_owned(), change: GuestChange::Add(id, Box::new(keys)) };
    leader.propose(change).await.map(drop).map_err(|error| super::proposal(leader, error))
}

pub(super) fn require_guest(name: &str) -> Result<(), Status> {
    match is_guest(name) {
        true => Ok(()),
        false => Err(Status::invalid_argument(format!(
            "this is only for guests, whose names begin with {GUEST_PREFIX:?}; {name:?} is none"
        ))),
    }
}
