//! A member that lost its folder and whose configuration lists no other member. It would create a
//! fabric of its own.

use outrider_api as api;

use crate::fabric::Fabric;
use crate::fake::eventually;

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_lists_itself_alone_gives_way_to_its_fabric_and_waits_to_be_corrected() {
    let mut fabric = Fabric::start(3).await;
    fabric.create_group("kept").await.expect("created");
    fabric.stop(1).await;
    fabric.lose_disk(1);
    let leader = fabric.leader().await;
    fabric.alone = Some(1);
    fabric.start_again(1).await;
    eventually("it keeps what it began aside", async || {
        fabric.files(1).iter().any(|name| name.starts_with("raft-contradicted-")).then_some(())
    })
    .await;
    eventually("it serves nobody", async || {
        let operator = fabric.try_operator_at(1).await?;
        operator.call(api::group_calls::list(), &()).await.err().map(drop)
    })
    .await;
    assert_eq!(fabric.leader().await, leader, "the others go on");

    fabric.stop(1).await;
    fabric.alone = None;
    fabric.start_again(1).await;
    eventually("it takes part again", async || {
        fabric.known(1).await["remembers"].as_bool().filter(|remembers| *remembers).map(drop)
    })
    .await;
    let other = fabric.others(1).into_iter().find(|id| *id != leader).expect("three");
    fabric.stop(other).await;
    assert_eq!(fabric.group_names().await, ["kept"]);
    fabric.shutdown().await;
}
