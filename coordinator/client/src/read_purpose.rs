//! Tells the leader why a command reads recovery points, so that it makes one audit entry.

use std::collections::BTreeSet;

use outrider_api as api;
use outrider_proto::rpc;

use crate::Operator;

impl Operator {
    /// All reads of this client belong to one command.
    #[must_use]
    pub fn reading(self, purpose: api::ReadPurpose) -> Self {
        *self.read_purpose.lock() = Some(purpose);
        self
    }

    /// Announces the recovery points that the command is going to open.
    pub fn expect_points<'p>(&self, points: impl IntoIterator<Item = &'p api::RecoveryPoint>) {
        let point_vms = Vec::from_iter(points.into_iter().map(|point| point.vm.as_str()));
        self.expect_point_count(point_vms.len());

        let vms = BTreeSet::from_iter(point_vms).into_iter().take(api::MAX_ANNOUNCED_VMS);
        if let Some(purpose) = &mut *self.read_purpose.lock() {
            purpose.vms = Vec::from_iter(vms).join("\n");
        }
    }

    /// The same for points of one VM.
    pub fn expect_point_count(&self, point_count: usize) {
        if let Some(purpose) = &mut *self.read_purpose.lock() {
            purpose.point_count = point_count;
        }
    }

    pub(crate) fn read_purpose_header(&self) -> Option<rpc::Header> {
        let encoded = serde_urlencoded::to_string(self.read_purpose.lock().as_ref()?).ok()?;

        Some(rpc::Header { name: api::READ_PURPOSE_HEADER.to_owned(), value: encoded.into_bytes() })
    }
}
