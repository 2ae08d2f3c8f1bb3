//! One file of a chain, in any format: the data it stores itself and the ranges it leaves to its
//! parent.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::block_file::{BlockFile, ByteSource};
use crate::detect;
use crate::error::DiskError;
use crate::ranges::BoundedRanges;
use crate::vhd::VhdLayer;
use crate::vhdx::{self, VhdxLayer};
use crate::{DiskFormat, DiskInfo, RangeSet};

/// Where the bytes of a range are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    /// Stored in this file, starting at this file offset.
    Here {
        /// File offset of the range's first byte.
        file_offset: u64,
    },
    /// Zeros, whatever the parent stores.
    Zero,
    /// The parent's bytes; zeros without a parent.
    Parent,
}

/// A guest-visible range whose bytes are all stored the same way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Run {
    /// First byte, as a guest-visible offset.
    pub offset: u64,
    /// Number of bytes.
    pub len: u64,
    /// Where the bytes are stored.
    pub presence: Presence,
}

impl Run {
    /// Whether `next`, which begins where this run ends, continues this run.
    fn goes_on(&self, next: &Self) -> bool {
        match (self.presence, next.presence) {
            (Presence::Here { file_offset: a }, Presence::Here { file_offset: b }) => {
                a + self.len == b
            }
            (a, b) => a == b,
        }
    }
}

/// Receives the runs of a layer one by one.
pub type RunSink<'a> = dyn FnMut(Run) -> Result<(), DiskError> + 'a;

/// Passes the runs that `walk` pushes to `found`, in order, with contiguous runs joined.
pub(crate) fn joined(
    found: &mut RunSink<'_>,
    walk: impl FnOnce(&mut RunSink<'_>) -> Result<(), DiskError>,
) -> Result<(), DiskError> {
    let mut last: Option<Run> = None;
    walk(&mut |run: Run| match &mut last {
        Some(previous) if previous.goes_on(&run) => {
            previous.len += run.len;
            Ok(())
        }
        _ => last.replace(run).map_or(Ok(()), &mut *found),
    })?;
    last.map_or(Ok(()), found)
}

/// What one layer determines about the guest-visible disk. The rest comes from its parent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LayerMap {
    /// Stored in this file.
    pub present: RangeSet,
    /// Zeros that hide the parent.
    pub zeroed: RangeSet,
    /// Set if there were too many ranges to keep each one. `present` may then cover more than the
    /// file stores, and `zeroed` less than it hides.
    pub rounded: bool,
}

/// Collects a [`LayerMap`] in bounded memory.
#[derive(Default)]
pub(crate) struct MapBuilder {
    present: BoundedRanges,
    zeroed: RangeSet,
    left_out: bool,
}

impl MapBuilder {
    #[inline]
    pub(crate) fn present(&mut self, start: u64, len: u64) {
        self.present.insert(start, len);
    }

    #[inline]
    pub(crate) fn zeroed(&mut self, start: u64, len: u64) {
        // For an omitted range the map falls back to the parents and may report it as allocated. It
        // still reads as zeros.
        if self.zeroed.len() < BoundedRanges::LIMIT {
            self.zeroed.insert(start, len);
        } else {
            self.left_out = true;
        }
    }

    pub(crate) fn run(&mut self, run: Run) {
        match run.presence {
            Presence::Here { .. } => self.present(run.offset, run.len),
            Presence::Zero => self.zeroed(run.offset, run.len),
            Presence::Parent => {}
        }
    }

    pub(crate) fn finish(self) -> LayerMap {
        let (present, rounded) = self.present.finish();
        LayerMap { present, zeroed: self.zeroed, rounded: rounded || self.left_out }
    }
}

/// Operations that every format offers on one of its files. None changes any state, so any number
/// of threads may call them at once.
pub trait ReadLayer: Send + Sync + std::fmt::Debug {
    /// The path that the layer was opened with.
    fn path(&self) -> &Path;

    /// The properties of this layer.
    fn info(&self) -> &DiskInfo;

    /// Calls `found` for the runs of a range within the disk, in ascending order. Ranges that are
    /// contiguous both on the disk and in the file are joined into one run, so sequential reads
    /// stay large.
    ///
    /// # Errors
    /// [`DiskError::OutOfBounds`], errors from reading the tables, or the error that `found`
    /// returned.
    fn runs(&self, offset: u64, len: u64, found: &mut RunSink<'_>) -> Result<(), DiskError>;

    /// Fills `buf` from a run that was reported as [`Presence::Here`].
    ///
    /// # Errors
    /// Errors from reading.
    fn read_stored(&self, file_offset: u64, buf: &mut [u8]) -> Result<(), DiskError>;

    /// What this layer stores and hides, in bounded memory. The map is [rounded](LayerMap::rounded)
    /// for a disk with more than some hundred thousand separate ranges.
    ///
    /// # Errors
    /// Errors from reading the tables.
    fn map(&self) -> Result<LayerMap, DiskError>;

    /// Checks the location of every block: it must be within the file, and no two blocks may
    /// overlap. Opening a file checks only what it reads; a restore or an import checks everything.
    ///
    /// # Errors
    /// [`DiskError::Corrupt`] or [`DiskError::Truncated`] for the first invalid location.
    fn check(&self) -> Result<(), DiskError>;

    /// Whether the file was not closed cleanly: a VHDX whose log had to be replayed in memory, a VHD
    /// whose footer at the end is missing.
    fn is_dirty(&self) -> bool;

    /// The locations where the parent may be, in search order. `None` unless this is a differencing
    /// disk.
    fn parent_candidates(&self) -> Option<Vec<PathBuf>>;

    /// Irregularities in the file that did not prevent reading, as sentences.
    fn notes(&self) -> Vec<String>;
}

/// One file of a chain, opened read-only.
#[derive(Debug)]
pub enum Layer {
    /// VHDX or AVHDX.
    Vhdx(VhdxLayer),
    /// VHD or AVHD.
    Vhd(VhdLayer),
}

impl Layer {
    /// Opens a file read-only. Its name and content determine the format.
    ///
    /// # Errors
    /// [`DiskError::NotAVirtualDisk`], or errors from opening the format.
    pub fn open(path: impl AsRef<Path>) -> Result<Self, DiskError> {
        let file = BlockFile::open(path.as_ref())?;
        Self::from_source(path.as_ref().to_owned(), Arc::new(file))
    }

    /// Reads a layer from any bytes. `path` identifies it in errors, helps to determine its format
    /// and locates its parent.
    ///
    /// # Errors
    /// As [`Layer::open`].
    pub fn from_source(path: PathBuf, source: Arc<dyn ByteSource>) -> Result<Self, DiskError> {
        match detect::format_of(&path, &*source)? {
            DiskFormat::Vhd => VhdLayer::from_source(path, source).map(Self::Vhd),
            DiskFormat::Vhdx | DiskFormat::Raw => {
                VhdxLayer::from_source(path, source).map(Self::Vhdx)
            }
        }
    }

    /// Sequence number of the current header, which grows with every write to the file. `None` for
    /// a format without one.
    #[must_use]
    pub fn header_sequence(&self) -> Option<u64> {
        match self {
            Self::Vhdx(layer) => Some(layer.header().sequence),
            Self::Vhd(_) => None,
        }
    }

    /// Checks that a write to one range of the disk would be kept, and would change no other. Beyond
    /// [`ReadLayer::check`], no structure may overlap another or lie where new blocks go.
    ///
    /// # Errors
    /// [`DiskError::Corrupt`] or [`DiskError::Truncated`] for the first fault.
    pub fn check_for_writing(&self) -> Result<(), DiskError> {
        match self {
            Self::Vhdx(layer) => layer.check_for_writing(),
            Self::Vhd(layer) => layer.check_for_writing(),
        }
    }

    /// At most how much more space the file takes after a [`DiskWriter`](crate::DiskWriter) has
    /// written `data` in any pieces, and has zeroed each range of `zeros` with one call. A new block
    /// counts in full, as Windows allocates it.
    ///
    /// # Errors
    /// Errors from reading the tables, or from inspecting the file.
    pub fn growth(&self, data: &RangeSet, zeros: &RangeSet) -> Result<u64, DiskError> {
        let writes = match self {
            Self::Vhdx(layer) => layer.file_writes(data, zeros)?,
            Self::Vhd(layer) => layer.file_writes(data, zeros)?,
        };
        writes.growth(self.path())
    }

    fn inner(&self) -> &dyn ReadLayer {
        match self {
            Self::Vhdx(layer) => layer,
            Self::Vhd(layer) => layer,
        }
    }

    /// Refuses a parent that is not the disk that this layer was made from, or that has changed
    /// since.
    pub(crate) fn check_parent(&self, parent: &Self) -> Result<(), DiskError> {
        match (self, parent) {
            (Self::Vhdx(child), Self::Vhdx(parent)) => vhdx::check_linkage(child, parent),
            (Self::Vhd(child), Self::Vhd(parent)) => child.check_parent(parent),
            (child, parent) => Err(DiskError::ParentMismatch {
                child: child.path().to_owned(),
                parent: parent.path().to_owned(),
                what: "format",
                expected: child.info().format.to_string().into(),
                found: parent.info().format.to_string().into(),
            }),
        }
    }
}

impl ReadLayer for Layer {
    fn path(&self) -> &Path {
        self.inner().path()
    }
    fn info(&self) -> &DiskInfo {
        self.inner().info()
    }
    fn runs(&self, offset: u64, len: u64, found: &mut RunSink<'_>) -> Result<(), DiskError> {
        self.inner().runs(offset, len, found)
    }
    fn read_stored(&self, file_offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.inner().read_stored(file_offset, buf)
    }
    fn map(&self) -> Result<LayerMap, DiskError> {
        self.inner().map()
    }
    fn check(&self) -> Result<(), DiskError> {
        self.inner().check()
    }
    fn is_dirty(&self) -> bool {
        self.inner().is_dirty()
    }
    fn parent_candidates(&self) -> Option<Vec<PathBuf>> {
        self.inner().parent_candidates()
    }
    fn notes(&self) -> Vec<String> {
        self.inner().notes()
    }
}

/// Fills `buf` with the guest's bytes from `offset`, from `top` where it stores them and otherwise
/// from its parents, nearest first. The caller has checked the range against the size of `top`. A
/// parent can be smaller than a child that was enlarged; it reads as zeros beyond its end.
pub(crate) fn read_through(
    top: &dyn ReadLayer,
    parents: &[Layer],
    offset: u64,
    buf: &mut [u8],
) -> Result<(), DiskError> {
    top.runs(offset, buf.len() as u64, &mut |run| {
        let from = (run.offset - offset) as usize;
        let part = &mut buf[from..from + run.len as usize];
        match (run.presence, parents.split_first()) {
            (Presence::Here { file_offset }, _) => top.read_stored(file_offset, part),
            (Presence::Parent, Some((parent, rest))) => {
                let inside = parent.info().size.saturating_sub(run.offset).min(run.len);
                let (known, beyond) = part.split_at_mut(inside as usize);
                beyond.fill(0);
                read_through(parent.inner(), rest, run.offset.min(parent.info().size), known)
            }
            (Presence::Zero, _) | (Presence::Parent, None) => {
                part.fill(0);
                Ok(())
            }
        }
    })
}

/// The ranges of a chain that may hold data other than zeros: each layer's stored ranges, unless a
/// layer above stores or hides them.
pub(crate) fn visible(top: &dyn ReadLayer, parents: &[Layer]) -> Result<RangeSet, DiskError> {
    let map = top.map()?;
    let mut seen = map.present;
    if parents.is_empty() {
        return Ok(seen);
    }
    // Ranges that a rounded map reports as stored may be the parent's, so they hide nothing.
    let mut decided = if map.rounded { map.zeroed } else { seen.union(&map.zeroed) };
    for parent in parents {
        let mut map = parent.map()?;
        map.present.clamp(top.info().size);
        seen = seen.union(&map.present.subtract(&decided));
        decided = decided.union(&map.zeroed);
        if !map.rounded {
            decided = decided.union(&map.present);
        }
    }
    Ok(seen)
}
