//! Answers operators from a recovered state while no coordinator is running, in the same way as a
//! leader.

use std::time::SystemTime;

use outrider_api as api;
use outrider_postgres::FetchAnswer;
use outrider_proto::rpc;
use tonic::Status;

use super::findings::last_clean_answer;
use super::names;
use super::points::list::all_points;
use super::points::read_access::{find, reply};
use super::refusals::named;
use crate::leader::operator_ticket;
use crate::recovery::DiscoveredFabric;
use crate::recovery::points::DataGap;

impl DiscoveredFabric {
    /// Recovery points, the newest last. Of one VM if `vm` is not empty.
    ///
    /// # Errors
    /// The VM is unknown.
    pub fn list_points(
        &self,
        vm: &str,
        with_ways_back: bool,
    ) -> Result<Vec<api::RecoveryPoint>, Status> {
        all_points(&self.state, vm, with_ways_back)
    }

    /// The last clean point of a VM, by the findings in the state backup.
    ///
    /// # Errors
    /// The VM is unknown.
    pub fn last_clean(&self, vm: &str) -> Result<api::LastCleanAnswer, Status> {
        last_clean_answer(&self.state, vm)
    }

    /// What a request means.
    ///
    /// # Errors
    /// There is no such point, or the file is in a gap.
    pub fn choose(&self, request: &rpc::ReadAccessRequest) -> Result<FetchAnswer, Status> {
        let doubt = "too few storage nodes answer to tell where the log ends: start the others";
        find(&self.state, request, (!self.has_all_points).then_some(doubt), 0)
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
        let (point, gap) = match names::point(&self.state, point, vm) {
            Ok(listed) => (listed, None),
            Err(error) => {
                let (point, gap) = self.incomplete_point(point).ok_or_else(|| named(error))?;
                (point, Some(gap))
            }
        };

        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let now = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
        let access = self.access(&point.id);
        // The first domain of this state need not be the first one of the point's history.
        let domain = point.domain.or(self.state.keys.as_ref().map(|keys| keys.default_domain));
        let ticket = operator_ticket(self.fabric, &access.keys, point, operator, now);
        let mut reply = reply(&self.state, point, &access.keys, domain, &access.layout, ticket)?;

        if let Some((shown, gap)) = reply.point.as_mut().zip(gap) {
            shown.damage = gap.to_string();
            shown.damage_unconfirmed = matches!(gap, DataGap::Unknown { .. });
            shown.remedy = match gap {
                DataGap::Lost(_) => "--zero-lost writes the rest".to_owned(),
                DataGap::Unknown { .. } => "start that node".to_owned(),
            };
        }
        Ok(reply)
    }
}
