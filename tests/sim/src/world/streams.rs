//! Programs that send streams to their agents: a dump on a host, and PostgreSQL in the guest.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use outrider_postgres::{LogEntry, SegmentRun, WalPosition, fingerprint};
use outrider_proto::ids::{JobId, PointId};
use outrider_proto::role::Role;
use outrider_proto::rpc;
use outrider_proto::rpc::streams_client::StreamsClient;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tonic::Status;

use super::World;
use super::rpc::method;
use super::vms::{Checkpoint, HOSTS};
use crate::storage::backup::digest_of;
use crate::story::GUEST;

const SEGMENT_BYTES: usize = 1024;
const SEND_TIMEOUT: Duration = Duration::from_secs(10);

/// The numbers are true identities, above those of all VMs.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Source {
    Dump = 1000,
    Base,
    Wal,
}

#[derive(Default)]
pub(super) struct Database {
    /// The point of each segment that the agent has acknowledged.
    archived: RefCell<Vec<PointId>>,
}

fn segment_name(segment: usize) -> String {
    format!("0000000100000000{segment:08X}")
}

/// What the program sends while the log is in this segment.
fn content(source: Source, segment: usize) -> Vec<u8> {
    let lsn = segment * SEGMENT_BYTES;
    match source {
        Source::Dump => rand::random::<[u8; 32]>().to_vec(),
        Source::Base => {
            let header = format!("{:\0<512}", "backup_label");
            format!("{header}START WAL LOCATION: 0/{:X}\nSTART TIMELINE: 1\n", lsn + 40).into()
        }
        Source::Wal => {
            let mut bytes = vec![0; SEGMENT_BYTES];
            bytes[8..16].copy_from_slice(&(lsn as u64).to_ne_bytes());
            bytes[32..36].copy_from_slice(&(SEGMENT_BYTES as u32).to_ne_bytes());
            bytes
        }
    }
}

/// Every fourth segment has none, like the points that 0.3 has stored. That also keeps runs short.
fn entry(segment: usize) -> Option<LogEntry> {
    let run = SegmentRun {
        system: 1,
        start: WalPosition { timeline: 1, lsn: (segment * SEGMENT_BYTES) as u64 },
        segment_bytes: SEGMENT_BYTES as u64,
        segments: vec![(fingerprint(&content(Source::Wal, segment)), (0, 0))],
        ..SegmentRun::default()
    };
    (!segment.is_multiple_of(4)).then_some(LogEntry::Run(run))
}

impl World {
    pub(super) async fn send(&self, source: Source) -> Result<(), Status> {
        let segment = self.database.archived.borrow().len();
        let (host, name, file) = match source {
            Source::Dump => (HOSTS[0], "dump", String::new()),
            Source::Base => (GUEST, "main", String::new()),
            Source::Wal => (GUEST, "main", segment_name(segment)),
        };
        let stopped = || Status::unavailable("the agent does not answer");
        let agent = self.agents.borrow().get(host).cloned().ok_or_else(stopped)?;
        let (machine, (created, job)) = (Arc::clone(&agent.host), oneshot::channel::<JobId>());
        // It is read once the job has its lease, which names the point.
        let input = futures::stream::once(async move {
            let (job, bytes) = (job.await.expect("a job"), content(source, segment));
            let (instance, disk) = (source as usize, vec![digest_of(&bytes)]);
            let sent = Checkpoint { instance, disk, writes: segment, is_encrypted: false };
            machine.claims.backup_began(machine.points.lock()[&job], sent);
            Ok(bytes.into())
        });
        let entry = entry(segment).filter(|_| source == Source::Wal);
        let request = rpc::OpenStreamRequest {
            name: name.to_owned(),
            has_command: false,
            start_job: true,
            wal_file: file.clone(),
            log: entry.as_ref().map(LogEntry::to_json).unwrap_or_default(),
            ..Default::default()
        };
        let open = self.call((Role::Node, host), method!(StreamsClient::open_stream), request);
        let pushed = agent.streams.get().ok_or_else(stopped)?.push(
            open,
            (&file, entry, None),
            input.boxed(),
        );
        let (job, answer) = pushed.await.map_err(|(refusal, _)| refusal)?;
        // A file that the archive has gets no job.
        if let Ok(job) = job.parse() {
            created.send(job).ok();
        }
        let answer = timeout(SEND_TIMEOUT, answer).await.ok().and_then(Result::ok);
        let stored = answer.ok_or_else(stopped)?.map_err(|why| Status::aborted(why.to_string()))?;
        if source == Source::Wal {
            self.database.archived.borrow_mut().push(stored.point_id.parse().expect("a point"));
        }
        Ok(())
    }

    /// The guest fetches each acknowledged segment that has not expired, as in a recovery.
    pub(super) async fn replay_wal(&self) {
        let archived = self.database.archived.take();
        for (segment, point) in archived.into_iter().enumerate() {
            let (vm, wal_file) = ("main".to_owned(), segment_name(segment));
            let request = rpc::ReadAccessRequest { vm, wal_file, ..Default::default() };
            let access =
                self.call((Role::Node, GUEST), method!(StreamsClient::read_stream), request).await;
            let found = access.map(|access| access.point.map(|point| point.point_id));
            let read = match &found {
                Ok(Some(id)) => {
                    self.read_file(id.parse().expect("a point"), &segment_name(segment)).await.ok()
                }
                _ => None,
            };
            let sent = digest_of(&content(Source::Wal, segment));
            if read != Some(vec![sent])
                && self.intact_points().contains(&self.claims.longest_run(point))
            {
                let text = format!("segment {segment} is answered with {found:?}");
                self.recorder.fail("a guest gets each archived WAL file back", text);
            }
        }
    }
}
