//! Creates disks of restored VMs, and exported ones. Raw files are written directly. Others need QEMU's own
//! `qemu-img` and `qemu-nbd`, so that the files are exactly what QEMU would create.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use outrider_disk::DiskError;
use outrider_disk::block_file::BlockFile;
use outrider_export::nbd::NbdClient;
use outrider_hypervisor::NewDisk;
use outrider_process::io::private;
use outrider_proto::manifest::DiskManifest;

use super::source::ImageSource;

/// Formats that QEMU's tools write, by the extensions of their files.
const NBD_FORMATS: [&str; 2] = ["qcow2", "vmdk"];
/// Name of a server's socket in its folder.
const SOCKET: &str = "s";
/// Name of the file beside it that takes the server's messages.
const MESSAGES: &str = "messages";
/// Timeout for `qemu-nbd` to listen, and to end.
const SERVER_TIMEOUT: Duration = Duration::from_secs(30);
/// Bytes written between two flushes. Bounds the data that the server or the system keeps in memory
/// and has to write at the end.
const FLUSH_INTERVAL_BYTES: u64 = 1 << 30;

/// Creates an empty disk. The extension of the file name determines the format.
pub fn create(path: &Path, disk: &DiskManifest) -> Result<Box<dyn NewDisk>, DiskError> {
    let failed = |source| DiskError::Io { path: path.to_owned(), op: "make", source };
    let format = format_of(path);
    if format != "raw" {
        Ok(Box::new(ImageWriter::create(path, format, disk).map_err(failed)?))
    } else {
        let file = BlockFile::create_new(path)?;
        file.set_len(disk.size)?;
        Ok(Box::new(RawWriter { file, written: FlushCounter::default() }))
    }
}

/// Opens a raw file that was being written when the agent died. A qcow2 image may have been in the
/// middle of a change of its tables.
///
/// # Errors
/// [`DiskError`].
pub fn resume(path: &Path) -> Result<Option<Box<dyn NewDisk>>, DiskError> {
    if path.extension().is_some_and(|e| e == "qcow2") {
        return Ok(None);
    }
    open(path).map(Some)
}

fn open(path: &Path) -> Result<Box<dyn NewDisk>, DiskError> {
    Ok(match format_of(path) {
        "raw" => Box::new(RawWriter {
            file: BlockFile::open_writable(path)?,
            written: FlushCounter::default(),
        }),
        format => Box::new(ImageWriter::open(path, format).map_err(|source| DiskError::Io {
            path: path.to_owned(),
            op: "open",
            source,
        })?),
    })
}

/// An image that [`create`] has made.
#[must_use]
pub fn created_image(path: &Path) -> ImageSource {
    ImageSource { path: path.into(), format: format_of(path).into(), passphrase: None }
}

/// Enlarges an image that [`create`] has made to `size` bytes.
///
/// # Errors
/// It is larger, or a VM uses it.
pub fn grow(path: &Path, size: u64) -> io::Result<()> {
    created_image(path).grow(size)
}

/// Takes the image's lock, and leaves preallocated space as it is.
pub(super) fn open_in_place(image: &ImageSource) -> Result<Box<dyn NewDisk>, DiskError> {
    let command = image.command("qemu-nbd", &["--cache=writeback", "--detect-zeroes=on"], "");
    match command.and_then(|command| ImageWriter::serve(&image.path, command)) {
        Ok(writer) => Ok(Box::new(writer)),
        Err(source) => Err(DiskError::Io { path: image.path.clone(), op: "open", source }),
    }
}

/// Creates a qcow2 image whose backing file is `parent`.
///
/// # Errors
/// `qemu-img` has failed.
pub fn create_overlay(path: &Path, parent: &Path) -> Result<(), DiskError> {
    let created = run(Command::new("qemu-img")
        .args(["create", "-q", "-f", "qcow2", "-F", format_of(parent), "-b"])
        .args([parent, path]));
    let restricted = created.and_then(|()| private::restrict(path));
    restricted.map_err(|source| DiskError::Io { path: path.to_owned(), op: "make", source })
}

pub(super) fn format_of(path: &Path) -> &str {
    path.extension().and_then(OsStr::to_str).filter(|it| NBD_FORMATS.contains(it)).unwrap_or("raw")
}

/// Counts the bytes written since the last flush.
#[derive(Default)]
struct FlushCounter(u64);

impl FlushCounter {
    /// Adds `more` bytes; returns whether a flush is due.
    fn is_much(&mut self, more: usize) -> bool {
        self.0 += more as u64;
        let much = self.0 >= FLUSH_INTERVAL_BYTES;
        if much {
            self.0 = 0;
        }
        much
    }
}

struct RawWriter {
    file: BlockFile,
    written: FlushCounter,
}

impl NewDisk for RawWriter {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.write_batch(&[(offset, bytes)])
    }

    fn write_batch(&mut self, writes: &[(u64, &[u8])]) -> Result<(), DiskError> {
        self.file.write_batch(writes)?;
        let len = writes.iter().map(|(_, bytes)| bytes.len()).sum();
        if self.written.is_much(len) { self.file.sync() } else { Ok(()) }
    }

    fn bypass_cache(&mut self) {
        self.file.bypass_cache();
    }

    fn sync(&mut self) -> Result<bool, DiskError> {
        self.file.sync().map(|()| true)
    }

    fn finish(self: Box<Self>) -> Result<(), DiskError> {
        self.file.sync()
    }
}

/// An image that `qemu-nbd` writes.
struct ImageWriter {
    path: PathBuf,
    /// `None` once the disk is finished.
    nbd: Option<NbdClient>,
    written: FlushCounter,
    server: QemuNbd,
}

/// A `qemu-nbd` process that ends with this value.
pub struct QemuNbd {
    child: Child,
    /// Folder of its socket, which is removed with this value.
    folder: tempfile_folder::Folder,
}

impl QemuNbd {
    /// Serves an image, and connects to it.
    pub(crate) fn start(mut command: Command) -> io::Result<(Self, NbdClient)> {
        let folder = tempfile_folder::Folder::new()?;
        let socket = folder.path().join(SOCKET);
        let child = command
            .arg(format!("--socket={}", socket.display()))
            .stdout(Stdio::null())
            .stderr(File::create(folder.path().join(MESSAGES))?)
            .spawn()
            .map_err(|e| missing("qemu-nbd", e))?;
        let mut server = Self { child, folder };
        let nbd = server.connect()?;
        Ok((server, nbd))
    }

    fn connect(&mut self) -> io::Result<NbdClient> {
        let until = Instant::now() + SERVER_TIMEOUT;
        loop {
            match NbdClient::connect(&self.socket(), "", None) {
                Ok(nbd) => return Ok(nbd),
                Err(e) if Instant::now() > until => return Err(e),
                Err(_) => {}
            }
            if let Some(status) = self.child.try_wait()? {
                return Err(tool_failure("qemu-nbd", status, &self.messages()));
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// What it has written to its standard error.
    fn messages(&self) -> Vec<u8> {
        std::fs::read(self.folder.path().join(MESSAGES)).unwrap_or_default()
    }

    /// Where it listens.
    pub fn socket(&self) -> PathBuf {
        self.folder.path().join(SOCKET)
    }
}

impl Drop for QemuNbd {
    fn drop(&mut self) {
        // Fails if the process has already ended normally.
        let _ = self.child.kill();
        let _ = self.child.wait();

        for line in String::from_utf8_lossy(&self.messages()).lines() {
            tracing::warn!("{line}");
        }
    }
}

impl ImageWriter {
    fn create(path: &Path, format: &str, disk: &DiskManifest) -> io::Result<Self> {
        // `qemu-img` keeps the mode of a file that it overwrites.
        private::create_file(path)?;

        let cluster = disk.block_size;
        let usual = (512..=2 << 20).contains(&cluster) && cluster.is_power_of_two();
        let mut make = Command::new("qemu-img");
        make.args(["create", "-q", "-f", format]);
        if usual && format == "qcow2" {
            make.args(["-o", &format!("cluster_size={cluster}")]);
        }
        run(make.arg(path).arg(disk.size.to_string())).inspect_err(|_| {
            let _ = std::fs::remove_file(path);
        })?;
        let writer = Self::open(path, format)?;
        match writer.nbd.as_ref().map_or(0, NbdClient::size) {
            size if size == disk.size => Ok(writer),
            size => Err(io::Error::other(format!("qemu-img made {size} bytes of {}", disk.size))),
        }
    }

    fn open(path: &Path, format: &str) -> io::Result<Self> {
        let format = format!("--format={format}");
        let options = [&format, "--cache=writeback", "--discard=unmap", "--detect-zeroes=unmap"];
        let mut command = Command::new("qemu-nbd");
        command.args(options).arg(path).stdin(Stdio::null());
        Self::serve(path, command)
    }

    fn serve(path: &Path, command: Command) -> io::Result<Self> {
        let (server, nbd) = QemuNbd::start(command)?;
        let written = FlushCounter::default();
        Ok(Self { path: path.to_owned(), nbd: Some(nbd), written, server })
    }

    fn close(&mut self) -> io::Result<()> {
        let Some(mut nbd) = self.nbd.take() else { return Ok(()) };
        nbd.flush()?;
        nbd.disconnect()?;
        // The server closes the image and ends after its only client has disconnected.
        let until = Instant::now() + SERVER_TIMEOUT;
        loop {
            match self.server.child.try_wait()? {
                Some(status) if status.success() => break,
                Some(status) => {
                    return Err(tool_failure("qemu-nbd", status, &self.server.messages()));
                }
                None if Instant::now() > until => return Err(io::ErrorKind::TimedOut.into()),
                None => std::thread::sleep(Duration::from_millis(5)),
            }
        }
        File::open(&self.path)?.sync_all()
    }
}

impl NewDisk for ImageWriter {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        let written = match &mut self.nbd {
            Some(nbd) if self.written.is_much(bytes.len()) => {
                nbd.write(offset, bytes).and_then(|()| nbd.flush())
            }
            Some(nbd) => nbd.write(offset, bytes),
            None => Err(io::ErrorKind::NotConnected.into()),
        };
        written.map_err(|source| DiskError::Io { path: self.path.clone(), op: "write", source })
    }

    fn finish(mut self: Box<Self>) -> Result<(), DiskError> {
        let closed = self.close();
        closed.map_err(|source| DiskError::Io { path: self.path.clone(), op: "close", source })
    }
}

pub(super) fn run(command: &mut Command) -> io::Result<()> {
    let out = command.output().map_err(|e| missing("qemu-img", e))?;
    if out.status.success() {
        return Ok(());
    }
    Err(tool_failure("qemu-img", out.status, &out.stderr))
}

/// The error is [busy](outrider_disk::is_busy) if another process holds the image's lock, and
/// unsupported if a file system has no direct I/O.
fn tool_failure(tool: &str, status: ExitStatus, messages: &[u8]) -> io::Error {
    let messages = String::from_utf8_lossy(messages);
    let signs = [
        ("Is another process using the image", io::ErrorKind::ResourceBusy),
        ("Failed to lock byte", io::ErrorKind::ResourceBusy),
        ("O_DIRECT", io::ErrorKind::Unsupported),
    ];
    let known = signs.into_iter().find(|(sign, _)| messages.contains(sign));

    io::Error::new(
        known.map_or(io::ErrorKind::Other, |(_, kind)| kind),
        format!("{tool} failed ({status}): {}", messages.trim().replace('\n', " ")),
    )
}

/// An error of starting a program, with the package to install if it is missing.
pub(crate) fn missing(program: &str, e: io::Error) -> io::Error {
    match e.kind() {
        io::ErrorKind::NotFound => io::Error::new(
            e.kind(),
            format!("{program} is not installed: install the package qemu-utils"),
        ),
        _ => e,
    }
}

/// A folder with a short path, for a socket.
mod tempfile_folder {
    use std::io;
    use std::path::{Path, PathBuf};

    pub(crate) struct Folder(PathBuf);

    impl Folder {
        pub(crate) fn new() -> io::Result<Self> {
            let name = format!("outrider-{}", uuid::Uuid::new_v4().simple());
            let path = std::env::temp_dir().join(name);
            super::private::create_folder(&path)?;
            Ok(Self(path))
        }

        pub(crate) fn path(&self) -> &Path {
            &self.0
        }
    }

    impl Drop for Folder {
        fn drop(&mut self) {
            // The folder contains only the server's socket and messages.
            let _ = outrider_process::io::fs::remove_tree(&self.0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_holds_a_gib_and_no_more() {
        let mut written = FlushCounter::default();
        let flushes = (0..5 * 1024).filter(|_| written.is_much(1 << 20)).count();
        assert_eq!(flushes, 5);
    }
}
