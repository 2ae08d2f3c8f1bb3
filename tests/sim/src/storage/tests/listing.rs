//! Listings that take as long as that of a large disk's journal.

use std::sync::atomic::{AtomicBool, Ordering};

use outrider_proto::frame::Space;

use super::*;

#[derive(Default)]
struct SlowingDisks {
    is_slow: AtomicBool,
}

impl Links for SlowingDisks {
    fn delivery(&self, from: &str, to: &str) -> Delivery {
        FastLinks.delivery(from, to)
    }

    fn disk_time(&self, machine: &str, is_flush: bool) -> Duration {
        if is_flush || !self.is_slow.load(Ordering::Relaxed) {
            return Duration::ZERO;
        }
        Duration::from_secs(if machine == NODES[0] { 10 } else { 17 })
    }
}

#[test]
fn a_long_listing_is_complete_although_its_nodes_end_seconds_apart() {
    let story = || async {
        let links = Arc::new(SlowingDisks::default());
        let fabric = Fixture::start_with(Arc::clone(&links) as _, 1).await;
        links.is_slow.store(true, Ordering::Relaxed);

        let prefix = fabric.input.job.to_bytes();
        fabric.store.list_named(Space::Journal, &prefix).await.expect("listed").is_complete
    };
    assert_eq!(runtime::run(1, story), Ok(true));
}
