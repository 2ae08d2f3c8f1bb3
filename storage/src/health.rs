//! Probes the disk and the other nodes, so that the leader learns of a fault in an idle fabric too.
//!
//! The node only measures. Only the leader can tell whether the others are just as slow.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use outrider_format::ReadAt;
use outrider_process::io::fs;
use outrider_process::runtime::blocking;
use outrider_process::runtime::tasks::TaskGroup;
use outrider_proto::ids::ChunkId;
use outrider_proto::rpc;
use outrider_storage_client::health::ALARM_LATENCY;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::config::Config;
use crate::peers::Peers;
use crate::segment::reader::SegmentReader;
use crate::server::RequestContext;
use crate::store::{DiskDetector, DiskType, Store};

const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// A probe right after a late one would pass on a machine that runs in bursts.
const MIN_PROBE_PAUSE: Duration = Duration::from_secs(2);
/// Number of probes in a report.
const REPORTED_PROBES: usize = 4;
/// A lookup of this many holes loads a link like two chunks, and no disk.
const TRANSFER_IDS: usize = 16 << 10;
/// The pause after such a transfer has found no slow link.
const TRANSFER_PAUSE: Duration = Duration::from_secs(120);
const BLOCK: [u8; 4096] = [1; 4096];

/// Does a little work on the disk of a folder. The flag says whether it may write.
pub type DiskProbe = Arc<dyn Fn(PathBuf, bool) -> BoxFuture<'static, ()> + Send + Sync>;

/// The probe of the machine's disks. It ignores errors: the store reports its own.
pub(crate) fn system_probe() -> DiskProbe {
    Arc::new(|dir, may_write| blocking::spawn(move || probe(&dir, may_write)).map(drop).boxed())
}

fn probe(dir: &Path, may_write: bool) -> io::Result<()> {
    let file = if may_write {
        let mut file = tempfile::tempfile_in(dir)?;
        file.write_all(&BLOCK)?;
        file.sync_data()?;
        file
    } else {
        let entry = std::fs::read_dir(dir)?.next().ok_or(io::ErrorKind::NotFound)??;
        std::fs::File::open(entry.path())?
    };
    fs::forget_cached(&file, 0, BLOCK.len() as u64);
    file.read_exact_at(&mut [0], 0)
}

/// The results of the probes.
pub struct HealthMonitor {
    folders: Vec<PathBuf>,
    disk: Arc<DiskDetector>,
    peers: Arc<Peers>,
    reader: Arc<SegmentReader>,
    times: Mutex<ProbeTimes>,
}

struct ProbeTimes {
    ended: VecDeque<Duration>,
    /// When the running or the next probe is due. A machine that is late for it is slow, too.
    due: Instant,
}

impl HealthMonitor {
    pub(crate) fn start(
        probe: DiskProbe,
        context: &Arc<RequestContext>,
        config: &Config,
        tasks: &TaskGroup,
    ) -> Arc<Self> {
        let due = Instant::now() + PROBE_INTERVAL;
        let segments = context.store.segments_dir();
        let monitor = Arc::new(Self {
            folders: [segments].into_iter().chain(config.index_dir.clone()).collect(),
            disk: Arc::clone(&context.store.disk),
            peers: Arc::clone(&context.peers),
            reader: Arc::clone(&context.store.reader),
            times: Mutex::new(ProbeTimes { ended: VecDeque::new(), due }),
        });
        let (this, context) = (Arc::clone(&monitor), Arc::clone(context));
        let work = async move {
            let measuring = context.store.keep_measuring_disk();
            tokio::join!(this.probe_disk(probe, &context.store), probe_peers(&context), measuring);
        };
        tasks.spawn("health", tasks.token().run_until_cancelled_owned(work).map(drop));
        monitor
    }

    pub(crate) fn disk(&self) -> rpc::DiskHealth {
        let times = self.times.lock();
        let folders = Vec::from_iter(self.folders.iter().map(|dir| dir.display().to_string()));
        rpc::DiskHealth {
            probe_us: times.ended.iter().map(|time| time.as_micros() as u64).collect(),
            waiting_ms: times.due.elapsed().max(self.reader.longest_wait()).as_millis() as u64,
            folders: folders.join(" or "),
            is_hdd: self.disk.disk_type() == DiskType::Hdd,
            is_misconfigured: self.disk.is_misconfigured(),
        }
    }

    pub(crate) fn peer_faults(&self) -> Vec<rpc::PathFault> {
        self.peers.health().faults()
    }

    async fn probe_disk(&self, probe: DiskProbe, store: &Store) {
        loop {
            let due = self.times.lock().due;
            sleep_until(due).await;
            for folder in &self.folders {
                probe(folder.clone(), store.check_writable().is_ok()).await;
            }
            let took = due.elapsed();
            // The writing thread may hang on a single file. Its queue is load, so it is not timed.
            store.measure_space().await;
            let mut times = self.times.lock();
            if times.ended.len() == REPORTED_PROBES {
                times.ended.pop_front();
            }
            times.ended.push_back(took);
            times.due = (Instant::now() + MIN_PROBE_PAUSE).max(due + PROBE_INTERVAL);
        }
    }
}

/// Keeps a session with each node open. QUIC ends one whose packets are lost in either direction.
async fn probe_peers(context: &RequestContext) {
    let (peers, mut next_transfer) = (&context.peers, Instant::now());
    loop {
        sleep(PROBE_INTERVAL).await;
        let mut others = context.layout.borrow().nodes.clone();
        others.retain(|node| node.name != context.name);
        // Ranking them also judges the forwarded records that outlast their backup.
        let others = peers.health().order(&others);
        let sessions = join_all(others.iter().map(|node| peers.session(node))).await;
        let open = others.into_iter().zip(sessions).filter_map(|(node, it)| Some((node, it.ok()?)));
        let (open, began) = (Vec::from_iter(open), Instant::now());
        if began < next_transfer || open.iter().all(|(node, _)| peers.health().is_preferred(node)) {
            continue;
        }
        // A node that lags gets too little work to show whether its link stays slow.
        let transfers = open.iter().map(|(node, session)| {
            let transfer = session.have_local(vec![ChunkId::HOLE; TRANSFER_IDS]);
            timeout(PROBE_INTERVAL, peers.health().measure(&node.name, 2, transfer))
        });
        join_all(Vec::from_iter(transfers)).await;
        if began.elapsed() < ALARM_LATENCY {
            next_transfer = began + TRANSFER_PAUSE;
        }
    }
}
