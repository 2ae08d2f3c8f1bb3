//! Opens a copy outside the fabric, and selects points in it by id or VM. It is an off-site target,
//! or a folder that `outrider point copy` made.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use outrider_coordinator::recovery::open_keys;
use outrider_coordinator::{KeysError, PointIndex, UndecidedPoint, verdicts};
use outrider_folder::{FolderError, FolderRepository};
use outrider_offsite::{
    OffsiteError, PackReader, PointList, PointSource, Repository, StoredPoint, TargetConfig,
};
use outrider_process::secret::kit::RecoveryKit;
use outrider_proto::frame::Presence;
use outrider_proto::ids::{ChunkId, FabricId, ParseIdError, PointId, VmGuid, VmKey, WriterId};
use outrider_proto::model::vm_key;
use outrider_proto::record::Record;
use outrider_proto::rpc;
use outrider_proto::seal::{DomainKeys, Sealer};
use outrider_proto::source::WAL_SUFFIX;
use outrider_proto::target::{Usage, open_description};
use outrider_repository::{AccessError, BackendError, OpenPoint, ReadBackend};

/// Name under which records would be written; nothing is.
const READER_NAME: &str = "reader";
/// How far a target's clock may be behind the fabric's.
const MAX_CLOCK_LAG_MS: u64 = 3_600_000;

/// Why a copy, or a point in it, cannot be opened.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ExternalCopyError {
    #[error("{name} holds no recovery points of fabric {fabric}")]
    Empty { name: String, fabric: FabricId, as_of_unix_ms: Option<u64> },
    #[error("{name} has no such recovery point: it has no VM {vm:?}")]
    UnknownVm { name: String, vm: String },
    #[error("{name} has no such recovery point: {id:?}")]
    UnknownPoint { name: String, id: String },
    #[error("in {name}, {candidates}")]
    Ambiguous { name: String, candidates: String },
    #[error("in {name}, {doubt}")]
    Doubtful { name: String, doubt: String },
    #[error(
        "it is unknown whether the newest recovery point of VM {vm:?} is suspect: {name} does not \
         deliver a note with its verdict"
    )]
    UnknownVerdict { name: String, vm: String, newest: String, earlier: String, warning: String },
    #[error("{0}")]
    Target(#[from] OffsiteError),
    #[error("{0}")]
    Folder(#[from] FolderError),
    #[error("{0}")]
    Keys(#[from] KeysError),
    #[error("{0}")]
    Access(#[from] AccessError),
    #[error("{0}")]
    Id(#[from] ParseIdError),
}

/// What the reader of a copy should be told.
pub enum CopyNotice<'a> {
    /// Objects in this target were hidden or overwritten.
    Tampered(&'a str),
    /// So many points of this target are in an archive tier.
    Archived(&'a str, u64),
    /// This other fabric has begun to copy to this target after the kit's fabric had stopped.
    Succeeded(&'a str, FabricId),
    /// It is not known whether this target has such a fabric.
    SuccessorsUnchecked(&'a str, &'a OffsiteError),
    /// A point is left out, because its root cannot be read.
    Unreadable(PointId),
    /// A point is left out, because the kit does not authenticate it.
    Unauthenticated(&'a StoredPoint),
    /// A note on this point is missing or does not open, so it may be suspect without a mark.
    UnknownVerdict(PointId),
    /// The packs and locks of the listed points could not be checked.
    Unchecked(&'a OffsiteError),
    /// This point is the latest of its VM, but suspect.
    Skipped(&'a rpc::Point),
    /// This earlier point is held for this reason, such as an unusual change after it.
    Held(&'a rpc::Point, &'a str),
    /// This point is about to be read.
    Selected(&'a rpc::Point),
    /// What reading all of a point will cost.
    Estimate(PointId, Usage),
    /// What the provider will bill.
    Billed(Usage),
}

/// The points of a target that a command needs.
#[derive(Debug, Clone, Copy)]
pub enum CopyScope<'a> {
    /// Those whose ids begin with this text, which may be empty.
    Prefix(&'a str),
    /// Those with this file of this stream's WAL archive, or all if none is found that way.
    WalFile(&'a str, &'a str),
    /// All but the WAL files. Any other point may be a namesake's, or change a lineage.
    Backups,
}

impl<'a> CopyScope<'a> {
    /// What it takes to find a point by its id, or else by its workload.
    pub fn of(point: &'a str, vm: &str) -> Self {
        let is_id = vm.parse::<VmKey>().is_ok() || vm.parse::<VmGuid>().is_ok();
        match point {
            "" if !is_id && !vm.ends_with(WAL_SUFFIX) => Self::Backups,
            point => Self::Prefix(point),
        }
    }
}

/// A copy whose points are selected as a fabric's are.
pub struct ExternalCopy {
    /// As the operator named it.
    name: String,
    storage: CopyStorage,
    backend: Arc<dyn ReadBackend>,
    index: PointIndex,
    notify: fn(CopyNotice<'_>),
    /// Whether it has only the points of [`CopyScope::WalFile`].
    is_looked_up: bool,
    /// The points that are left out, each with the latest time at which it may have been taken.
    omitted_points: BTreeMap<PointId, u64>,
    /// Whether a point was left out because its entry is damaged.
    pub has_unreadable_points: bool,
    /// The points that may be suspect or held, because a note on them is missing or unreadable.
    pub unknown_verdicts: BTreeSet<PointId>,
    /// A fabric that has begun to copy here after the kit's fabric had stopped. It may have later
    /// points of the same VMs.
    pub successor: Option<FabricId>,
}

enum CopyStorage {
    Folder(FolderRepository),
    Target {
        repository: Repository,
        reader: Arc<PackReader>,
        points: BTreeMap<PointId, StoredPoint>,
    },
}

impl ExternalCopy {
    /// The points of an open folder.
    pub fn of_folder(name: String, folder: FolderRepository, notify: fn(CopyNotice<'_>)) -> Self {
        Self {
            name,
            notify,
            backend: folder.backend(),
            index: PointIndex::new(folder.points()),
            omitted_points: folder.unreadable_points().iter().map(|id| (*id, u64::MAX)).collect(),
            has_unreadable_points: !folder.unreadable_points().is_empty(),
            unknown_verdicts: BTreeSet::new(),
            successor: None,
            is_looked_up: false,
            storage: CopyStorage::Folder(folder),
        }
    }

    /// Lists the points of an off-site target that the kit authenticates.
    pub async fn open_target(
        name: String,
        config: TargetConfig,
        kit: &RecoveryKit,
        scope: CopyScope<'_>,
        notify: fn(CopyNotice<'_>),
    ) -> Result<Self, ExternalCopyError> {
        let (is_billed, as_of) = (config.url.needs_credentials(), config.as_of_unix_ms);
        let repository = Repository::open(config).await?;
        let (list, is_looked_up) = match look_up(&repository, kit, scope).await? {
            Some(list) => (list, matches!(scope, CopyScope::WalFile(..))),
            None => (repository.points().await?, false),
        };
        if list.points.is_empty() && list.unreadable.is_empty() {
            return Err(ExternalCopyError::Empty {
                name,
                fabric: kit.fabric,
                as_of_unix_ms: as_of,
            });
        }
        if list.tampered_objects > 0 {
            notify(CopyNotice::Tampered(&name));
        }
        if list.archived > 0 {
            notify(CopyNotice::Archived(&name, list.archived));
        }
        let successor = match scope {
            CopyScope::Backups | CopyScope::Prefix("") => {
                report_successors(&name, &repository, &list, notify).await
            }
            _ => None,
        };
        let mut omitted_points = BTreeMap::new();
        for (point, written_ms) in &list.unreadable {
            omitted_points.insert(*point, written_ms.saturating_add(MAX_CLOCK_LAG_MS));
            notify(CopyNotice::Unreadable(*point));
        }
        let reader = repository.reader(&[]).await?;
        let (mut described, mut points) = (Vec::new(), BTreeMap::new());
        for stored in list.points {
            let id = stored.source.id;
            let others = list.alternatives.iter().filter(|source| source.id == id);
            let genuine = [&stored.source]
                .into_iter()
                .chain(others)
                .find_map(|source| Some((describe(source, kit)?, source.clone())));
            match genuine {
                Some(((point, sealer), source)) => {
                    reader.add_keys(sealer);
                    let copy = rpc::PointCopy {
                        target: name.clone(),
                        repository: repository
                            .identity()
                            .map(|id| id.to_string())
                            .unwrap_or_default(),
                        state: "unchecked".into(),
                        immutable_until_unix_ms: 0,
                    };
                    described.push(rpc::Point { copies: vec![copy], ..point });
                    points.insert(id, StoredPoint { source, ..stored });
                }
                None => {
                    // Only a forged root has a false date, and it hides no genuine point.
                    omitted_points.insert(id, stored.source.taken_unix_ms);
                    notify(CopyNotice::Unauthenticated(&stored));
                }
            }
        }
        let notes =
            repository.notes(points.keys().next().copied().filter(|_| points.len() == 1)).await?;
        let mut unknown_verdicts = verdicts::apply(&mut described, &notes, &kit.kek);
        let index = PointIndex::new(described);
        unknown_verdicts.extend(without_expected_note(&index.list("")));
        for point in &unknown_verdicts {
            notify(CopyNotice::UnknownVerdict(*point));
        }
        Ok(Self {
            name,
            notify,
            backend: match is_billed {
                true => Arc::new(BilledReader {
                    reader: reader.clone(),
                    repository: repository.clone(),
                    notify,
                }),
                false => reader.clone(),
            },
            index,
            omitted_points,
            has_unreadable_points: !list.unreadable.is_empty(),
            unknown_verdicts,
            successor,
            is_looked_up,
            storage: CopyStorage::Target { repository, reader, points },
        })
    }

    /// The points of one VM or of all, with their condition on a target.
    pub async fn list(&self, vm: &str) -> Result<Vec<rpc::Point>, ExternalCopyError> {
        self.with_conditions(self.index.list(vm)).await
    }

    /// Finds the base backups and WAL files that lack packs, so that no window has them.
    pub async fn check_database(&mut self, vm: &str) -> Result<(), ExternalCopyError> {
        let CopyStorage::Target { repository, points, .. } = &self.storage else { return Ok(()) };
        let (mut damaged, mut runs) = (Vec::new(), Vec::new());
        for point in self.with_conditions(self.index.of_database(vm)).await? {
            if point.copies.iter().any(|copy| copy.state == "damaged") {
                let id: PointId = point.point_id.parse()?;
                damaged.push(id);
                runs.extend(point.vm_name.ends_with(WAL_SUFFIX).then(|| &points[&id].source));
            }
        }
        let mut intact = Box::pin(repository.intact_files(&runs)).await?;
        for id in damaged {
            self.index.mark_damaged(id, intact.remove(&id).unwrap_or_default());
        }
        Ok(())
    }

    async fn with_conditions(
        &self,
        mut listed: Vec<rpc::Point>,
    ) -> Result<Vec<rpc::Point>, ExternalCopyError> {
        let CopyStorage::Target { repository, points, .. } = &self.storage else {
            return Ok(listed);
        };
        let ids = listed.iter().map(|point| point.point_id.parse());
        let ids = ids.collect::<Result<Vec<PointId>, _>>()?;
        let sources = Vec::from_iter(ids.iter().map(|id| &points[id].source));
        let conditions = Box::pin(repository.conditions(&sources)).await.inspect_err(|error| {
            (self.notify)(CopyNotice::Unchecked(error));
        });
        let Ok(conditions) = conditions else { return Ok(listed) };
        for (point, id) in listed.iter_mut().zip(ids) {
            let condition = conditions.get(&id).copied().unwrap_or_default();
            for copy in &mut point.copies {
                copy.state = if condition.is_complete { "copied" } else { "damaged" }.into();
                copy.immutable_until_unix_ms = condition.immutable_until_unix_ms.unwrap_or(0);
            }
        }
        Ok(listed)
    }

    /// Its readable points.
    pub fn index(&self) -> &PointIndex {
        &self.index
    }

    /// The first point with the WAL file that it was opened for, if a lookup has found that.
    pub fn looked_up(&self) -> Option<String> {
        self.is_looked_up.then(|| self.index.list(""))?.into_iter().next().map(|it| it.point_id)
    }

    /// For the points of a target, by id: until when each is locked, or 0.
    pub fn locks(&self) -> BTreeMap<String, u64> {
        let CopyStorage::Target { points, .. } = &self.storage else { return BTreeMap::new() };
        let lock = |it: &StoredPoint| it.immutable_until_unix_ms.unwrap_or(0);
        points.iter().map(|(id, point)| (id.to_string(), lock(point))).collect()
    }

    /// The most that reading all of these points takes, bytes.
    pub async fn estimate(&self, wanted: &[rpc::Point]) -> Result<u64, ExternalCopyError> {
        let (repository, points) = match &self.storage {
            CopyStorage::Folder(folder) => {
                let disks = wanted.iter().flat_map(|point| &point.disks);
                return Ok(folder.stored_bytes().min(disks.map(|disk| disk.size_bytes).sum()));
            }
            CopyStorage::Target { repository, points, .. } => (repository, points),
        };
        let ids = wanted.iter().map(|point| point.point_id.parse());
        let ids = ids.collect::<Result<Vec<PointId>, _>>()?;
        let unshared = ids.iter().map(|id| points[id].stored_bytes).fold(0, u64::saturating_add);
        Ok(repository.packed_bytes(&ids).await?.min(unshared))
    }

    /// The repository, if this is an off-site target.
    pub fn target(&self) -> Option<&Repository> {
        match &self.storage {
            CopyStorage::Folder(_) => None,
            CopyStorage::Target { repository, .. } => Some(repository),
        }
    }

    /// The records of the points that [`Self::load`] was called for.
    pub fn backend(&self) -> Arc<dyn ReadBackend> {
        self.backend.clone()
    }

    /// A point by its id, or the latest one of a VM.
    pub fn find(&self, id: &str, vm: &str) -> Result<&rpc::Point, ExternalCopyError> {
        let name = self.name.clone();
        Err(match (self.index.find(id, vm), id) {
            (Ok(Some(point)), _) => return Ok(point),
            (Ok(None), "") => ExternalCopyError::UnknownVm { name, vm: vm.to_owned() },
            (Ok(None), id) => ExternalCopyError::UnknownPoint { name, id: id.to_owned() },
            (Err(UndecidedPoint::Ambiguous(candidates)), _) => {
                ExternalCopyError::Ambiguous { name, candidates }
            }
            (Err(doubt), _) => ExternalCopyError::Doubtful { name, doubt: doubt.to_string() },
        })
    }

    /// The copy of a VM whose note calls it the last clean one. `None` also if a note is lost that
    /// may have taken that back.
    pub fn last_clean(&self, vm: &str) -> Option<rpc::Point> {
        let mut points = self.index.list(vm);
        if points.windows(2).any(|pair| pair[0].vm != pair[1].vm) {
            return None;
        }

        points.retain(|point| point.verdict.as_ref().is_some_and(|noted| noted.is_last_clean));
        let is_uncertain = |point: &rpc::Point| {
            point.point_id.parse().is_ok_and(|id| self.unknown_verdicts.contains(&id))
        };
        // Of two notes, one is outdated, and the earlier point is the safer one.
        points.into_iter().next().filter(|point| point.suspicion.is_empty() && !is_uncertain(point))
    }

    /// The points that are left out, and may be later ones of the same VM as this one.
    pub fn omitted_after(&self, point: PointId) -> Vec<PointId> {
        let stored = match &self.storage {
            CopyStorage::Folder(_) => None,
            CopyStorage::Target { points, .. } => points.get(&point),
        };
        // The fabric's clock may have been ahead.
        let taken_ms = stored.map_or(0, |root| root.source.taken_unix_ms.min(root.copied_unix_ms));

        let later = self.omitted_points.iter().filter(|(_, latest_ms)| **latest_ms >= taken_ms);
        later.map(|(id, _)| *id).collect()
    }

    /// One point, those of one VM, or all; the oldest first. A base backup comes with its log.
    pub fn select(
        &self,
        id: Option<&str>,
        vm: Option<&str>,
    ) -> Result<Vec<rpc::Point>, ExternalCopyError> {
        let vm = vm.unwrap_or_default();
        let points = self.index.list(vm);
        if id.is_some() || points.is_empty() {
            return Ok(self
                .index
                .with_logs(std::slice::from_ref(self.find(id.unwrap_or_default(), vm)?)));
        }
        Ok(self.index.with_logs(&points))
    }

    /// The keys that open a point.
    pub fn keys(
        &self,
        point: &rpc::Point,
        kit: &RecoveryKit,
    ) -> Result<Arc<DomainKeys>, ExternalCopyError> {
        let id = point.point_id.parse()?;
        let wrapped = match &self.storage {
            CopyStorage::Folder(folder) => folder.wrapped_keys(id)?,
            CopyStorage::Target { points, .. } => points[&id].source.wrapped_keys.clone(),
        };
        Ok(open_keys(&wrapped, kit.fabric, &kit.kek)?)
    }

    /// Makes the records of a point readable through [`Self::backend`].
    pub async fn load(&self, point: &rpc::Point) -> Result<(), ExternalCopyError> {
        if let CopyStorage::Target { reader, .. } = &self.storage {
            Box::pin(reader.load(&[point.point_id.parse()?])).await?;
        }
        Ok(())
    }

    /// Opens the point that [`Self::find`] selects.
    pub async fn read(
        &self,
        id: &str,
        vm: &str,
        kit: &RecoveryKit,
    ) -> Result<OpenPoint, ExternalCopyError> {
        let point = self.find(id, vm)?;
        if id.is_empty() {
            self.check_verdict_is_known(point, vm)?;
        }

        let sealer = Sealer::new(self.keys(point, kit)?, WriterId::of(kit.fabric, READER_NAME));
        if id.is_empty()
            && let Some(last) = self.index.list(vm).iter().rfind(|it| it.vm == point.vm)
            && last.point_id != point.point_id
            && !last.suspicion.is_empty()
        {
            (self.notify)(CopyNotice::Skipped(last));
        }
        (self.notify)(CopyNotice::Selected(point));
        let history = if id.is_empty() { self.index.list(vm) } else { Vec::new() };
        let earlier = history.iter().take_while(|it| it.point_id != point.point_id);
        for (hold, held) in latest_by_hold(earlier.filter(|it| it.vm == point.vm)) {
            (self.notify)(CopyNotice::Held(held, hold));
        }
        if let CopyStorage::Target { repository, points, .. } = &self.storage
            && repository.identity().is_none()
        {
            let id = point.point_id.parse()?;
            (self.notify)(CopyNotice::Estimate(id, Usage::estimate_read(points[&id].stored_bytes)));
        }
        self.load(point).await?;
        Ok(OpenPoint::new(point, self.backend(), sealer)?)
    }

    /// Leaves the choice to the operator: the newest point may be encrypted, and after a false alarm
    /// an earlier one would lose data.
    fn check_verdict_is_known(
        &self,
        newest: &rpc::Point,
        vm: &str,
    ) -> Result<(), ExternalCopyError> {
        let is_unknown = |point: &rpc::Point| {
            point.point_id.parse().is_ok_and(|id| self.unknown_verdicts.contains(&id))
        };
        if !is_unknown(newest) {
            return Ok(());
        }

        let is_trusted = |point: &rpc::Point| {
            point.vm == newest.vm
                && point.suspicion.is_empty()
                && point.change_warning.is_empty()
                && !is_unknown(point)
        };
        let Some(earlier) = self.index.list(vm).into_iter().rfind(is_trusted) else {
            return Ok(());
        };
        Err(ExternalCopyError::UnknownVerdict {
            name: self.name.clone(),
            vm: vm.to_owned(),
            newest: newest.point_id.clone(),
            earlier: earlier.point_id,
            warning: newest.change_warning.clone(),
        })
    }
}

/// Returns one of them. A key may be limited to its own fabric, so an error is only a notice.
async fn report_successors(
    name: &str,
    repository: &Repository,
    own: &PointList,
    notify: fn(CopyNotice<'_>),
) -> Option<FabricId> {
    let copy_times = own.points.iter().map(|point| point.copied_unix_ms);
    let last_copy_ms = copy_times.chain(own.unreadable.values().copied()).max().unwrap_or(0);

    let successors = Box::pin(repository.successors(last_copy_ms)).await;
    for fabric in &successors.fabrics {
        notify(CopyNotice::Succeeded(name, *fabric));
    }
    if let Some(error) = &successors.error {
        notify(CopyNotice::SuccessorsUnchecked(name, error));
    }
    successors.fabrics.first().copied()
}

/// The points whose roots warn of encryption, while no note says what has become of that. A hold on
/// the point before them says that the alarm is still active. `points` are in the order of commits.
fn without_expected_note(points: &[rpc::Point]) -> Vec<PointId> {
    let mut follows_hold = BTreeMap::new();
    let mut unknown = Vec::new();
    for point in points {
        let vm = vm_key("Point", point.vm.as_ref()).ok();
        if point.change_warning.is_empty() {
            let verdict = point.verdict.as_ref();
            let is_held = verdict.is_some_and(|noted| !noted.hold.is_empty() && !noted.is_lock);
            follows_hold.insert(vm, is_held);
        } else if point.suspicion.is_empty() && follows_hold.get(&vm) != Some(&true) {
            unknown.extend(point.point_id.parse::<PointId>());
        }
    }
    unknown
}

/// The last of the points for each reason of a hold. An import holds all its points for one reason.
fn latest_by_hold<'a>(
    points: impl Iterator<Item = &'a rpc::Point>,
) -> BTreeMap<&'a str, &'a rpc::Point> {
    let holds = points.filter_map(|point| Some((point.verdict.as_ref()?.hold.as_str(), point)));
    holds.filter(|(hold, _)| !hold.is_empty()).collect()
}

/// Whether a folder has the folder of a fabric, as a target has, and no points of `point copy`.
pub fn is_target_folder(dir: &Path) -> bool {
    let names: Vec<_> =
        std::fs::read_dir(dir).into_iter().flatten().flatten().map(|it| it.file_name()).collect();
    let is_fabric = |name: &std::ffi::OsString| name.to_string_lossy().parse::<FabricId>().is_ok();
    names.iter().any(is_fabric) && !names.iter().any(|name| name == "points")
}

/// Whether this is the folder that one fabric has on a target.
pub fn is_fabric_folder(dir: &Path) -> bool {
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    name.parse::<FabricId>().is_ok() && dir.join("packs").is_dir()
}

/// The points of a scope; `None` if all have to be listed.
async fn look_up(
    repository: &Repository,
    kit: &RecoveryKit,
    scope: CopyScope<'_>,
) -> Result<Option<PointList>, OffsiteError> {
    let (archive, file) = match scope {
        CopyScope::WalFile(stream, file) => (format!("{stream}{WAL_SUFFIX}"), file),
        CopyScope::Backups => {
            let is_wal =
                |key: &str, id: PointId| key.ends_with(&kit.kek.archive_tag(&id.to_string()));
            let list = repository.points_except(is_wal).await?;
            return Ok(Some(list).filter(|it| !it.points.is_empty()));
        }
        CopyScope::Prefix("") => return Ok(None),
        CopyScope::Prefix(id) => {
            let list = repository.points_with_prefixes(&[id.to_ascii_lowercase()]).await?;
            return Ok(Some(list).filter(|it| !it.points.is_empty() || !it.unreadable.is_empty()));
        }
    };
    let ids = repository.look_up(&kit.kek.lookup_key(&archive, file)).await?;
    let ids: Vec<_> = ids.iter().map(ToString::to_string).collect();
    let list = repository.points_with_prefixes(&ids).await?;
    // Anybody with the target's key can write a lookup, and two hosts can have streams of one name.
    let owner = |stored: &StoredPoint| {
        let (point, _) = describe(&stored.source, kit)?;
        let disk =
            point.disks.into_iter().find(|it| point.vm_name == archive && it.slot == file)?;
        Some((point.vm?, disk.disk_id))
    };
    let mut owners: Vec<_> = list.points.iter().map(owner).collect();
    owners.dedup();
    Ok(matches!(owners[..], [Some(_)]).then_some(list))
}

/// The description of a point and its keys, if the kit authenticates it for this very root.
fn describe(source: &PointSource, kit: &RecoveryKit) -> Option<(rpc::Point, Sealer)> {
    let keys = open_keys(&source.wrapped_keys, kit.fabric, &kit.kek).ok()?;
    let sealer = Sealer::new(keys, WriterId::of(kit.fabric, READER_NAME));
    let point = open_description(&source.description, &sealer)?;
    let is_own =
        point.point_id == source.id.to_string() && point.manifest_id == source.manifest.to_string();
    is_own.then_some((point, sealer))
}

/// Reports what the provider will bill, when the command has read all that it needs.
struct BilledReader {
    reader: Arc<dyn ReadBackend>,
    repository: Repository,
    notify: fn(CopyNotice<'_>),
}

#[async_trait]
impl ReadBackend for BilledReader {
    async fn have(&self, ids: &[ChunkId]) -> Result<Vec<Presence>, BackendError> {
        self.reader.have(ids).await
    }

    async fn get(&self, ids: &[ChunkId]) -> Result<Vec<Record>, BackendError> {
        self.reader.get(ids).await
    }
}

impl Drop for BilledReader {
    fn drop(&mut self) {
        (self.notify)(CopyNotice::Billed(self.repository.usage()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held_point(id: &str, reason: &str) -> rpc::Point {
        let mut point = rpc::Point { point_id: id.to_owned(), ..Default::default() };
        reason.clone_into(&mut point.verdict.get_or_insert_default().hold);
        point
    }

    #[test]
    fn each_reason_for_a_hold_is_named_once_with_its_last_point() {
        let reasons = [("1", "imported"), ("2", "unusual"), ("3", "imported"), ("4", "")];
        let points = reasons.map(|(id, reason)| held_point(id, reason));

        let named = latest_by_hold(points.iter()).into_iter();
        let named: Vec<_> = named.map(|(reason, point)| (reason, &*point.point_id)).collect();
        assert_eq!(named, [("imported", "3"), ("unusual", "2")]);
    }
}
