//! The last answers of the cluster's provider, for reads that guard no change.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use outrider_hypervisor::HypervisorError;
use outrider_wmi::Object;
use tokio::time::Instant;

use super::Cluster;

/// A listing that no event renews is reused only if it took this long.
const SLOW_QUERY: Duration = Duration::from_secs(1);
const MAX_UNWATCHED_AGE: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Listing {
    Cluster,
    Nodes,
    Vms,
    Volumes,
    Partitions,
}

impl Listing {
    /// What is done, and the query.
    fn query(self) -> (&'static str, &'static str) {
        match self {
            Self::Cluster => ("look at the cluster", "SELECT * FROM MSCluster_Cluster"),
            Self::Nodes => ("list the cluster's hosts", "SELECT * FROM MSCluster_Node"),
            Self::Vms => (
                "list the cluster's VMs",
                "SELECT * FROM MSCluster_Resource WHERE Type='Virtual Machine'",
            ),
            Self::Volumes => (
                "look at the cluster's shared volumes",
                "SELECT * FROM MSCluster_ClusterSharedVolume",
            ),
            Self::Partitions => {
                ("ask for the free space of volumes", "SELECT * FROM MSCluster_DiskPartition")
            }
        }
    }
}

#[derive(Default, Clone)]
pub(super) struct ListingCache {
    answers: HashMap<Listing, CachedAnswer>,
    watch: Weak<()>,
}

#[derive(Clone)]
struct CachedAnswer {
    asked: Instant,
    took: Duration,
    objects: Arc<[Object]>,
}

impl Cluster {
    /// The same cluster, read from the cache where that is valid.
    pub(crate) fn cached(&self) -> Self {
        Self { is_cached: true, ..self.clone() }
    }

    /// The caller lists nodes and VMs after each event, for as long as it keeps the result.
    pub(crate) fn mark_watched(&self) -> Arc<()> {
        let watch = Arc::new(());
        self.cache.lock().watch = Arc::downgrade(&watch);
        watch
    }

    pub(crate) async fn list(&self, listing: Listing) -> Result<Arc<[Object]>, HypervisorError> {
        if let Some(objects) = self.valid_answer(listing) {
            return Ok(objects);
        }
        let ((doing, wql), asked) = (listing.query(), Instant::now());
        let objects: Arc<[Object]> = self.query(doing, wql).await?.into();
        let answers = &mut self.cache.lock().answers;
        if answers.get(&listing).is_none_or(|other| other.asked <= asked) {
            let answer = CachedAnswer { asked, took: asked.elapsed(), objects: objects.clone() };
            answers.insert(listing, answer);
        }
        Ok(objects)
    }

    fn valid_answer(&self, listing: Listing) -> Option<Arc<[Object]>> {
        let cache = self.cache.lock();
        let answer = cache.answers.get(&listing).filter(|_| self.is_cached)?;
        let (age, is_watched) = (answer.asked.elapsed(), cache.watch.strong_count() > 0);
        let is_valid = match listing {
            Listing::Nodes | Listing::Vms => is_watched,
            Listing::Cluster => is_watched && age < self.provider.times.inventory_interval,
            Listing::Volumes | Listing::Partitions => {
                answer.took >= SLOW_QUERY && age < MAX_UNWATCHED_AGE
            }
        };
        is_valid.then(|| answer.objects.clone())
    }
}
