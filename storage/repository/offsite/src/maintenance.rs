//! Renews locks, removes expired points, and deletes the packs that no root names.

use std::collections::{BTreeSet, HashSet};

use outrider_process::causes::with_causes;
use outrider_proto::ids::PointId;
use outrider_repository::ReadBackend;

use crate::format::{Digest, ObjectKind};
use crate::leases::{LEASE_LIFETIME_MS, Lease, LeaseKind};
use crate::objects::StoredObject;
use crate::packs::PackListing;
use crate::points::PointRoots;
use crate::repository::in_parallel;
use crate::store::PARALLEL_REQUESTS;
use crate::{OffsiteError, Repository};

/// Number of packs that are deleted between two checks of the lease.
const DELETE_BATCH: usize = 500;

/// What a maintenance run did and found.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MaintenanceReport {
    /// Expired points that the target no longer has.
    pub removed: Vec<PointId>,
    /// Expired points that could not be removed yet. Their locks are no longer renewed.
    pub still_locked: Vec<PointId>,
    /// All other points, including the incomplete ones.
    pub kept: Vec<PointId>,
    /// Kept points that lack a pack or a readable root, or failed their verification. While a root
    /// is unreadable, no pack is deleted.
    pub incomplete: Vec<PointId>,
    /// Until when all kept points are locked.
    pub immutable_until_unix_ms: Option<u64>,
    /// Number of locks that were extended.
    pub renewed_objects: u64,
    /// Size of the packs that repacking uploaded.
    pub repacked_bytes: u64,
    /// Number of deleted packs and roots.
    pub deleted_objects: u64,
    /// Their size, with all versions.
    pub deleted_bytes: u64,
    /// Number of objects that the target refused to delete. The next run tries again.
    pub failed_deletes: u64,
    /// Size of all versions of the packs and roots that remain.
    pub stored_bytes: u64,
    /// Number of packs and roots that were hidden or overwritten.
    pub tampered_objects: u64,
}

/// The roots, sorted by what happens to them.
#[derive(Default)]
struct RootPlan<'a> {
    kept: Vec<&'a StoredObject>,
    /// Those of expired points, and those that a complete root replaces.
    obsolete: Vec<&'a StoredObject>,
    /// The packs that kept roots name.
    live_packs: HashSet<Digest>,
}

impl Repository {
    /// Keeps and renews every point but the `expired` ones, so a caller that knows nothing deletes
    /// nothing. Repacking reads from `home` what that has. Run it at least once per generation.
    ///
    /// # Errors
    /// [`OffsiteError`]. What was done stays done, and the next run does the rest.
    pub async fn maintain(
        &self,
        expired: &[PointId],
        home: Option<&dyn ReadBackend>,
    ) -> Result<MaintenanceReport, OffsiteError> {
        let outcome = Box::pin(self.maintain_in_steps(expired, home)).await;
        self.cache.save_facts().await;
        outcome
    }

    async fn maintain_in_steps(
        &self,
        expired: &[PointId],
        home: Option<&dyn ReadBackend>,
    ) -> Result<MaintenanceReport, OffsiteError> {
        // In this order, so that the packs of a root that is written meanwhile are not missed.
        let points = self.list_roots().await?;
        let packs = self.load_packs(None).await?;
        let mut report = MaintenanceReport::default();
        let roots = points.iter().flat_map(|point| &point.roots);
        for object in roots.chain(packs.0.iter().map(AsRef::as_ref)) {
            report.stored_bytes += object.stored_bytes();
            report.tampered_objects += u64::from(object.is_tampered());
        }

        let expired: BTreeSet<_> = expired.iter().copied().collect();
        let plan = self.plan(&points, &expired, &packs, &mut report).await?;
        self.renew(&plan, &packs, &mut report).await?;
        let gone = self.remove_roots(&plan.obsolete, &mut report).await?;
        let remaining = points.iter().filter(|point| expired.contains(&point.id));
        let remaining =
            remaining.filter(|it| !it.roots.iter().all(|root| gone.contains(&root.name.digest)));
        report.still_locked = remaining.map(|point| point.id).collect();
        report.removed =
            expired.into_iter().filter(|id| !report.still_locked.contains(id)).collect();
        self.sweep(&plan.live_packs, &packs, &mut report).await?;
        self.remove_orphans().await?;

        let complete: Vec<_> = points
            .iter()
            .filter(|point| {
                report.kept.contains(&point.id) && !report.incomplete.contains(&point.id)
            })
            .collect();
        // It only saves space, so its failure must not hide that the locks were renewed.
        match Box::pin(self.repack(&complete, &packs, home)).await {
            Ok(bytes) => report.repacked_bytes = bytes,
            Err(error) => {
                tracing::warn!(error = with_causes(&error), "repacking failed; will retry");
            }
        }
        report.stored_bytes = report.stored_bytes + report.repacked_bytes - report.deleted_bytes;
        Ok(report)
    }

    async fn plan<'a>(
        &self,
        points: &'a [PointRoots],
        expired: &BTreeSet<PointId>,
        packs: &PackListing,
        report: &mut MaintenanceReport,
    ) -> Result<RootPlan<'a>, OffsiteError> {
        let mut plan = RootPlan::default();
        for point in points {
            if expired.contains(&point.id) {
                plan.obsolete.extend(&point.roots);
                continue;
            }
            let current = self.current_roots(&point.roots);
            let mut complete = 0;
            for object in &current {
                let Some(root) = self.read_root(object).await? else { continue };
                let facts = self.cache.facts();
                let is_intact = !root.packs.iter().any(|pack| facts.damaged.contains(pack));
                complete += usize::from(is_intact && packs.has_all(&root.packs));
                plan.live_packs.extend(root.packs);
            }
            report.kept.push(point.id);
            report.incomplete.extend((complete == 0).then_some(point.id));
            for object in &point.roots {
                if current.iter().any(|it| it.name == object.name) {
                    plan.kept.push(object);
                } else if complete == current.len() {
                    plan.obsolete.push(object);
                } else {
                    plan.kept.push(object);
                    plan.live_packs
                        .extend(self.read_root(object).await?.into_iter().flat_map(|it| it.packs));
                }
            }
        }
        Ok(plan)
    }

    /// Extends the locks of the packs, and then those of the roots.
    async fn renew(
        &self,
        plan: &RootPlan<'_>,
        packs: &PackListing,
        report: &mut MaintenanceReport,
    ) -> Result<(), OffsiteError> {
        let Some(until) = self.lock_date()? else { return Ok(()) };
        let live = plan.live_packs.iter().filter_map(|pack| Some(&**packs.get(pack)?)).collect();
        let mut roots = plan.kept.clone();
        roots.retain(|root| root.candidates().next().is_some());
        for objects in [live, roots] {
            let renewed =
                in_parallel(PARALLEL_REQUESTS, objects, |it| self.lock(it, until)).await?;
            report.renewed_objects += renewed.into_iter().map(u64::from).sum::<u64>();
        }
        report.immutable_until_unix_ms = Some(until);
        Ok(())
    }

    async fn remove_roots(
        &self,
        roots: &[&StoredObject],
        report: &mut MaintenanceReport,
    ) -> Result<HashSet<Digest>, OffsiteError> {
        let unlocked = self.unlocked(roots.to_vec()).await?;
        for object in &unlocked {
            let packs = self.read_root(object).await?.into_iter().flat_map(|root| root.packs);
            let mut facts = self.cache.facts();
            facts.released.extend(packs);
            facts.is_repacked = false;
        }
        self.delete_counted(&unlocked, report).await
    }

    /// Deletes the packs that no root names.
    async fn sweep(
        &self,
        live_packs: &HashSet<Digest>,
        packs: &PackListing,
        report: &mut MaintenanceReport,
    ) -> Result<(), OffsiteError> {
        let now = self.checked_now()?;
        let is_due = |pack: &&StoredObject| {
            let (digest, age) = (pack.name.digest, u128::from(pack.age_ms(now)));
            let is_released = self.cache.facts().released.contains(&digest);
            !live_packs.contains(&digest)
                && age >= self.config.min_billed_age.as_millis()
                && (is_released || age >= self.config.tuning.orphan_grace.as_millis())
        };
        let due = packs.0.iter().map(AsRef::as_ref).filter(is_due).collect();
        let candidates = self.unlocked(due).await?;
        if candidates.is_empty() {
            return Ok(());
        }
        let digests: Vec<_> = candidates.iter().map(|pack| pack.name.digest).collect();
        let lease = self.take_lease(LeaseKind::Delete, &digests).await?;
        // After an error a deletion may still arrive, so the packs stay leased.
        self.sweep_under(&lease, candidates, report).await?;
        self.release(lease).await;
        Ok(())
    }

    async fn sweep_under(
        &self,
        lease: &Lease,
        mut candidates: Vec<&StoredObject>,
        report: &mut MaintenanceReport,
    ) -> Result<(), OffsiteError> {
        // In this order: a copy releases its lease after it has written its root.
        let mut needed = self.leased_packs(LeaseKind::Copy).await?;
        for object in self.list(ObjectKind::Root, "").await?.objects {
            let Some(root) = self.read_root(&object).await? else {
                tracing::warn!(root = %object.name, "no pack is deleted while a root is unreadable");
                return Ok(());
            };
            needed.extend(root.packs);
        }
        candidates.retain(|pack| !needed.contains(&pack.name.digest));
        for batch in candidates.chunks(DELETE_BATCH) {
            self.during(lease, self.delete_counted(batch, report)).await.transpose()?;
        }
        Ok(())
    }

    /// Removes expired leases, the objects of probes, and files that a crash left incomplete.
    async fn remove_orphans(&self) -> Result<(), OffsiteError> {
        let mut kinds = vec![ObjectKind::Lease, ObjectKind::Probe];
        if !self.config.url.needs_credentials() {
            kinds.extend([ObjectKind::Pack, ObjectKind::Root]);
        }
        for kind in kinds {
            let (listing, now) = (self.list(kind, "").await?, self.checked_now()?);
            if matches!(kind, ObjectKind::Lease | ObjectKind::Probe) {
                let old = listing.objects.iter().filter(|it| it.age_ms(now) >= LEASE_LIFETIME_MS);
                self.delete(&old.collect::<Vec<_>>()).await?;
            }
            for (file, written) in listing.temporary {
                if now.saturating_sub(written) >= LEASE_LIFETIME_MS {
                    self.store.delete(&[file]).await?;
                }
            }
        }
        Ok(())
    }

    async fn unlocked<'a>(
        &self,
        objects: Vec<&'a StoredObject>,
    ) -> Result<Vec<&'a StoredObject>, OffsiteError> {
        let now = self.checked_now()?;
        let locked =
            in_parallel(PARALLEL_REQUESTS, objects.clone(), |it| self.is_locked(it, now)).await?;
        Ok(objects.into_iter().zip(locked).filter(|(_, locked)| !locked).map(|it| it.0).collect())
    }

    async fn delete_counted(
        &self,
        objects: &[&StoredObject],
        report: &mut MaintenanceReport,
    ) -> Result<HashSet<Digest>, OffsiteError> {
        let gone = self.delete(objects).await?;
        report.deleted_objects += gone.len() as u64;
        report.deleted_bytes += gone.iter().map(|object| object.stored_bytes()).sum::<u64>();
        report.failed_deletes += (objects.len() - gone.len()) as u64;
        Ok(gone.iter().map(|object| object.name.digest).collect())
    }
}
