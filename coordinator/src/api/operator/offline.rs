//! Answers operators from a recovered state while no coordinator is running, in the same way as a
//! leader.

use std::time::SystemTime;

use outrider_control::sessions::wire_layout;
use outrider_proto::rpc;
use tonic::Status;

use super::refusals::named;
use super::{list_points, names, view};
use crate::identity::keys::wrapped;
use crate::leader::operator_ticket;
use crate::recovery::DiscoveredFabric;

impl DiscoveredFabric {
    /// Recovery points, the newest last. Of one VM if `vm` is not empty.
    ///
    /// # Errors
    /// The VM is unknown.
    pub fn list_points(&self, vm: &str) -> Result<Vec<rpc::Point>, Status> {
        list_points(&self.state, vm)
    }

    /// Ticket, keys and layout that allow `operator` to read a point, given by its id or as the
    /// latest one of a VM.
    ///
    /// # Errors
    /// The point or the VM is unknown.
    pub fn read_access(
        &self,
        point: &str,
        vm: &str,
        operator: &str,
    ) -> Result<rpc::ReadAccessReply, Status> {
        let point = names::point(&self.state, point, vm).map_err(named)?;
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let now = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
        let access = self.access(&point.id);
        // The first domain of this state need not be the first one of the point's history.
        let domain = point.domain.or(self.state.keys.as_ref().map(|keys| keys.default_domain));
        let keys = access.keys.domain(self.state.keys.as_ref(), domain);
        let keys = keys.map_err(|error| Status::data_loss(error.to_string()))?.keys;
        Ok(rpc::ReadAccessReply {
            point: Some(view::point(&self.state, point)),
            ticket: operator_ticket(self.fabric, &access.keys, point, operator, now),
            keys: Some(keys.as_ref().into()),
            layout: wire_layout(&access.layout),
            wrapped_keys: wrapped(self.state.keys.as_ref(), point.domain),
        })
    }
}
