//! Lets an operator's machine import recovery points: hands out keys and a ticket, and commits on
//! receipts.

use outrider_api as api;
use outrider_control::receipts::{CommitEvidence, MissingReceipts, verify};
use outrider_control::sessions::wire_layout;
use outrider_control::wire;
use outrider_postgres::LogEntry;
use outrider_process::causes::with_causes;
use outrider_proto::ids::{DomainId, FabricId, LeaseEpoch, PointId, VmGuid, VmKey, WriterId};
use outrider_proto::model::{FieldError, parse, required, vm_key};
use outrider_proto::record::Record;
use outrider_proto::rpc;
use outrider_proto::source::{WAL_SUFFIX, is_guest};
use outrider_proto::ticket::{Operations, Ticket};
use outrider_proto::workload::WorkloadKind;
use outrider_state::offsite::{OffsiteCopy, PointVerdict};
use outrider_state::points::Point;
use outrider_state::points::imports::{FormerCopy, IMPORT_TIMEOUT_MS, ImportChange, job_of};
use outrider_state::workloads::Lineage;
use outrider_state::{Change, Outcome, Refusal, State};
use tonic::Status;

use super::view;
use crate::api::operator::{OperatorService, no_keys};
use crate::api::refused;
use crate::points::commit::{claims, committed, judge, receipts_lacking, superseded};
use crate::recovery::points::{RootKeys, from_records};

const COPIED_DURING_ALARM: &str =
    "it was copied during an alarm about unusual change, and may hold encrypted files";

impl OperatorService {
    /// Makes the workload of a point known, so that the point joins its history.
    async fn import_workload(&self, point: &rpc::Point, vm: &VmKey) -> Result<(), Status> {
        let state = self.read(State::clone);
        // With its own keys, a guest that joins later can read its points.
        if is_guest(&vm.realm) {
            crate::api::guests::record(&self.leader, &vm.realm).await?;
        }
        let mut lineage = Lineage::from_json(&point.lineage)
            .unwrap_or_else(|| Lineage { instances: vec![vm.clone()], branches: Vec::new() });
        lineage.instances.extend(local_instance(&state, self.leader.settings().fabric, point, vm));
        let mut workloads = state.workloads.clone();
        workloads.adopt(lineage.clone());
        if workloads.revision != state.workloads.revision {
            self.propose(Change::AdoptLineage(lineage)).await?;
        }
        Ok(())
    }

    /// Begins an attempt. Returns the id of the point in this fabric, and the attempt's epoch.
    pub(super) async fn attempt_import(
        &self,
        source: PointId,
    ) -> Result<(PointId, LeaseEpoch), Status> {
        let begin = ImportChange::Begin { source, point: PointId::random() };
        let outcome = self.propose(Change::Import(Box::new(begin))).await?;
        match (self.read(|state| state.imports.get(&source).map(|import| import.point)), outcome) {
            (Some(point), Outcome::Leased(epoch)) => Ok((point, epoch)),
            _ => Err(Status::unavailable("another import of the point has just ended; try again")),
        }
    }

    /// The ticket of an attempt. Epoch 0 repairs a listed point, and writes no root record.
    pub(super) fn import_ticket(
        &self,
        source: &ImportSource,
        (point, epoch): (PointId, LeaseEpoch),
        domain: DomainId,
        host: String,
    ) -> Ticket {
        let repair = Operations::PUT.and(Operations::HAVE);
        Ticket {
            operations: if epoch == LeaseEpoch(0) { repair } else { Operations::BACKUP },
            fabric: self.leader.settings().fabric,
            job: job_of(point),
            vm: source.vm.guid,
            domain,
            lease_epoch: epoch,
            not_after_unix_ms: self.now().saturating_add(IMPORT_TIMEOUT_MS),
            host,
            quota: 0,
        }
    }

    /// Lists a point if its receipts suffice. `origin` says where it came from.
    pub(super) async fn commit_imported(
        &self,
        r: rpc::CommitImportRequest,
        source: &ImportSource,
        origin: &str,
    ) -> Result<rpc::CommitReply, Status> {
        let id = parse("CommitImportRequest", "point_id", &r.point_id).map_err(invalid)?;
        let epoch = LeaseEpoch(r.lease_epoch);
        if let Some(outcome) = self.read(|state| state.import_settled(source.id, id, epoch)) {
            return Ok(reply(outcome));
        }
        let point = self.imported(&r, source, origin)?;
        let evidence = CommitEvidence {
            claims: claims(&self.leader, job_of(id), &r.windows).map_err(invalid)?,
            point: point.id,
            manifest: point.manifest,
            roots: r.root_receipts,
        };
        let current = self.read(|state| state.storage.layout());
        let layout = current.epoch;
        let witnesses = match judge(move || verify(&evidence, &current)).await {
            Ok(witnesses) => witnesses.into_iter().collect(),
            Err(lacking) => return Ok(receipts_lacking(&lacking)),
        };
        let mut verdict = source.verdict.clone();
        if source.follows_change && verdict.suspicion.is_empty() {
            COPIED_DURING_ALARM.clone_into(&mut verdict.suspicion);
            verdict.may_be_encrypted = true;
        }
        let (source, point) = (source.id, Box::new(point));
        let former_copy = r.source_lock_unix_ms.map(|until| match until {
            0 => FormerCopy::Mutable,
            _ => FormerCopy::Immutable,
        });
        let commit =
            ImportChange::Commit { source, former_copy, epoch, point, layout, witnesses, verdict };
        Ok(reply(self.propose(Change::Import(Box::new(commit))).await?))
    }

    async fn record_former_fabric(&self, id: &str) -> Result<(), Status> {
        if id.is_empty() {
            return Ok(());
        }
        let fabric: FabricId = parse("BeginImportRequest", "former_fabric", id).map_err(invalid)?;
        let change = Change::Import(Box::new(ImportChange::ReplaceFabric { fabric }));

        let is_news = self
            .read(|state| state.members.knows(&change) && !state.former_fabrics.contains(&fabric));
        if is_news && fabric != self.leader.settings().fabric {
            self.propose(change).await?;
        }
        Ok(())
    }

    /// The point that the sealed records of a request describe.
    fn imported(
        &self,
        r: &rpc::CommitImportRequest,
        source: &ImportSource,
        origin: &str,
    ) -> Result<Point, Status> {
        let ring = self.leader.keys().ok_or_else(no_keys)?;
        let writer = WriterId::of(self.leader.settings().fabric, "import");
        let keys = RootKeys::new(ring, self.read(|state| state.keys.clone()), writer);
        let record = |bytes: &[u8]| Record::decode(bytes.to_vec().into()).map_err(invalid);
        let reason = format!("{origin}, where it is recovery point {}", source.id);
        let point = from_records(&keys, &record(&r.root)?, &record(&r.manifest)?, reason);
        let mut point =
            Point { kind: wire::to_backup_kind(source.kind), ..point.map_err(invalid)? };
        point.pass_to(&source.vm);
        Ok(point)
    }

    pub async fn begin_import(
        &self,
        request: api::BeginImportRequest,
    ) -> Result<api::ImportAccess, Status> {
        let source = ImportSource::parse(Some(&request.source.0)).map_err(invalid)?;
        let from: DomainId =
            parse("BeginImportRequest", "domain", &request.domain).map_err(invalid)?;
        let ring = self.leader.keys().ok_or_else(no_keys)?;
        self.import_workload(&request.source.0, &source.vm).await?;
        let state = self.read(State::clone);
        self.leader.secure_keys().await.map_err(|why| {
            Status::unavailable(format!(
                "the encryption keys are not on enough storage nodes yet: {why}"
            ))
        })?;
        let source_keys = ring.domain(state.keys.as_ref(), Some(from)).ok();
        if source_keys.is_none() && !request.has_keys {
            return Err(Status::failed_precondition(
                "this fabric does not have the keys of the point: add --kit with the recovery kit of the fabric that made the folder",
            ));
        }
        let listed = source.listed(&state).map_err(|refusal| refused(&refusal))?;
        self.record_former_fabric(&request.former_fabric).await?;

        let (domain, (point, epoch)) = match listed {
            Some(point) => {
                self.note("repair recovery point from a folder", &point.vm_name).await?;
                if !source.verdict.is_empty() {
                    let verdict = source.verdict.clone();
                    let mark =
                        ImportChange::Suspect { source: source.id, point: point.id, verdict };
                    self.propose(Change::Import(Box::new(mark))).await?;
                }
                (point.domain, (point.id, LeaseEpoch(0)))
            }
            None if source_keys.is_some() => (Some(from), self.attempt_import(source.id).await?),
            // The keys of the VM's backups, so that these share data with the point.
            None => (
                state.domain_of(state.listed_instance(&source.vm)),
                self.attempt_import(source.id).await?,
            ),
        };
        let keys = ring.domain(state.keys.as_ref(), domain);
        let keys = keys.map_err(|error| Status::data_loss(error.to_string()))?.keys;
        let mut ticket =
            self.import_ticket(&source, (point, epoch), keys.domain, self.caller.name.clone());
        // Under other keys, the id of a patched chunk follows from a base that was sent before.
        ticket.operations = ticket.operations.and(Operations::RESTORE);
        let ticket = ring.sign(&ticket);
        let access = rpc::ImportAccess {
            point_id: point.to_string(),
            job_id: job_of(point).to_string(),
            lease_epoch: epoch.0,
            ticket,
            keys: Some(keys.as_ref().into()),
            source_keys: source_keys.map(|open| open.keys.as_ref().into()),
            layout: wire_layout(&self.leader.layout()),
            may_read: true,
            patches: true,
            listed: listed.map(|point| view::point(&state, point)),
        };
        Ok(api::ImportAccess { access: api::Encoded(access) })
    }

    pub async fn commit_import(
        &self,
        request: api::CommitImportRequest,
    ) -> Result<api::ImportResult, Status> {
        let commit = request.commit.0;
        let source = ImportSource::parse(commit.source.as_ref()).map_err(invalid)?;
        let origin = match commit.source_lock_unix_ms {
            None => "imported from a folder",
            Some(_) => "imported from an off-site target",
        };

        let outcome = self.commit_imported(commit, &source, origin).await?;
        Ok(api::ImportResult { outcome: api::Encoded(outcome) })
    }
}

/// A recovery point as its folder or target lists it.
pub(in crate::api::operator) struct ImportSource {
    id: PointId,
    vm: VmKey,
    taken_ms: u64,
    kind: rpc::BackupKind,
    /// Beyond what the state knows.
    verdict: PointVerdict,
    /// Whether its source says that it may be encrypted.
    follows_change: bool,
}

impl ImportSource {
    pub(in crate::api::operator) fn of_copy(id: PointId, copy: &OffsiteCopy) -> Self {
        let kind = if copy.full { rpc::BackupKind::Full } else { rpc::BackupKind::Incremental };
        Self {
            id,
            vm: copy.vm.clone(),
            taken_ms: copy.taken_ms,
            verdict: PointVerdict::default(),
            follows_change: false,
            kind,
        }
    }

    pub(super) fn of_point(point: &Point) -> Self {
        Self::of_copy(point.id, &OffsiteCopy::new(point.vm.clone(), point.manifest, point.taken_ms))
    }

    fn parse(point: Option<&rpc::Point>) -> Result<Self, FieldError> {
        let point = required("import", "source", point)?;
        Ok(Self {
            id: parse("Point", "point_id", &point.point_id)?,
            vm: vm_key("Point", point.vm.as_ref())?,
            taken_ms: point.taken_unix_ms,
            kind: point.kind(),
            verdict: point.into(),
            follows_change: !point.change_warning.is_empty(),
        })
    }

    /// The same state of the VM in the catalogue: the original, or an earlier import.
    pub(in crate::api::operator) fn listed<'s>(
        &self,
        state: &'s State,
    ) -> Result<Option<&'s Point>, Refusal> {
        let same = |point: &&Point| {
            let of_vm = || {
                let same = |key| state.workloads.current(key) == state.workloads.current(&self.vm);
                same(&point.vm) || same(point.origin())
            };
            point.id == self.id || point.taken_ms == self.taken_ms && of_vm()
        };
        let mut deleted = state.retention.deleted.values().map(|deleted| &deleted.point);
        match (state.points.values().find(same), deleted.find(same)) {
            (None, Some(deleted)) => Err(Refusal::PointDeleted(deleted.id)),
            (listed, _) => Ok(listed),
        }
    }
}

/// The key that a machine or stream of another fabric has in this one: it follows from the names of
/// its host and itself. One that has backups here already may be another workload.
fn local_instance(
    state: &State,
    fabric: FabricId,
    point: &rpc::Point,
    vm: &VmKey,
) -> Option<VmKey> {
    let name = point.vm_name.trim_end_matches(WAL_SUFFIX);
    let guid = match point.content().kind(vm) {
        WorkloadKind::Vm => return None,
        WorkloadKind::Machine => VmGuid::of_machine(fabric, name),
        WorkloadKind::Stream | WorkloadKind::Database | WorkloadKind::WalArchive => {
            let guest = Some(&vm.realm).filter(|realm| is_guest(realm));
            VmGuid::of_stream(fabric, point.hosts.last().or(guest)?, name)
        }
    };
    let local = VmKey { guid, ..vm.clone() };
    let log = local.wal_archive();
    // PostgreSQL archives as soon as it can, and its log tells clusters apart by itself.
    let system = LogEntry::from_json(&point.log).and_then(|entry| entry.system());
    let is_same = |it: &Point| it.job == job_of(it.id) || system.is_some() && it.system() == system;
    let is_new = state.points.of(&local).all(is_same);
    let local = if vm.base_backups().is_some() { log } else { local };
    (is_new && local != *vm && !state.vms.contains_key(state.listed_instance(vm))).then_some(local)
}

fn reply(outcome: Outcome) -> rpc::CommitReply {
    match outcome {
        Outcome::Committed(point) => committed(point),
        Outcome::Superseded(why) => superseded(why),
        // A storage node restarted, or the layout changed, after the receipts were checked.
        _ => receipts_lacking(&MissingReceipts::Pgs(Vec::new())),
    }
}

pub(super) fn invalid(error: impl std::error::Error + 'static) -> Status {
    Status::invalid_argument(with_causes(&error))
}
