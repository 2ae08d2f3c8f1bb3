//! What `host orphans` says about domains.

use outrider_tests::eventually;

use super::fixture::LibvirtFabric;
use super::tracked_vm::TrackedVm;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_domain_whose_bitmaps_cannot_be_listed_is_not_shown_as_clean() {
    let Some(fabric) = LibvirtFabric::start(1, "").await else { return };
    let vm = TrackedVm::install(&fabric, "mail", 1, 1).await;
    vm.back_up().await;
    vm.virsh("destroy VM");

    let survey_ends_with = async |code: i32, text: &str| {
        eventually(text, async || {
            let survey = fabric.operator().cli(&["host", "orphans"]);
            let is_expected = survey.code == Some(code) && survey.stderr.contains(text);
            if is_expected { Ok(()) } else { Err(format!("{survey:?}")) }
        })
        .await;
    };

    let (base, shelter) = (fabric.image("mail-base.qcow2"), fabric.image("shelter"));
    std::fs::rename(&base, &shelter).expect("hidden");
    survey_ends_with(1, "its dirty bitmaps cannot be listed").await;

    std::fs::rename(&shelter, &base).expect("shown");
    survey_ends_with(0, "nothing unexplained was found").await;
}
