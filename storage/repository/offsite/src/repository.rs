//! An open target.

use std::sync::Arc;

use futures::{StreamExt, TryStreamExt};
use outrider_proto::ids::FabricId;
use outrider_proto::target::Usage;
use outrider_proto::time::HOUR_MS;
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use crate::cache::Cache;
use crate::format::Digest;
use crate::packs::PackCatalogue;
use crate::store::{self, Meter, ObjectStore};
use crate::{OffsiteError, RepositoryId, TargetConfig, blocking};

/// With a greater difference between the target's clock and this machine's, one of them is wrong.
const MAX_CLOCK_SKEW_MS: u64 = 24 * HOUR_MS;

/// The recovery points of one fabric in one target. Clones share everything. All calls may run at
/// the same time, also in several processes, and may be cancelled by dropping them.
#[derive(Clone)]
pub struct Repository {
    pub(crate) config: Arc<TargetConfig>,
    pub(crate) store: Arc<dyn ObjectStore>,
    pub(crate) cache: Cache,
    pub(crate) catalogue: Arc<Mutex<PackCatalogue>>,
    /// Set once the catalogue has had all packs of the target.
    pub(crate) catalogue_loaded: Arc<OnceCell<()>>,
    identity: Option<RepositoryId>,
    meter: Meter,
}

impl Repository {
    /// Opens a target. It creates nothing there, and sends no request.
    ///
    /// # Errors
    /// [`OffsiteError::NotConnected`] if the folder or disk is absent; invalid settings.
    pub async fn open(config: TargetConfig) -> Result<Self, OffsiteError> {
        let meter = Meter::default();
        let (store, identity) = store::open(&config, &meter).await?;
        Self::assemble(config, store.into(), identity, meter).await
    }

    /// Opens a bucket, or the first disk of `config`, whose requests `store` answers uncounted.
    ///
    /// # Errors
    /// The folder of the cache cannot be created.
    pub async fn over(
        config: TargetConfig,
        store: Arc<dyn ObjectStore>,
    ) -> Result<Self, OffsiteError> {
        let identity = config.identities.first().copied();
        Self::assemble(config, store, identity, Meter::default()).await
    }

    async fn assemble(
        config: TargetConfig,
        store: Arc<dyn ObjectStore>,
        identity: Option<RepositoryId>,
        meter: Meter,
    ) -> Result<Self, OffsiteError> {
        let disk = identity.map_or_else(|| config.url.to_string(), |id| id.to_string());
        let name = Digest::of(format!("{} {disk}", config.fabric).as_bytes()).to_string();
        let dir = config.cache_dir.as_ref().map(|dir| dir.join(name));
        let cache = blocking(move || Cache::open(dir)).await?;
        Ok(Self {
            config: Arc::new(config),
            store,
            catalogue: Arc::new(Mutex::new(PackCatalogue::new(cache.scratch_dir()))),
            catalogue_loaded: Arc::default(),
            cache,
            identity,
            meter,
        })
    }

    /// Opens the folder of another fabric on the same target. Its requests count as those of this one.
    pub(crate) async fn of_fabric(&self, fabric: FabricId) -> Result<Self, OffsiteError> {
        let own = TargetConfig::clone(&self.config);
        let config = TargetConfig { fabric, identities: Vec::new(), cache_dir: None, ..own };

        let (store, identity) = store::open(&config, &self.meter).await?;
        Self::assemble(config, store.into(), identity, self.meter.clone()).await
    }

    /// Uses the cache of `other`, if both have the same one on disk. A process that opens a target
    /// twice has to call this: it is how copies and the emptying of a full target take turns.
    pub fn share_cache(&mut self, other: &Self) {
        if self.cache.has_folder_of(&other.cache) {
            self.cache = other.cache.clone();
        }
    }

    /// Goes on with the index of an earlier opening of the same folder, so that a copy need not list
    /// all packs. It still confirms those that it names.
    pub fn share_index(&mut self, earlier: &Self) {
        if self.cache.has_folder_of(&earlier.cache) {
            self.cache = earlier.cache.clone();
            self.catalogue = earlier.catalogue.clone();
            self.catalogue_loaded = earlier.catalogue_loaded.clone();
        }
    }

    /// Which folder or disk this is; `None` for a bucket.
    #[must_use]
    pub fn identity(&self) -> Option<RepositoryId> {
        self.identity
    }

    /// Requests and bytes since it was opened, including failed attempts.
    #[must_use]
    pub fn usage(&self) -> Usage {
        *self.meter.lock()
    }

    /// The address, for messages.
    pub(crate) fn target(&self) -> String {
        self.config.url.to_string()
    }

    /// The target's time, if this machine's clock agrees. Locks and deletions go by it.
    pub(crate) fn checked_now(&self) -> Result<u64, OffsiteError> {
        if self.config.as_of_unix_ms.is_some() {
            let problem = "it cannot be changed while it is opened as of an earlier time";
            return Err(OffsiteError::Settings { target: self.target(), problem });
        }
        let now = self.store.now_unix_ms();
        match now.abs_diff(self.config.tuning.clock.unix_millis()) {
            0..=MAX_CLOCK_SKEW_MS => Ok(now),
            skew => Err(OffsiteError::ClockSkew { target: self.target(), hours: skew / HOUR_MS }),
        }
    }

    /// The date for locks that are set now; `None` without immutability.
    pub(crate) fn lock_date(&self) -> Result<Option<u64>, OffsiteError> {
        let now = self.checked_now()?;
        Ok(self.config.immutability.map(|policy| policy.lock_until(now)))
    }
}

/// Runs `work` on all items, `width` at a time, and returns the results in their order.
pub(crate) fn in_parallel<'a, I, T, F>(
    width: usize,
    items: I,
    work: impl FnMut(I::Item) -> F + Send + 'a,
) -> futures::future::BoxFuture<'a, Result<Vec<T>, OffsiteError>>
where
    I: IntoIterator<IntoIter: Send + 'a>,
    T: Send + 'a,
    F: Future<Output = Result<T, OffsiteError>> + Send + 'a,
{
    Box::pin(futures::stream::iter(items).map(work).buffered(width).try_collect())
}
