//! Runs the cases of `faults` and `locks` against each real server. A server takes seconds to start,
//! so its cases share it, each with a prefix and a proxy of its own.

use std::sync::Arc;

use outrider_harness::object_store::{BUCKET, ObjectServer, ServerKind};
use outrider_offsite::TargetConfig;

use crate::fixture::{self, FABRIC};
use crate::proxy::Proxy;
use crate::{damage, faults, locks, short_listings};

pub(crate) struct Case {
    pub(crate) server: Arc<ObjectServer>,
    pub(crate) proxy: Proxy,
    name: &'static str,
}

impl Case {
    /// The case's target, behind its proxy.
    pub(crate) fn config(&self) -> TargetConfig {
        self.config_in(&format!("{BUCKET}/{}", self.name))
    }

    pub(crate) fn config_in(&self, path: &str) -> TargetConfig {
        fixture::config(&self.server.url_at(self.proxy.address, path))
    }

    /// The prefix of the keys in a folder of the case's target.
    pub(crate) fn prefix(&self, folder: &str) -> String {
        format!("{}/{FABRIC}/{folder}", self.name)
    }
}

macro_rules! run {
    ($kind:expr; $($module:ident::$case:ident),* $(,)?) => {
        let Some(server) = fixture::server($kind).map(Arc::new) else { return };
        $(
            let (name, proxy) = (stringify!($case), Proxy::start(Some(server.address())).await);
            println!("case: {name}");
            Box::pin($module::$case(Case { server: server.clone(), proxy, name })).await;
        )*
    };
}

async fn faults_of_s3(kind: ServerKind) {
    run!(kind;
        faults::transient_faults_are_retried,
        faults::an_outage_ends_the_copy_and_the_next_one_continues,
        faults::bad_keys_and_a_full_target_are_not_retried,
        faults::a_cut_listing_is_never_taken_for_a_whole_one,
        short_listings::an_empty_listing_of_roots_deletes_nothing,
        faults::two_fabrics_share_a_bucket,
        faults::only_a_fabric_that_began_after_this_one_is_its_successor,
        faults::a_private_ca_is_trusted_only_if_it_is_named,
        faults::a_large_pack_has_a_checksum_that_the_server_verifies,
        faults::nothing_is_deleted_or_published_under_an_outlasted_lease,
        faults::a_partly_failed_batch_delete_is_finished_later,
        faults::a_bucket_without_versioning_works_without_locks_only,
    );
}

async fn damage_of_s3(kind: ServerKind) {
    run!(kind;
        damage::archived_packs_are_not_reused,
        damage::a_verification_ends_around_an_unreadable_pack,
        damage::an_outage_of_reads_is_not_damage,
        damage::a_full_target_is_emptied,
        damage::damage_in_a_full_target_is_known_through_the_caller,
        damage::a_locked_mark_is_revoked,
        damage::an_overwrite_of_the_same_size_is_found,
        damage::a_moved_bucket_is_locked_again,
    );
}

async fn locks_of_s3(kind: ServerKind) {
    run!(kind;
        locks::a_stolen_key_destroys_nothing,
        short_listings::packs_stay_locked_while_their_root_is_not_listed,
        locks::a_server_that_does_not_enforce_locks_is_refused,
        locks::packs_are_locked_before_their_root_and_renewed_once_a_generation,
        locks::a_bucket_may_have_a_default_retention,
        locks::a_skewed_clock_changes_no_lock_date,
        locks::an_expired_point_is_deleted_by_version_after_its_lock,
    );
}

#[tokio::test]
async fn minio_with_faults() {
    faults_of_s3(ServerKind::Minio).await;
}

#[tokio::test]
async fn minio_with_damage() {
    damage_of_s3(ServerKind::Minio).await;
}

#[tokio::test]
async fn seaweedfs_with_damage() {
    damage_of_s3(ServerKind::SeaweedFs).await;
}

#[tokio::test]
async fn minio_with_locks() {
    locks_of_s3(ServerKind::Minio).await;
}

#[tokio::test]
async fn seaweedfs_with_faults() {
    faults_of_s3(ServerKind::SeaweedFs).await;
}

#[tokio::test]
async fn seaweedfs_with_locks() {
    locks_of_s3(ServerKind::SeaweedFs).await;
}

#[tokio::test]
async fn azurite_with_faults() {
    run!(ServerKind::Azurite;
        faults::transient_faults_are_retried,
        faults::an_outage_ends_the_copy_and_the_next_one_continues,
        faults::bad_keys_and_a_full_target_are_not_retried,
        faults::a_cut_listing_is_never_taken_for_a_whole_one,
        short_listings::an_empty_listing_of_roots_deletes_nothing,
        faults::two_fabrics_share_a_bucket,
        faults::only_a_fabric_that_began_after_this_one_is_its_successor,
        damage::archived_packs_are_not_reused,
        damage::a_verification_ends_around_an_unreadable_pack,
        damage::an_outage_of_reads_is_not_damage,
        damage::a_full_target_is_emptied,
        faults::a_shared_access_signature_is_enough_but_locks_are_refused,
    );
}

#[tokio::test]
async fn garbage_collection_beside_a_copy_loses_nothing_in_any_order() {
    run!(ServerKind::Minio; faults::each_runs_between_any_two_requests_of_the_other);
}
