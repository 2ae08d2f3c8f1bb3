//! A guest is trusted only with its own backups, whatever it does with its certificate.

use std::sync::Arc;
use std::time::Duration;

use outrider_api::BackupKind;
use outrider_process::identity::Identity;
use outrider_process::net::leader::LeaderClient;
use outrider_proto::rpc;
use outrider_proto::rpc::agent_client::AgentClient;
use outrider_proto::rpc::streams_client::StreamsClient;
use outrider_repository::OpenPoint;
use outrider_tests::Plan;
use outrider_tests::command::refused;
use outrider_tests::fabric::MIB;

use super::{GUEST, Site};

#[tokio::test(flavor = "multi_thread")]
async fn a_guest_reads_only_its_own_points_and_deletes_none() {
    let site = Site::start(Plan::default(), "").await;
    let fabric = &site.fabric;
    fabric.vm("erp", "alpha", 4 * MIB).await;
    site.sh(
        "outrider group create both --match '*'; outrider backup stream --name dump -- echo own",
    );
    let foreign = fabric.operator.backed_up("erp", BackupKind::Full).await;
    let own = fabric.operator.points("dump").await.remove(0);
    site.fails("outrider restore --vm erp --to - --agent socket", "has no recovery point");
    site.fails("outrider backup stream --name erp -- echo forged", "choose another name");
    refused(
        fabric,
        &["files", "restore", "--vm", "erp", "/x", "--to-host", GUEST, "--to", "/tmp"],
        "only its own recovery points",
    );
    let folder = fabric.dir().join("guest");
    for command in [&["point", "delete", &own.point_id][..], &["point", "list"]] {
        assert!(fabric.operator.cli_as(&folder, command).stderr.contains("may not make this call"));
    }

    let identity = Arc::new(Identity::load(&folder).expect("an identity"));
    let channel = LeaderClient::new(fabric.addresses.clone(), identity.clone())
        .channel()
        .await
        .expect("connected");
    let request = rpc::ReadAccessRequest {
        vm: "dump".into(),
        point_id: foreign.point_id.clone(),
        ..Default::default()
    };
    let access = StreamsClient::new(channel.clone())
        .read_stream(request)
        .await
        .expect("granted")
        .into_inner();
    assert_eq!(access.point.as_ref().map(|point| &point.point_id), Some(&own.point_id));
    let point = OpenPoint::in_cluster(&access, &identity).expect("opened");
    let denied = point
        .backend()
        .get(&[foreign.manifest_id.parse().expect("an id")])
        .await
        .expect_err("denied");
    assert!(denied.to_string().contains("belongs to dedup domain"), "{denied}");

    // It cannot ask whether others have stored some content, because it computes another id for it.
    let operator = Identity::load(&fabric.identity(outrider_proto::role::Role::Operator, "op"))
        .expect("an identity");
    let operator = outrider_client::Operator::new(
        fabric.addresses.clone(),
        Arc::new(operator),
        Duration::from_secs(60),
    );
    let theirs = operator.read_access(&foreign.point_id).await.expect("granted");
    let theirs = OpenPoint::in_cluster(&theirs, operator.identity()).expect("opened");
    assert_ne!(point.sealer.chunk_id(b"content"), theirs.sealer.chunk_id(b"content"));

    let mut agent = AgentClient::new(channel);
    let foreign_key = rpc::VmKey::from(&foreign.vm_key().expect("a VM"));
    let ask =
        rpc::AskRequest { job_id: own.job_id, vm: Some(foreign_key.clone()), ..Default::default() };
    assert!(agent.ask(ask).await.expect_err("denied").message().contains("was ever given"));
    let hello = rpc::Hello {
        host: GUEST.into(),
        version: env!("CARGO_PKG_VERSION").into(),
        realm: foreign_key.realm,
        capabilities: Some(rpc::Capabilities::default()),
        ..Default::default()
    };
    let attached = agent
        .attach(futures::stream::iter([rpc::AgentUp {
            what: Some(rpc::agent_up::What::Hello(hello)),
        }]))
        .await;
    assert!(attached.expect_err("denied").message().contains("a realm of its own"));
}

#[tokio::test(flavor = "multi_thread")]
async fn storage_nodes_stop_a_guest_at_its_quota_and_nobody_else() {
    let site = Site::start(Plan::default(), "").await;
    site.sh(&format!(
        "outrider backup stream --name dump -- echo small; outrider host limit {GUEST} --quota 4MiB"
    ));
    site.fails("outrider backup stream --name dump </dev/urandom", "has used up its daily quota");
    let segments =
        std::fs::read_dir(site.fabric.storage_dir(0).join("segments")).expect("a folder").flatten();
    let stored: u64 = segments.flat_map(|file| file.metadata()).map(|file| file.len()).sum();
    assert!(stored < 7 * MIB, "{stored}");
    assert_eq!(site.sh("outrider restore --vm dump --to - --agent socket"), "small");
    site.fabric.vm("erp", "alpha", 4 * MIB).await;
    site.fabric.operator.backed_up("erp", BackupKind::Full).await;
    site.sh(&format!(
        "outrider host limit {GUEST} --quota 1GiB; outrider backup stream --name dump -- echo again"
    ));
    refused(&site.fabric, &["host", "limit", "alpha", "--quota", "1GiB"], "only for guests");
}
