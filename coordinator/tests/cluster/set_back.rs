//! Members whose folders are older than what they acknowledged, as after reverting a machine to a
//! snapshot.

use outrider_coordinator::{CoordinatorError, StartError};

use crate::fabric::Fabric;
use crate::fake::eventually;

/// Creates a group. An attempt without an answer may have created it too.
async fn create_group(fabric: &Fabric, name: &str) {
    eventually("a quorum takes the group", async || {
        let _ = fabric.create_group(name).await;
        let groups = fabric.operator().await.groups().await.ok()?;
        groups.iter().any(|group| group.name == name).then_some(())
    })
    .await;
}

async fn remembers(fabric: &Fabric, id: u64) -> bool {
    fabric.known(id).await["remembers"] == true
}

/// Two of three members hold a change. One of them is set back, and must not help the third to
/// continue without the change.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_was_set_back_hears_of_it_and_votes_when_it_has_caught_up() {
    let mut fabric = Fabric::start(3).await;
    let leader = fabric.leader().await;
    let (reverted, behind) = (fabric.others(leader)[0], fabric.others(leader)[1]);
    fabric.stop(reverted).await;
    fabric.copy_disk(reverted);
    fabric.start_again(reverted).await;
    fabric.stop(behind).await;
    create_group(&fabric, "confirmed").await;

    fabric.stop(reverted).await;
    fabric.put_copy_back(reverted);
    fabric.start_again(reverted).await;
    eventually("the leader tells it", async || (!remembers(&fabric, reverted).await).then_some(()))
        .await;
    fabric.start_again(behind).await;
    eventually("it takes part again", async || remembers(&fabric, reverted).await.then_some(()))
        .await;
    fabric.stop(leader).await;
    assert_eq!(fabric.group_names().await, ["confirmed"], "both others have it by now");
    fabric.shutdown().await;
}

/// The only member that knows of a change is away while the other two elect a leader without it.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_knows_more_than_its_leader_keeps_it_aside_and_joins_anew() {
    let mut fabric = Fabric::start(3).await;
    let whole = fabric.leader().await;
    let (reverted, behind) = (fabric.others(whole)[0], fabric.others(whole)[1]);
    create_group(&fabric, "known to all").await;
    fabric.stop(behind).await;
    fabric.stop(reverted).await;
    fabric.copy_disk(reverted);
    fabric.start_again(reverted).await;
    create_group(&fabric, "lost").await;

    fabric.stop(reverted).await;
    fabric.stop(whole).await;
    fabric.put_copy_back(reverted);
    fabric.start_again(reverted).await;
    fabric.start_again(behind).await;
    assert_eq!(
        fabric.group_names().await,
        ["known to all"],
        "two of three go on without the third"
    );

    fabric.start_again(whole).await;
    eventually("it keeps its database aside", async || {
        fabric.files(whole).iter().any(|name| name.starts_with("raft-contradicted-")).then_some(())
    })
    .await;
    eventually("it serves again", async || {
        tokio::net::TcpStream::connect(fabric.address(whole)).await.ok()
    })
    .await;
    eventually("it takes part again", async || remembers(&fabric, whole).await.then_some(())).await;
    create_group(&fabric, "new").await;
    let mut groups = fabric.group_names().await;
    groups.sort();
    assert_eq!(groups, ["known to all", "new"]);
    fabric.shutdown().await;
}

/// A copy would vote and acknowledge in the name of the member, which knows nothing of it.
#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_a_members_machine_ends_and_names_the_address_of_the_other_one() {
    let mut fabric = Fabric::start(1).await;
    fabric.stop(1).await;
    fabric.copy_disk(1);
    fabric.start_again(1).await;
    match fabric.run_copy(1).await {
        CoordinatorError::Raft(StartError::DuplicateMember { id: 1, address }) => {
            assert_eq!(address, fabric.address(1));
        }
        other => panic!("{other:?}"),
    }
    fabric.leader().await;
    fabric.shutdown().await;
}
