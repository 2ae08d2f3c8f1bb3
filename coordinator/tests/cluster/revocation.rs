//! Certificates that an operator revoked.

use outrider_api as api;
use outrider_proto::error_code::{NOT_REVOKED, REVOKED};
use outrider_proto::role::Role;
use outrider_proto::rpc;
use outrider_proto::rpc::certificates_client::CertificatesClient;

use crate::code;
use crate::fabric::Fabric;
use crate::fake::{StorageNode, eventually};
use crate::member_client::MemberClient;

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_certificate_is_refused_by_every_member_also_on_open_connections() {
    let fabric = Fabric::start(3).await;
    let leader = fabric.leader().await;
    let node = StorageNode::attach(&fabric, "s1", 1).await;
    let eve = fabric.identity(Role::Operator, "eve");
    let mut clients = Vec::new();
    for id in [1, 2, 3] {
        let client = MemberClient(fabric.channel(id, &eve).await);
        client.status().await.expect("she is an operator");
        clients.push((id, client));
    }
    let channel = fabric.channel(leader, &eve).await;
    let watcher = MemberClient(channel.clone());
    let all_jobs = api::WatchJobsRequest { job_ids: Vec::new() };
    let mut watch = watcher.open(api::job_calls::watch(), &all_jobs).await.expect("she watches");

    let by_ann = fabric.operator().await;
    let revoke = async |member: &str, undo| {
        let request = api::RevokeRequest { member: member.to_owned(), undo, ..Default::default() };
        by_ann.call(api::enrolment_calls::revoke(), &request).await
    };
    let own = revoke("operator/ann", false).await.expect_err("refused");
    assert_eq!(code(&own), NOT_REVOKED.code, "she would lock herself out");
    let member = revoke("coordinator/c2", false).await.expect_err("refused");
    assert_eq!(code(&member), NOT_REVOKED.code, "it votes");
    // A new fabric first has to know that all members understand the change.
    eventually("revoked", async || revoke("operator/eve", false).await.ok()).await;

    for (id, client) in &clients {
        // The others apply the change a moment after the leader.
        let found =
            eventually("the member refuses her", async || client.status().await.err()).await;
        assert_eq!(code(&found), REVOKED.code, "{id}: {found:?}");
        assert!(found.message().contains("operator/eve was revoked by ann"), "{found:?}");
    }
    assert_eq!(code(&watch.next_job().await.expect_err("it ends")), REVOKED.code);
    let renewal = CertificatesClient::new(channel).renew(rpc::RenewRequest::default()).await;
    assert_eq!(code(&renewal.expect_err("no new certificate")), REVOKED.code);
    node.hears_of_revoked("operator/eve").await;

    let listed = by_ann.call(api::enrolment_calls::list_revoked(), &()).await.expect("a list");
    let listed = Vec::from_iter(listed.revoked.iter().map(|one| (&*one.member, &*one.by)));
    assert_eq!(listed, [("operator/eve", "ann")]);
    revoke("operator/eve", true).await.expect("taken back");
    for (_, client) in &clients {
        eventually("she is accepted again", async || client.status().await.ok()).await;
    }
    fabric.shutdown().await;
}
