//! Learns from the kernel's tracepoint `block_bio_queue` which chunks of volumes are written.
//!
//! An event shows that a write has begun, not that it is complete. Any doubt about an event is an
//! error, and stays one.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use outrider_disk::RangeSet;
use outrider_process::io::fs::remove_empty_folder;
use parking_lot::Mutex;
use rustix::fs::{Dev, Mode, OFlags, major, makedev, minor};
use uuid::Uuid;

use super::command::run;
use super::device::{changed_sectors, read_sectors};
use super::disks::{SECTOR_BYTES, attribute, partition_of};
use super::volume::Volume;

const INSTANCE_PREFIX: &str = "outrider-";
const FILTER: &str = "events/block/block_bio_queue/filter";
const ENABLE: &str = "events/block/block_bio_queue/enable";
/// For each processor; about 30,000 events.
const BUFFER_KIB: &str = "2048";
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// An event ends with the name of a process, which may have line breaks. No part of it is longer.
const MAX_NAME_BYTES: usize = 16;
/// Paging passes a freeze, and a write that is under way is traced but not yet counted. So the counts
/// of a volume with a swap file are sampled for this long, to find an instant without such a write.
const SAMPLING_TIME: Duration = Duration::from_millis(200);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(4);
const LOSS_COUNTERS: [&str; 3] = ["overrun", "commit overrun", "dropped events"];

pub(super) fn is_in_kernel() -> bool {
    fs::read_to_string("/proc/filesystems").is_ok_and(|all| all.contains("tracefs"))
}

/// Persistent memory is written past the block layer, and a zoned disk chooses the place itself.
pub(super) fn misses_writes_to(device: Dev) -> bool {
    let disk = partition_of(device).map_or(device, |(disk, _)| disk);
    let differs = |name, usual| attribute(disk, name).is_some_and(|it| it != usual);
    differs("queue/dax", "0") || differs("queue/zoned", "none")
}

/// Lists are in the order of the volumes.
pub(super) struct WriteTrace {
    reader: Arc<Mutex<EventReader>>,
    thread: Option<(SyncSender<()>, JoinHandle<()>)>,
    /// Last, because it can be removed only when its pipe is closed.
    instance: TraceInstance,
}

impl WriteTrace {
    pub(super) fn start(volumes: &[&Volume], chunk: u64, scratch: &Path) -> io::Result<Self> {
        let instance = TraceInstance::create(scratch)?;
        let flags = OFlags::NONBLOCK | OFlags::CLOEXEC;
        let pipe = rustix::fs::open(instance.path.join("trace_pipe"), flags, Mode::empty())?;
        let maps = Vec::from_iter(volumes.iter().map(|it| {
            DirtyMap::new(
                it.number,
                partition_of(it.number).unwrap_or((it.number, 0)),
                it.size,
                chunk,
            )
        }));
        let disks =
            maps.iter().map(|it| format!("dev == {}", major(it.disk) << 20 | minor(it.disk)));
        let disks = Vec::from_iter(disks).join(" || ");
        for (name, value) in [
            ("buffer_size_kb", BUFFER_KIB),
            ("trace_options", "nocontext-info"),
            (FILTER, &format!(r#"({disks}) && nr_sector > 0 && !(rwbs ~ "R*")"#)),
            (ENABLE, "1"),
        ] {
            fs::write(instance.path.join(name), value)?;
        }
        let pipe = BufReader::new(File::from(pipe));
        let reader =
            Arc::new(Mutex::new(EventReader { pipe, line: Vec::new(), maps, fault: None }));
        let ((stop, stopped), shared) = (sync_channel(0), reader.clone());
        let thread = std::thread::Builder::new().name("block-trace".into()).spawn(move || {
            while stopped.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                shared.lock().drain();
            }
        })?;
        Ok(Self { reader, thread: Some((stop, thread)), instance })
    }

    /// Starts to check the trace of a volume. It must be frozen, or a write that is traced before
    /// this call and counted after it looks like a gap.
    pub(super) fn set_baseline(&self, index: usize, may_page: bool) -> io::Result<()> {
        let mut reader = self.reader.lock();
        let volume = reader.maps[index].volume;

        let mut samples = Vec::new();
        for () in sample_times(may_page) {
            let written = changed_sectors(volume)?[0];
            let read = read_sectors(volume)?;
            reader.drain();
            samples.push(SectorCounts { traced: reader.maps[index].sectors, written, read });
        }

        reader.maps[index].baseline =
            samples.into_iter().min_by_key(|counts| counts.lead_of_trace());
        Ok(())
    }

    pub(super) fn forget(&self, volume: Dev) {
        self.reader.lock().maps.retain(|map| map.volume != volume);
    }

    /// Passes the map of each volume, with every write that began before this call.
    pub(super) fn read<T>(&self, each: impl FnMut(&mut DirtyMap) -> T) -> io::Result<Vec<T>> {
        let mut reader = self.reader.lock();
        self.catch_up(&mut reader)?;
        Ok(reader.maps.iter_mut().map(each).collect())
    }

    /// For each volume, whether its statistics prove that no write was missed. They must be frozen.
    pub(super) fn proofs(&self, may_page: bool) -> io::Result<Vec<bool>> {
        let mut reader = self.reader.lock();
        let mut proofs = vec![false; reader.maps.len()];

        for () in sample_times(may_page) {
            for (is_proven, counts) in proofs.iter_mut().zip(self.catch_up(&mut reader)?) {
                *is_proven |= counts.is_some_and(SectorCounts::proves_no_gap);
            }
            if !proofs.contains(&false) {
                break;
            }
        }
        Ok(proofs)
    }

    /// Applies all events, and fails if one may be missing. Returns the counts since the baselines.
    fn catch_up(&self, reader: &mut EventReader) -> io::Result<Vec<Option<SectorCounts>>> {
        // A write is traced before it is counted, so the statistics are read first.
        let statistics = reader
            .maps
            .iter()
            .map(|map| Ok((changed_sectors(map.volume)?[0], read_sectors(map.volume)?)));
        let statistics = statistics.collect::<io::Result<Vec<_>>>()?;

        reader.drain();
        if let Some(fault) = &reader.fault {
            return Err(io::Error::other(fault.clone()));
        }
        self.instance.check()?;

        let counts =
            Vec::from_iter(reader.maps.iter().zip(statistics).map(|(map, (written, read))| {
                Some(SectorCounts { traced: map.sectors, written, read }.since(map.baseline?))
            }));
        if let Some(gap) = counts.iter().flatten().find(|counts| counts.shows_a_gap()) {
            let why = format!("it shows {} of {} written sectors", gap.traced, gap.written);
            return Err(io::Error::other(why));
        }
        Ok(counts)
    }
}

/// Yields at once, and then at intervals if a volume has a swap file.
fn sample_times(may_page: bool) -> impl Iterator<Item = ()> {
    let began = Instant::now();
    let wait = move || {
        (may_page && began.elapsed() < SAMPLING_TIME).then(|| std::thread::sleep(SAMPLE_INTERVAL))
    };
    std::iter::once(()).chain(std::iter::from_fn(wait))
}

impl Drop for WriteTrace {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.thread.take() {
            drop(stop);
            let _ = thread.join();
        }
    }
}

/// A trace buffer of its own, which other users of tracing do not disturb.
struct TraceInstance {
    path: PathBuf,
    /// Keeps a detached mount of tracefs: the usual one may be absent, or read-only for a service.
    _mount: File,
}

impl TraceInstance {
    fn create(scratch: &Path) -> io::Result<Self> {
        let name = format!("{INSTANCE_PREFIX}{}", Uuid::new_v4());
        let folder = std::path::absolute(scratch.join(&name))?;
        fs::create_dir_all(&folder)?;
        let target = folder.to_string_lossy();
        let mount = run("mount", &["-n", "-t", "tracefs", "tracefs", &target]).and_then(|_| {
            let opened = File::open(&folder);
            run("umount", &["-n", "-l", &target]).map(|_| opened)
        });
        let _ = remove_empty_folder(&folder);
        let mount = mount.map_err(io::Error::other)??;
        let all = PathBuf::from(format!("/proc/self/fd/{}/instances", mount.as_raw_fd()));
        // Those of killed agents. The kernel refuses to remove one that is being read.
        for old in fs::read_dir(&all)?.flatten() {
            if old.file_name().to_string_lossy().starts_with(INSTANCE_PREFIX) {
                let _ = remove_empty_folder(&old.path());
            }
        }
        let path = all.join(name);
        fs::create_dir(&path).map(|()| Self { path, _mount: mount })
    }

    fn check(&self) -> io::Result<()> {
        for switch in ["tracing_on", ENABLE] {
            if fs::read_to_string(self.path.join(switch))?.trim() != "1" {
                return Err(io::Error::other("it was switched off"));
            }
        }
        for processor in fs::read_dir(self.path.join("per_cpu"))? {
            let statistics = fs::read_to_string(processor?.path().join("stats"))?;
            let mut rows = statistics.lines().filter_map(|line| line.split_once(": "));
            if rows.any(|(name, count)| LOSS_COUNTERS.contains(&name) && count != "0") {
                return Err(io::Error::other("its buffer has overflowed"));
            }
        }
        Ok(())
    }
}

impl Drop for TraceInstance {
    fn drop(&mut self) {
        if let Err(error) = remove_empty_folder(&self.path) {
            tracing::warn!(%error, "cannot remove the block trace; the next backup will");
        }
    }
}

struct EventReader {
    pipe: BufReader<File>,
    /// As far as it was read.
    line: Vec<u8>,
    maps: Vec<DirtyMap>,
    fault: Option<String>,
}

impl EventReader {
    fn drain(&mut self) {
        while self.fault.is_none() {
            self.fault = match self.pipe.read_until(b'\n', &mut self.line) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                Err(error) => Some(error.to_string()),
                Ok(0) => Some("it was switched off".to_owned()),
                Ok(_) => apply(&std::mem::take(&mut self.line), &mut self.maps).err(),
            };
        }
    }
}

/// Takes a line such as `block_bio_queue: 8,0 WS 2048 + 8 [postgres]`.
fn apply(line: &[u8], maps: &mut [DirtyMap]) -> Result<(), String> {
    let text = String::from_utf8_lossy(line);
    let mut mark = || {
        let mut fields = text.strip_prefix("block_bio_queue: ")?.split([' ', ',']);
        let disk = makedev(fields.next()?.parse().ok()?, fields.next()?.parse().ok()?);
        let is_discard = fields.next()?.contains('D');
        let bytes = |field: &str| field.parse::<u64>().ok()?.checked_mul(SECTOR_BYTES);
        let (start, len) = (bytes(fields.next()?)?, bytes(fields.nth(1)?)?);
        let end = start.checked_add(len)?;
        maps.iter_mut().filter(|it| it.disk == disk).for_each(|it| it.mark(start, end, is_discard));
        Some(())
    };
    match mark() {
        None if line.len() > MAX_NAME_BYTES => Err(format!("it reports {:?}", text.trim())),
        _ => Ok(()),
    }
}

/// The written chunks of a volume. Events name the whole disk of a partition.
pub(super) struct DirtyMap {
    volume: Dev,
    disk: Dev,
    offset: u64,
    size: u64,
    chunk: u64,
    bits: Vec<u64>,
    /// Written since the trace began.
    pub(super) sectors: u64,
    baseline: Option<SectorCounts>,
}

/// The sectors of a volume that the trace and the device's statistics have counted. The statistics
/// are independent of the trace, so they show whether it has missed a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct SectorCounts {
    traced: u64,
    written: u64,
    read: u64,
}

impl SectorCounts {
    fn since(self, baseline: Self) -> Self {
        Self {
            traced: self.traced - baseline.traced,
            written: self.written.wrapping_sub(baseline.written),
            read: self.read.wrapping_sub(baseline.read),
        }
    }

    /// It is smallest while no write is under way.
    fn lead_of_trace(self) -> i128 {
        i128::from(self.traced) - i128::from(self.written)
    }

    fn shows_a_gap(self) -> bool {
        self.written > self.traced
    }

    /// Statistics that have not seen the backup's own reads count nothing. A surplus of the trace
    /// could hide a gap of the same size.
    fn proves_no_gap(self) -> bool {
        self.read > 0 && self.written == self.traced
    }
}

impl DirtyMap {
    fn new(volume: Dev, (disk, offset): (Dev, u64), size: u64, chunk: u64) -> Self {
        let bits = vec![0; size.div_ceil(chunk * 64) as usize];
        Self { volume, disk, offset, size, chunk, bits, sectors: 0, baseline: None }
    }

    fn mark(&mut self, start: u64, end: u64, is_discard: bool) {
        let [start, end] = [start, end].map(|it| it.saturating_sub(self.offset).min(self.size));
        if start < end {
            self.sectors += if is_discard { 0 } else { (end - start) / SECTOR_BYTES };
            for chunk in start / self.chunk..end.div_ceil(self.chunk) {
                self.bits[(chunk / 64) as usize] |= 1 << (chunk % 64);
            }
        }
    }

    pub(super) fn ranges(&self) -> RangeSet {
        let mut ranges = RangeSet::new();
        for (word, bits) in (0..).zip(&self.bits).filter(|(_, bits)| **bits != 0) {
            for bit in (0..64).filter(|bit| bits >> bit & 1 == 1) {
                ranges.insert((word * 64 + bit) * self.chunk, self.chunk);
            }
        }
        ranges.clamp(self.size);
        ranges
    }

    pub(super) fn take(&mut self) -> RangeSet {
        let ranges = self.ranges();
        self.bits.fill(0);
        ranges
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_before_the_baseline_hide_no_gap_and_still_statistics_prove_nothing() {
        let baseline = SectorCounts { traced: 5000, written: 70, read: 10 };
        let since = |traced, written, read| SectorCounts { traced, written, read }.since(baseline);

        assert!(since(5008, 78, 20).proves_no_gap());
        assert!(since(5008, 79, 20).shows_a_gap());
        for unproven in [since(5000, 70, 10), since(5008, 70, 10), since(5016, 78, 20)] {
            assert!(!unproven.shows_a_gap() && !unproven.proves_no_gap(), "{unproven:?}");
        }
    }

    #[test]
    fn an_event_marks_the_chunks_of_its_partition_and_any_other_line_is_a_fault() {
        let mut maps = [DirtyMap::new(makedev(8, 1), (makedev(8, 0), 100 * 512), 1001 * 512, 4096)];
        for (event, start, len) in [
            ("8,0 WS 107 + 2", 0, 8192),
            ("8,0 W 92 + 8", 0, 0),
            ("8,16 W 107 + 2", 0, 0),
            ("8,0 DS 612 + 8", 512 * 512, 4096),
            ("8,0 N 1100 + 8", 1000 * 512, 512),
            ("8,0 W 1101 + 8", 0, 0),
        ] {
            apply(format!("block_bio_queue: {event} [a b]\n").as_bytes(), &mut maps).expect(event);
            assert_eq!(maps[0].take(), RangeSet::single(start, len), "{event}");
        }
        assert_eq!(maps[0].sectors, 3);
        apply(b"rest of a name]\n", &mut maps).expect("harmless");
        apply(b"CPU:0 [LOST 1 EVENTS]\n", &mut maps).expect_err("a loss");
        apply(b"block_bio_queue: 8,0 W () 1 + 8\n", &mut maps).expect_err("another format");
    }
}
