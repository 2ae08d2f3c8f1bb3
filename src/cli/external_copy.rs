//! Opens a copy outside the fabric for a command, and selects points in it by id or VM. It is an
//! off-site target, or a folder that `outrider point copy` made.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use clap::Args;
use outrider_coordinator::PointIndex;
use outrider_coordinator::recovery::open_keys;
use outrider_folder::{FolderRepository, OpenMode};
use outrider_offsite::{Credentials, PointSource, Repository, StoredPoint, TargetConfig};
use outrider_process::io::fs::FsError;
use outrider_process::io::text;
use outrider_process::secret::kit::RecoveryKit;
use outrider_proto::frame::Presence;
use outrider_proto::ids::{ChunkId, FabricId, PointId, WriterId};
use outrider_proto::record::Record;
use outrider_proto::rpc;
use outrider_proto::seal::{DomainKeys, Sealer};
use outrider_proto::shell::quote;
use outrider_proto::target::{TargetUrl, Usage, open_description};
use outrider_repository::{BackendError, OpenPoint, ReadBackend};
use outrider_terminal::{CommandError, output};

use crate::report::announce;

/// Name under which records would be written; nothing is.
const READER_NAME: &str = "reader";

/// How to reach a bucket without a fabric.
#[derive(Debug, Args)]
pub(super) struct BucketAccess {
    /// The key of the bucket: a TOML file with key_id and secret
    #[arg(long, value_name = "FILE", requires = "kit")]
    credentials: Option<PathBuf>,
    /// The CA that has signed the certificate of the bucket's server (PEM); without it those of the system
    #[arg(long, value_name = "FILE", requires = "credentials")]
    ca_file: Option<PathBuf>,
}

/// How to read a target without a fabric.
#[derive(Debug, Args)]
pub(super) struct TargetAccess {
    #[command(flatten)]
    bucket: BucketAccess,
    /// Ignore all that was written to the target after this time: 2026-12-24T18:00, 2026-12-24, or 6h for six hours ago
    #[arg(long, value_name = "TIME", value_parser = super::restore::past, requires = "from")]
    as_of: Option<u64>,
}

impl TargetAccess {
    pub(super) fn config(
        &self,
        target: &Path,
        fabric: FabricId,
    ) -> Result<TargetConfig, CommandError> {
        Ok(TargetConfig { as_of_unix_ms: self.as_of, ..self.bucket.config(target, fabric)? })
    }
}

impl BucketAccess {
    pub(super) fn config(
        &self,
        target: &Path,
        fabric: FabricId,
    ) -> Result<TargetConfig, CommandError> {
        let read = |path| text::read(path).map_err(FsError::io("read", path));
        let mut config = TargetConfig::new(target.to_string_lossy().parse()?, fabric);
        config.credentials = self.credentials.as_deref().map(Credentials::from_file).transpose()?;
        config.ca_pem = self.ca_file.as_deref().map(read).transpose()?;
        Ok(config)
    }
}

/// A copy whose points are selected as a fabric's are.
pub(super) struct ExternalCopy {
    /// As the operator named it.
    name: String,
    storage: CopyStorage,
    backend: Arc<dyn ReadBackend>,
    pub(super) index: PointIndex,
    /// Whether a point was left out because its entry is damaged.
    pub(super) has_unreadable_points: bool,
}

enum CopyStorage {
    Folder(FolderRepository),
    Target { repository: Repository, points: BTreeMap<PointId, StoredPoint> },
}

/// Opens a folder of `outrider point copy`, and warns of each file in it that is not used.
pub(super) fn open_folder(dir: &Path, mode: OpenMode) -> Result<FolderRepository, CommandError> {
    Ok(FolderRepository::open(dir, mode, &mut |skipped| {
        eprintln!("warning: {}", output::plain(&skipped.to_string()));
    })?)
}

impl ExternalCopy {
    /// Only a folder of `outrider point copy` can be opened without a kit.
    pub(super) async fn open(
        from: &Path,
        access: &TargetAccess,
        kit: Option<&RecoveryKit>,
    ) -> Result<Self, CommandError> {
        let name = from.display().to_string();
        let is_target = match name.parse()? {
            TargetUrl::Folder(_) => is_target_folder(from),
            _ => true,
        };
        if is_target {
            let kit = kit.ok_or_else(|| {
                CommandError::usage(format!("{name} is an off-site target, which needs --kit FILE"))
            })?;
            let config = access.config(from, kit.fabric)?;
            return Box::pin(Self::open_target(name, config, kit)).await;
        }
        if access.as_of.is_some() {
            return Err(CommandError::usage(format!(
                "{name} is not an off-site target, so --as-of does not apply"
            ))
            .hint("Choose an earlier recovery point with --point."));
        }
        let folder = open_folder(from, OpenMode::Read(kit.map(|kit| kit.fabric)))?;
        Ok(Self {
            name,
            backend: folder.backend(),
            index: PointIndex::new(folder.points()),
            has_unreadable_points: !folder.unreadable_points().is_empty(),
            storage: CopyStorage::Folder(folder),
        })
    }

    async fn open_target(
        name: String,
        config: TargetConfig,
        kit: &RecoveryKit,
    ) -> Result<Self, CommandError> {
        let (is_billed, as_of) = (config.url.needs_credentials(), config.as_of_unix_ms);
        let repository = Repository::open(config).await?;
        let list = repository.points().await?;
        if list.points.is_empty() && list.unreadable.is_empty() {
            let when =
                as_of.map(|time| format!(" as of {}", output::time(time))).unwrap_or_default();
            return Err(CommandError::refused(format!("{name} holds no recovery points of fabric {}{when}", kit.fabric))
                .hint("Check the bucket and the prefix, and that this is the kit of the fabric that copied there."));
        }
        if list.tampered_objects > 0 {
            eprintln!(
                "warning: someone has hidden or overwritten objects in {name}; their locked versions are read. --as-of TIME also ignores recovery points that were added after the intrusion"
            );
        }
        if list.archived > 0 {
            eprintln!(
                "warning: {} recovery points in {name} are in an archive tier; restore its objects to an online tier at the provider",
                list.archived
            );
        }
        for point in &list.unreadable {
            eprintln!(
                "warning: recovery point {point} is left out, and may be the latest of its VM: its root is damaged or cannot be read"
            );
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
                None => eprintln!(
                    "warning: recovery point {id}, copied {}, is left out: it needs a newer kit, or is forged",
                    output::time(stored.copied_unix_ms)
                ),
            }
        }
        Ok(Self {
            name,
            backend: match is_billed {
                true => Arc::new(BilledReader { reader, repository: repository.clone() }),
                false => reader,
            },
            index: PointIndex::new(described),
            has_unreadable_points: !list.unreadable.is_empty(),
            storage: CopyStorage::Target { repository, points },
        })
    }

    /// The points of one VM or of all, with their condition on a target.
    pub(super) async fn list(&self, vm: &str) -> Result<Vec<rpc::Point>, CommandError> {
        let mut listed = self.index.list(vm);
        let CopyStorage::Target { repository, points } = &self.storage else { return Ok(listed) };
        let ids = listed.iter().map(|point| point.point_id.parse());
        let ids = ids.collect::<Result<Vec<PointId>, _>>()?;
        let sources = Vec::from_iter(ids.iter().map(|id| &points[id].source));
        let conditions = Box::pin(repository.conditions(&sources)).await.inspect_err(|error| {
            eprintln!("warning: the packs and locks of these points were not checked: {error}. A restore checks all that it reads");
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

    /// The repository, if this is an off-site target.
    pub(super) fn target(&self) -> Option<&Repository> {
        match &self.storage {
            CopyStorage::Folder(_) => None,
            CopyStorage::Target { repository, .. } => Some(repository),
        }
    }

    /// The records of the points that [`Self::load`] was called for.
    pub(super) fn backend(&self) -> Arc<dyn ReadBackend> {
        self.backend.clone()
    }

    /// A point by its id, or the latest one of a VM.
    pub(super) fn find(&self, id: &str, vm: &str) -> Result<&rpc::Point, CommandError> {
        let name = &self.name;
        let why = match (self.index.find(id, vm), id) {
            (Ok(Some(point)), _) => return Ok(point),
            (Ok(None), "") => format!("{name} has no such recovery point: it has no VM {vm:?}"),
            (Ok(None), id) => format!("{name} has no such recovery point: {id:?}"),
            (Err(ambiguous), _) => format!("in {name}, {ambiguous}"),
        };
        let list = format!("outrider point list --offline --kit FILE --from {}", quote(name));
        Err(CommandError::refused(why).hint(format!("`{list}` shows what it has.")))
    }

    /// One point, those of one VM, or all; the oldest first.
    pub(super) fn select(
        &self,
        id: Option<&str>,
        vm: Option<&str>,
    ) -> Result<Vec<rpc::Point>, CommandError> {
        let vm = vm.unwrap_or_default();
        let points = self.index.list(vm);
        if id.is_some() || points.is_empty() {
            return Ok(vec![self.find(id.unwrap_or_default(), vm)?.clone()]);
        }
        Ok(points)
    }

    /// The keys that open a point.
    pub(super) fn keys(
        &self,
        point: &rpc::Point,
        kit: &RecoveryKit,
    ) -> Result<Arc<DomainKeys>, CommandError> {
        let id = point.point_id.parse()?;
        let wrapped = match &self.storage {
            CopyStorage::Folder(folder) => folder.wrapped_keys(id)?,
            CopyStorage::Target { points, .. } => points[&id].source.wrapped_keys.clone(),
        };
        Ok(open_keys(&wrapped, kit.fabric, &kit.kek)?)
    }

    /// Makes the records of a point readable through [`Self::backend`].
    pub(super) async fn load(&self, point: &rpc::Point) -> Result<(), CommandError> {
        if let CopyStorage::Target { repository, points } = &self.storage {
            let id = point.point_id.parse()?;
            if repository.identity().is_none() {
                let estimate = usage_text(Usage::estimate_read(points[&id].stored_bytes));
                eprintln!("note: reading all of recovery point {id} takes about {estimate}");
            }
            Box::pin(repository.reader(&[id])).await?;
        }
        Ok(())
    }

    /// Opens the point that [`Self::find`] selects.
    pub(super) async fn read(
        &self,
        id: &str,
        vm: &str,
        kit: &RecoveryKit,
    ) -> Result<OpenPoint, CommandError> {
        let point = self.find(id, vm)?;
        let sealer = Sealer::new(self.keys(point, kit)?, WriterId::of(kit.fabric, READER_NAME));
        announce(Some(point));
        self.load(point).await?;
        Ok(OpenPoint::new(point, self.backend(), sealer)?)
    }
}

/// Whether a folder has the folder of a fabric, as a target has, and no points of `point copy`.
fn is_target_folder(dir: &Path) -> bool {
    let names: Vec<_> =
        std::fs::read_dir(dir).into_iter().flatten().flatten().map(|it| it.file_name()).collect();
    let is_fabric = |name: &std::ffi::OsString| name.to_string_lossy().parse::<FabricId>().is_ok();
    names.iter().any(is_fabric) && !names.iter().any(|name| name == "points")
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

fn usage_text(usage: Usage) -> String {
    format!("{} requests and {} of egress", usage.requests(), output::bytes(usage.received_bytes))
}

/// Reports what the provider will bill, when the command has read all that it needs.
struct BilledReader {
    reader: Arc<dyn ReadBackend>,
    repository: Repository,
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
        eprintln!("note: this took {}", usage_text(self.repository.usage()));
    }
}
