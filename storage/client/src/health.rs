//! Ranks storage nodes by the work that they complete for this process.
//!
//! A node's cost is the time in which it had open requests, divided by the records in them. Ids
//! spread evenly, so healthy nodes have similar costs, however slow all of them are. A node that
//! costs several times as much as the others is asked last, for a growing time. It is never left
//! out: a wrong judgement only shifts load.
//!
//! Its tests need virtual time, and are in the simulator.

use std::collections::BTreeMap;
use std::time::Duration;

use outrider_proto::frame::Refusal;
use outrider_proto::ids::NodeIncarnation;
use outrider_proto::layout::StorageNode;
use outrider_proto::rpc;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::time::Instant;

use crate::error::TransportError;

/// A node is compared with the others each time that it has been busy for this long.
const COMPARISON_PERIOD: Duration = Duration::from_secs(4);
/// Factor of the others' cost above which a node is asked last.
const LAG_FACTOR: f64 = 5.0;
/// A comparison counts towards an alarm above this factor, if a request took [`ALARM_LATENCY`].
const ALARM_FACTOR: f64 = 20.0;
/// Shorter requests raise no alarm. It is above the round trip to a distant site.
pub const ALARM_LATENCY: Duration = Duration::from_secs(1);
/// A node is reported when such comparisons lie this far apart, which one hiccup does not cause.
const ALARM_SPAN: Duration = Duration::from_secs(12);
/// A request that is open for this long is better repeated on another node.
const STALL_TIME: Duration = Duration::from_secs(3);
/// How long a node is asked last. It doubles with each strike, up to four times as long.
const PENALTY: Duration = Duration::from_secs(60);
/// Strikes are forgotten after this time without one.
const STRIKE_MEMORY: Duration = Duration::from_secs(300);
/// The leader's hint weighs as much as this many strikes.
const OFFLINE_STRIKES: u32 = 2;

/// What all jobs of a process have observed.
#[derive(Debug, Default)]
pub struct NodeHealth(Mutex<BTreeMap<String, NodeRecord>>);

#[derive(Debug, Default)]
struct NodeRecord {
    incarnation: Option<NodeIncarnation>,
    /// When each open request began, oldest first.
    open: Vec<Instant>,
    /// The end of the time that `busy` covers.
    counted: Option<Instant>,
    busy: Duration,
    records: f64,
    longest: Duration,
    strikes: Option<Strikes>,
    /// The last attempt to connect, if it failed.
    unreachable: Option<(Instant, String)>,
}

#[derive(Debug, Clone, Copy)]
struct Strikes {
    count: u32,
    /// The first and the last recent one that counts towards an alarm.
    severe: Option<(Instant, Instant)>,
    last: Instant,
}

impl NodeHealth {
    /// Runs a request for this many records, and counts its time.
    ///
    /// # Errors
    /// That of the request.
    pub async fn measure<T>(
        &self,
        node: &str,
        records: usize,
        request: impl Future<Output = Result<T, TransportError>>,
    ) -> Result<T, TransportError> {
        let _open = OpenRequest::begin(self, node, records);
        request.await.inspect_err(|error| {
            if matches!(error.refusal(), Some(Refusal::Full | Refusal::Io)) {
                self.penalise(node);
            }
        })
    }

    /// Records that a node did not do its work.
    pub fn penalise(&self, node: &str) {
        self.record(node).strike(false);
    }

    /// Records the result of an attempt to connect. A refusal shows that the path works.
    pub fn connected<T>(&self, node: &str, result: &Result<T, TransportError>) {
        let why = match result {
            Err(TransportError::Unreachable { address, why, .. }) => {
                Some(format!("{address}: {why}"))
            }
            Err(error) if error.refusal().is_none() => Some(error.to_string()),
            _ => None,
        };
        self.record(node).unreachable = why.map(|why| (Instant::now(), why));
    }

    /// The nodes in the order in which to ask them. Equal ones keep their order.
    pub fn order<'a>(
        &self,
        nodes: impl IntoIterator<Item = &'a StorageNode>,
    ) -> Vec<&'a StorageNode> {
        let mut nodes = Vec::from_iter(nodes);
        nodes.sort_by_cached_key(|node| self.rank(node));
        nodes
    }

    /// Whether neither this process nor the leader has found fault with a node.
    #[must_use]
    pub fn is_preferred(&self, node: &StorageNode) -> bool {
        self.rank(node) == 0
    }

    /// Whether a node that is not preferred holds up a request.
    pub(crate) fn is_stalled(&self, node: &StorageNode) -> bool {
        let oldest = self.record(&node.name).open.first().map(Instant::elapsed);
        oldest >= Some(STALL_TIME) && !self.is_preferred(node)
    }

    /// The report for the leader.
    #[must_use]
    pub fn faults(&self) -> Vec<rpc::PathFault> {
        let fault = |(node, record): (&String, &NodeRecord)| {
            let slow = record.severe_strikes().filter(|(first, last)| *last - *first >= ALARM_SPAN);
            let slow = slow.map(|(_, last)| (last, String::new()));
            let (seen, error) = record.failed_connection().cloned().or(slow)?;
            let age_ms = seen.elapsed().as_millis() as u64;
            Some(rpc::PathFault { node: node.clone(), error, age_ms })
        };
        self.0.lock().iter().filter_map(fault).collect()
    }

    fn rank(&self, node: &StorageNode) -> u32 {
        let mut record = self.record(&node.name);
        if record.incarnation < Some(node.incarnation)
            && record.incarnation.replace(node.incarnation).is_some()
        {
            (record.strikes, record.unreachable) = (None, None);
            (record.busy, record.longest) = (Duration::ZERO, Duration::ZERO);
        }
        record.rank().saturating_add(if node.online { 0 } else { OFFLINE_STRIKES })
    }

    /// The record of a node, brought up to date.
    fn record(&self, node: &str) -> MappedMutexGuard<'_, NodeRecord> {
        let mut nodes = self.0.lock();
        match nodes.get_mut(node).map(NodeRecord::count_time) {
            None => drop(nodes.insert(node.to_owned(), NodeRecord::default())),
            Some(busy) if busy >= COMPARISON_PERIOD => compare(&mut nodes, node),
            Some(_) => {}
        }
        MutexGuard::map(nodes, |nodes| nodes.get_mut(node).expect("inserted above"))
    }
}

/// Compares a node with the median of the preferred others; of two, with the slower one.
fn compare(nodes: &mut BTreeMap<String, NodeRecord>, node: &str) {
    let mut others = Vec::new();
    for (name, other) in &mut *nodes {
        other.count_time();
        if name != node && other.rank() == 0 && other.records > 0.0 {
            others.push(other.cost());
        }
    }
    others.sort_by(f64::total_cmp);
    let usual = others.get(others.len() / 2);
    let Some(record) = nodes.get_mut(node) else { return };
    let (cost, longest) = (record.cost(), std::mem::take(&mut record.longest));
    if usual.map_or(longest >= STALL_TIME, |usual| cost > LAG_FACTOR * usual) {
        if record.rank() == 0 && usual.is_some() {
            tracing::warn!(node, ?longest, "a storage node lags; other replicas are asked first");
        }
        let is_far_slower = usual.is_some_and(|usual| cost > ALARM_FACTOR * usual);
        record.strike(is_far_slower && longest >= ALARM_LATENCY);
        (record.busy, record.records) = (Duration::ZERO, record.open.len() as f64);
    } else {
        // Older work counts less, so that a node which has just become slow stands out soon.
        for record in nodes.values_mut() {
            (record.busy, record.records) = (record.busy / 2, record.records / 2.0);
        }
    }
}

impl NodeRecord {
    fn count_time(&mut self) -> Duration {
        let now = Instant::now();
        if let (Some(counted), Some(oldest)) = (self.counted.replace(now), self.open.first()) {
            self.busy += now - counted;
            self.longest = self.longest.max(now - *oldest);
        }
        self.busy
    }

    /// Seconds for each record.
    fn cost(&self) -> f64 {
        self.busy.as_secs_f64() / self.records
    }

    fn strike(&mut self, is_severe: bool) {
        let (now, mut severe) = (Instant::now(), self.severe_strikes());
        if is_severe {
            severe.get_or_insert((now, now)).1 = now;
        }
        let recent = self.strikes.filter(|strikes| now - strikes.last < STRIKE_MEMORY);
        let count = recent.map_or(1, |strikes| strikes.count.saturating_add(1));
        self.strikes = Some(Strikes { count, severe, last: now });
    }

    fn severe_strikes(&self) -> Option<(Instant, Instant)> {
        self.strikes?.severe.filter(|(_, last)| last.elapsed() < STRIKE_MEMORY)
    }

    fn failed_connection(&self) -> Option<&(Instant, String)> {
        self.unreachable.as_ref().filter(|(at, _)| at.elapsed() < PENALTY)
    }

    fn rank(&self) -> u32 {
        if self.failed_connection().is_some() {
            return u32::MAX;
        }
        let lasts = |it: &Strikes| it.last.elapsed() < PENALTY * (1 << (it.count - 1).min(2));
        self.strikes.filter(lasts).map_or(0, |strikes| strikes.count)
    }
}

/// Ends the request when it is dropped, also if its caller stops waiting.
struct OpenRequest<'a> {
    health: &'a NodeHealth,
    node: &'a str,
    began: Instant,
}

impl<'a> OpenRequest<'a> {
    fn begin(health: &'a NodeHealth, node: &'a str, records: usize) -> Self {
        let mut record = health.record(node);
        let began = Instant::now();
        record.counted = Some(began);
        record.open.push(began);
        record.records += records.max(1) as f64;
        Self { health, node, began }
    }
}

impl Drop for OpenRequest<'_> {
    fn drop(&mut self) {
        let mut record = self.health.record(self.node);
        if let Ok(place) = record.open.binary_search(&self.began) {
            record.open.remove(place);
        }
    }
}
