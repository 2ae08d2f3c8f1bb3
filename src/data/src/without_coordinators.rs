//! Support for commands that work without coordinators, using the recovery kit and the storage
//! nodes or a copy outside the fabric.

use std::path::PathBuf;

use clap::{ArgGroup, Args};
use outrider_api as api;
use outrider_coordinator::recovery::DiscoveredFabric;
use outrider_postgres::FetchAnswer;
use outrider_process::identity::TemporaryIdentity;
use outrider_process::secret::kit::RecoveryKit;
use outrider_proto::error_code::LAST_CLEAN_UNKNOWN;
use outrider_proto::ids::PointId;
use outrider_proto::role::Role;
use outrider_proto::rpc;
use outrider_proto::status::status;
use outrider_reader::{CopyScope, ExternalCopy};
use outrider_repository::OpenPoint;
use outrider_storage::stopped::{StoppedNode, is_data_folder};
use outrider_terminal::CommandError;

use super::recover::{address, search};
use crate::external_copy::{TargetAccess, open_copy};
use crate::warnings::announce_access;
use crate::which::known_clean_point;

/// Name in the certificate that such a command presents to storage nodes.
const NAME: &str = "offline";

/// Options of a command that can do without coordinators.
#[derive(Debug, Args)]
#[command(next_help_heading = "Without coordinators")]
#[command(group = ArgGroup::new("without_coordinators").args(["offline", "from"]).multiple(true))]
pub(super) struct OfflineAccess {
    /// Work without coordinators: read the storage nodes with the recovery kit
    #[arg(long, requires = "kit")]
    offline: bool,
    /// The recovery kit
    #[arg(long, value_name = "FILE", requires = "without_coordinators")]
    kit: Option<PathBuf>,
    /// Address of a storage node, host:port; may be given several times. Without it those of the kit
    #[arg(long = "storage", value_name = "ADDR", value_parser = address, requires = "offline")]
    storage: Vec<String>,
    /// Data folder of a storage node that does not run; may be given several times
    #[arg(long = "storage-dir", value_name = "DIR", requires = "offline", conflicts_with = "from")]
    storage_dirs: Vec<PathBuf>,
    /// Read an off-site target at this address, or a folder that `outrider point copy` made, and no storage nodes
    #[arg(long, value_name = "TARGET", requires = "kit", conflicts_with = "storage")]
    from: Option<PathBuf>,
    #[command(flatten)]
    target: TargetAccess,
}

/// Recovery points that can be read without coordinators.
#[expect(clippy::large_enum_variant, reason = "a command has one")]
pub(super) enum Fabric {
    /// On the storage nodes, which also hold a copy of the fabric's state.
    Nodes { found: Box<DiscoveredFabric>, identity: TemporaryIdentity },
    /// In a target or a folder.
    Copy { copy: ExternalCopy, kit: RecoveryKit },
}

impl OfflineAccess {
    /// Whether `--offline` or `--from` was given.
    pub(super) fn is_requested(&self) -> bool {
        self.offline || self.from.is_some()
    }

    /// Whether `--from` names a copy, and not the data folder of a storage node.
    pub(super) fn is_copy(&self) -> bool {
        self.from.as_deref().is_some_and(|from| !is_data_folder(from))
    }

    /// Reads the fabric from its storage nodes, or from a copy. Returns `None` unless requested.
    pub(super) async fn open(&self) -> Result<Option<Fabric>, CommandError> {
        self.open_for(CopyScope::Prefix("")).await
    }

    /// Like [`Self::open`], for a command that needs only some points.
    pub(super) async fn open_for(
        &self,
        scope: CopyScope<'_>,
    ) -> Result<Option<Fabric>, CommandError> {
        let Some(kit) = self.kit.as_ref().filter(|_| self.is_requested()) else { return Ok(None) };
        let kit = RecoveryKit::load(kit)?;
        if let Some(from) = self.from.as_ref().filter(|_| self.is_copy()) {
            let copy = Box::pin(open_copy(from, &self.target, Some(&kit), scope)).await?;
            return Ok(Some(Fabric::Copy { copy, kit }));
        }
        let reader = TemporaryIdentity::issue(&kit.ca, Role::Coordinator, NAME)?;
        let mut addresses = self.storage.clone();
        for dir in self.storage_dirs.iter().chain(&self.from) {
            let node = StoppedNode::serve(dir, &kit.ca).await?;
            addresses.push(node.server.address.to_string());
            // Open points read from it until the command ends, and its store survives any end.
            std::mem::forget(node);
        }
        let found = Box::new(Box::pin(search(&kit, &addresses, &reader)).await?);
        for remark in &found.remarks {
            eprintln!("note: {remark}");
        }
        let layout = &found.state().storage.layout;
        let absent =
            Vec::from_iter(layout.nodes.iter().filter(|n| !found.nodes.contains(n)).cloned());
        if !absent.is_empty() {
            eprintln!(
                "note: data may be missing without {}; name the data folder of each storage node \
                 that cannot be started with a --storage-dir of its own",
                absent.join(", ")
            );
        }
        Ok(Some(Fabric::Nodes {
            found,
            identity: TemporaryIdentity::issue(&kit.ca, Role::Operator, NAME)?,
        }))
    }
}

impl Fabric {
    /// The points of one VM, or of all if `vm` is empty, oldest first.
    pub(super) async fn points(
        &self,
        vm: &str,
        with_ways_back: bool,
    ) -> Result<Vec<api::RecoveryPoint>, CommandError> {
        match self {
            Self::Nodes { found, .. } => Ok(found.list_points(vm, with_ways_back)?),
            Self::Copy { copy, .. } => Ok(api::list(&copy.list(vm).await?)),
        }
    }

    /// The id of a VM's last clean point. A copy knows it only while the VM has findings.
    pub(super) fn last_clean(&self, vm: &str) -> Result<String, CommandError> {
        let copy = match self {
            Self::Nodes { found, .. } => return known_clean_point(found.last_clean(vm)?),
            Self::Copy { copy, .. } => copy,
        };

        copy.last_clean(vm).map(|point| point.point_id).ok_or_else(|| {
            let message = format!(
                "the last clean recovery point of {vm:?} is unknown: no note beside its copies \
                 names one. Choose one with --point; `outrider point list --from` lists them"
            );
            status(&LAST_CLEAN_UNKNOWN, message).into()
        })
    }

    /// What a request means.
    pub(super) fn choose(
        &self,
        request: &rpc::ReadAccessRequest,
    ) -> Result<FetchAnswer, CommandError> {
        let answer = self.choose_readable(request)?;
        let wants_latest = request.point_id.is_empty() && request.wal_file.is_empty();
        if wants_latest && let FetchAnswer::Point(point) = &answer {
            self.check_is_latest(*point, &request.vm)?;
        }
        Ok(answer)
    }

    fn choose_readable(
        &self,
        request: &rpc::ReadAccessRequest,
    ) -> Result<FetchAnswer, CommandError> {
        let copy = match self {
            Self::Nodes { found, .. } => return Ok(found.choose(request)?),
            Self::Copy { copy, .. } => copy,
        };
        if let Some(found) = copy.looked_up() {
            return Ok(FetchAnswer::Point(found.parse()?));
        }
        let doubt = "the copy has points that cannot be read, and the log may go on in them: use \
                     another copy, or take the readable points in with `outrider point import`";
        Ok(copy.index().choose(request, copy.has_unreadable_points.then_some(doubt))?)
    }

    /// Opens a point for reading. The point is given by its id, or is the latest one of a VM.
    pub(super) async fn read(&self, point: &str, vm: &str) -> Result<OpenPoint, CommandError> {
        match self {
            Self::Nodes { found, identity } => {
                let access = found.read_access(point, vm, NAME)?;
                if point.is_empty()
                    && let Some(latest) = &access.point
                {
                    self.check_is_latest(latest.point_id.parse()?, vm)?;
                }
                announce_access(&access);
                Ok(OpenPoint::in_cluster(&access, identity)?)
            }
            Self::Copy { copy, kit } => {
                if point.is_empty() {
                    self.check_is_latest(copy.find("", vm)?.point_id.parse()?, vm)?;
                }
                Ok(copy.read(point, vm, kit).await?)
            }
        }
    }

    /// Refuses to take a point for the latest of its VM while a later one may be unreadable, or may
    /// need the kit of another fabric.
    fn check_is_latest(&self, point: PointId, vm: &str) -> Result<(), CommandError> {
        let omitted_points = match self {
            Self::Nodes { found, .. } => found.unreadable_roots.clone(),
            Self::Copy { copy, .. } => copy.omitted_after(point),
        };
        let why = match (omitted_points.first(), self) {
            (Some(omitted), _) => {
                format!("recovery point {omitted} cannot be read, and may be the latest")
            }
            (None, Self::Copy { copy: ExternalCopy { successor: Some(fabric), .. }, .. }) => {
                format!("fabric {fabric} has made later copies, which only its own kit opens")
            }
            (None, _) => return Ok(()),
        };

        let what = format!("the latest recovery point of {vm:?} is unknown");
        let hint = format!(
            "Use another copy or kit, or replace --vm by --point {point} to take the latest point \
             that can be read."
        );
        Err(CommandError::refused(what).because(why).hint(hint))
    }
}
