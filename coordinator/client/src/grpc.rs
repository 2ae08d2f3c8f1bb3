//! A method for each released gRPC call, and shorthands for those that many commands make.

use std::time::Duration;

use bytes::Bytes;
use outrider_api::grpc::{BytesCodec, Message, decode};
use outrider_api::restores::MAX_PLAN_TIME;
use outrider_process::net::leader::Delivery::{self, AtLeastOnce as Retry, AtMostOnce as Once};
use outrider_proto::rpc;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Request, Status};

use crate::{MAX_REPLY_BYTES, Operator, Pending};

/// How long the leader may wait for the hosts that check a plan.
const PREVIEW_TIME: Duration = Duration::from_secs(20);
/// The call whose time grows with its VMs.
const PLAN_OF_MANY_VMS: &str = "/outrider.v1.Restores/PlanRestores";

macro_rules! methods {
    ($($service:ident {$(
        $method:ident = $operation:ident($request:ident) -> $reply:ident, $delivery:ident
        $(, waits_for_hosts: $waits:expr)?;
    )*})*) => {
        impl Operator {$($(
            #[doc = concat!("Calls `", stringify!($service), ".", stringify!($method), "`.")]
            pub async fn $operation(&self, request: rpc::$request) -> Result<rpc::$reply, Status> {
                let path = concat!("/outrider.v1.", stringify!($service), "/", stringify!($method));
                let conditions: &[fn(&rpc::$request) -> bool] = &[$($waits)?];
                let waits = conditions.iter().any(|holds| holds(&request));
                decode(self.unary(path, $delivery, waits, request.encode_to_vec()).await?)
            }
        )*)*}
    };
}

outrider_api::grpc_calls!(methods);

impl Operator {
    fn unary(
        &self,
        path: &'static str,
        delivery: Delivery,
        waits_for_hosts: bool,
        message: Vec<u8>,
    ) -> Pending<'_, Result<Bytes, Status>> {
        let may_take_minutes = waits_for_hosts && path == PLAN_OF_MANY_VMS;
        let time_of_hosts = if may_take_minutes { MAX_PLAN_TIME } else { PREVIEW_TIME };
        let longer = waits_for_hosts.then(|| self.timeout.saturating_add(time_of_hosts));

        let call = self.at_leader(delivery, longer.unwrap_or(self.timeout), move |channel| {
            let mut request = Request::new(message.clone());
            if let Some(timeout) = longer {
                request.set_timeout(timeout);
            }
            async move {
                let mut grpc = Grpc::new(channel).max_decoding_message_size(MAX_REPLY_BYTES);
                let not_ready = |error| Status::unknown(format!("Service was not ready: {error}"));
                grpc.ready().await.map_err(not_ready)?;
                grpc.unary(request, PathAndQuery::from_static(path), BytesCodec).await
            }
        });
        Box::pin(async move {
            // Without a leader, the command fails within the usual time.
            if may_take_minutes {
                self.list_hosts(rpc::ListHostsRequest::default()).await?;
            }
            call.await
        })
    }

    /// All members of the Raft group.
    pub async fn coordinators(&self) -> Result<Vec<rpc::Coordinator>, Status> {
        Ok(self.list_coordinators(rpc::ListCoordinatorsRequest {}).await?.coordinators)
    }

    /// All hosts.
    pub async fn hosts(&self) -> Result<Vec<rpc::Host>, Status> {
        Ok(self.list_hosts(rpc::ListHostsRequest {}).await?.hosts)
    }

    /// The VMs of this name, or all if it is empty.
    pub async fn vms(&self, name: &str) -> Result<Vec<rpc::Vm>, Status> {
        Ok(self.list_vms(rpc::ListVmsRequest { name: name.to_owned() }).await?.vms)
    }

    /// All protection groups.
    pub async fn groups(&self) -> Result<Vec<rpc::Group>, Status> {
        Ok(self.list_groups(rpc::ListGroupsRequest {}).await?.groups)
    }

    /// The retention policy of each group.
    pub async fn retention_rules(&self) -> Result<Vec<rpc::GroupRetention>, Status> {
        Ok(self.list_retention(rpc::ListRetentionRequest {}).await?.groups)
    }

    /// The jobs that match the request.
    pub async fn jobs(&self, request: rpc::ListJobsRequest) -> Result<Vec<rpc::Job>, Status> {
        Ok(self.list_jobs(request).await?.jobs)
    }

    /// The backups of one VM, or of all if `vm` is empty. Ways back are left out.
    pub async fn points(&self, vm: &str) -> Result<Vec<rpc::Point>, Status> {
        let request = rpc::ListPointsRequest { vm: vm.to_owned(), with_ways_back: false };

        Ok(self.list_points(request).await?.points)
    }

    /// The ticket, keys and layout for reading a recovery point.
    pub async fn read_access(&self, point_id: &str) -> Result<rpc::ReadAccessReply, Status> {
        let point_id = point_id.to_owned();
        self.grant_access(rpc::ReadAccessRequest { point_id, ..Default::default() }).await
    }

    /// The target of this name, or all if it is empty.
    pub async fn targets(&self, target: &str) -> Result<rpc::ListTargetsReply, Status> {
        self.list_targets(rpc::ListTargetsRequest { target: target.to_owned() }).await
    }

    /// The storage layout.
    pub async fn show_layout(&self) -> Result<rpc::LayoutReply, Status> {
        self.storage_layout(rpc::ShowLayoutRequest {}).await
    }
}
