//! Certificates that an operator revoked.

use outrider_proto::error_code::{NOT_REVOKED, REVOKED};
use outrider_proto::role::Role;
use outrider_proto::rpc;
use outrider_proto::rpc::certificates_client::CertificatesClient;
use outrider_proto::rpc::operator_client::OperatorClient;
use outrider_proto::rpc::revocations_client::RevocationsClient;
use tonic::Status;

use crate::code;
use crate::fabric::Fabric;
use crate::fake::{StorageNode, eventually};

fn named(role: Role, name: &str) -> rpc::RevokeRequest {
    rpc::RevokeRequest { role: role.to_string(), name: name.to_owned(), ..Default::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_certificate_is_refused_by_every_member_also_on_open_connections() {
    let fabric = Fabric::start(3).await;
    let leader = fabric.leader().await;
    let node = StorageNode::attach(&fabric, "s1", 1).await;
    let eve = fabric.identity(Role::Operator, "eve");
    let status = async |client: &OperatorClient<_>| {
        client.clone().status(rpc::StatusRequest {}).await.map(drop)
    };
    let mut clients = Vec::new();
    for id in [1, 2, 3] {
        let client = OperatorClient::new(fabric.channel(id, &eve).await);
        status(&client).await.expect("she is an operator");
        clients.push((id, client));
    }
    let channel = fabric.channel(leader, &eve).await;
    let mut watcher = OperatorClient::new(channel.clone());
    let watch = watcher.watch_jobs(rpc::WatchJobsRequest::default()).await;
    let mut watch = watch.expect("she watches").into_inner();

    let ann = fabric.identity(Role::Operator, "ann");
    let mut by_ann = RevocationsClient::new(fabric.channel(leader, &ann).await);
    let refused = async |result: Result<_, Status>| code(&result.map(drop).expect_err("refused"));
    let own = by_ann.revoke(named(Role::Operator, "ann")).await;
    assert_eq!(refused(own).await, NOT_REVOKED.code, "she would lock herself out");
    let member = by_ann.revoke(named(Role::Coordinator, "c2")).await;
    assert_eq!(refused(member).await, NOT_REVOKED.code, "it votes");
    // A new fabric first has to know that all members understand the change.
    eventually("revoked", async || by_ann.revoke(named(Role::Operator, "eve")).await.ok()).await;

    for (id, client) in &clients {
        // The others apply the change a moment after the leader.
        let found = eventually("the member refuses her", async || status(client).await.err()).await;
        assert_eq!(code(&found), REVOKED.code, "{id}: {found:?}");
        assert!(found.message().contains("operator/eve was revoked by ann"), "{found:?}");
    }
    assert_eq!(code(&watch.message().await.expect_err("it ends")), REVOKED.code);
    let renewal = CertificatesClient::new(channel).renew(rpc::RenewRequest::default()).await;
    assert_eq!(code(&renewal.expect_err("no new certificate")), REVOKED.code);
    node.hears_of_revoked("operator/eve").await;

    let listed = by_ann.list_revoked(rpc::ListRevokedRequest {}).await.expect("a list");
    let listed = listed.into_inner().revoked;
    assert_eq!((listed.len(), listed[0].name.as_str(), listed[0].by.as_str()), (1, "eve", "ann"));
    let accept = rpc::RevokeRequest { accept: true, ..named(Role::Operator, "eve") };
    by_ann.revoke(accept).await.expect("taken back");
    for (_, client) in &clients {
        eventually("she is accepted again", async || status(client).await.ok()).await;
    }
    fabric.shutdown().await;
}
