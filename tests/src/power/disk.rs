//! A disk that records its writes and flushes in order. So its content after a power cut can be
//! computed for any moment of its history.
//!
//! It is an NBD server on a Unix socket. QEMU presents it to the guest as a disk with a volatile
//! cache. Protocol: <https://github.com/NetworkBlockDevice/nbd/blob/master/doc/proto.md>.

use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::os::unix::fs::FileExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::thread::JoinHandle;

use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::StdRng;

const GREETING: &[u8] = b"NBDMAGICIHAVEOPT";
const OPTION: &[u8] = b"IHAVEOPT";
const OPTION_REPLY: u64 = 0x0003_e889_0455_65a9;
const REQUEST: u32 = 0x2560_9513;
const REPLY: u32 = 0x6744_6698;
/// Fixed newstyle handshake, without the zeroes of the old one.
const HANDSHAKE_FLAGS: u16 = 0b11;
const OPTION_GO: u32 = 7;
const ANSWER_ACK: u32 = 1;
const ANSWER_INFO: u32 = 3;
const ANSWER_UNSUPPORTED: u32 = (1 << 31) + 1;
/// The export has flags and supports flushes. It does not support "forced unit access", so QEMU
/// sends a flush after such a write.
const EXPORT_FLAGS: u16 = 0b101;
/// Maximum length of an option or a write from a client, in bytes.
const MAX_REQUEST_BYTES: u32 = 64 << 20;

/// An operation that a disk has received.
#[derive(Debug)]
enum Event {
    Write { disk: usize, offset: u64, data: Box<[u8]> },
    Flush { disk: usize },
}

/// All operations on the disks of one machine, in order.
#[derive(Debug, Clone, Default)]
pub struct History(Arc<Mutex<Vec<Event>>>);

/// A position in a [`History`]: the number of events before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Moment(pub usize);

/// What happens to writes that were not flushed before the power cut.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cache {
    /// They are on the disk, as after a kill of the QEMU process.
    Kept,
    /// They are lost.
    Lost,
    /// Each one is randomly kept or lost, because a disk writes back its cache in any order.
    Torn,
}

impl History {
    fn push(&self, event: Event) {
        self.0.lock().push(event);
    }

    /// The current moment. What a process acknowledged before this call depends only on earlier
    /// events.
    #[must_use]
    pub fn now(&self) -> Moment {
        Moment(self.0.lock().len())
    }

    /// Writes to `to` what a disk holds after a power cut at `moment`, if it started with the
    /// content of `base`.
    ///
    /// # Errors
    /// Errors of the file operations.
    pub fn cut(
        &self,
        disk: usize,
        base: &Path,
        moment: Moment,
        cache: Cache,
        dice: &mut StdRng,
        to: &Path,
    ) -> io::Result<()> {
        copy_sparse(base, to)?;
        let image = File::options().write(true).open(to)?;
        let events = self.0.lock();
        let events = &events[..moment.0];
        let flushed = |e: &Event| matches!(e, Event::Flush { disk: d } if *d == disk);
        let stable = events.iter().rposition(flushed).unwrap_or(0);
        for (place, event) in events.iter().enumerate() {
            let Event::Write { disk: of, offset, data } = event else { continue };
            let kept = place < stable
                || match cache {
                    Cache::Kept => true,
                    Cache::Lost => false,
                    Cache::Torn => dice.random(),
                };
            if *of == disk && kept {
                image.write_all_at(data, *offset)?;
            }
        }
        Ok(())
    }
}

/// Copies an image and keeps it sparse.
///
/// # Errors
/// Fails if `cp` fails.
pub fn copy_sparse(from: &Path, to: &Path) -> io::Result<()> {
    let mut cp = std::process::Command::new("cp");
    let status = cp.args(["--sparse=always", "--reflink=auto"]).arg(from).arg(to).status()?;
    if status.success() { Ok(()) } else { Err(io::Error::other(format!("{cp:?}: {status}"))) }
}

/// One disk of a machine. Its thread ends when the machine has stopped.
#[derive(Debug)]
pub struct Disk {
    socket: PathBuf,
    failure: Arc<AtomicI32>,
    server: Option<JoinHandle<()>>,
}

impl Disk {
    /// Serves a copy of `base` on the Unix socket `socket`, and records events in `history` under
    /// the disk number `number`.
    ///
    /// # Errors
    /// Errors of the files and the socket.
    pub fn serve(number: usize, base: &Path, socket: &Path, history: &History) -> io::Result<Self> {
        let now = socket.with_extension("now");
        copy_sparse(base, &now)?;
        let image = File::options().read(true).write(true).open(&now)?;
        // The open file handle is enough.
        std::fs::remove_file(&now)?;
        let listener = UnixListener::bind(socket)?;
        let failure = Arc::new(AtomicI32::new(0));
        let server =
            Server { number, image, history: history.clone(), failure: Arc::clone(&failure) };
        let server =
            std::thread::Builder::new().name(format!("disk{number}")).spawn(move || {
                // The connection ends when QEMU exits.
                let _ = listener.accept().and_then(|(stream, _)| server.run(&stream));
            })?;
        Ok(Self { socket: socket.to_owned(), failure, server: Some(server) })
    }

    /// The socket that QEMU connects to.
    #[must_use]
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// Makes every later write fail with this error number (EIO, ENOSPC). Zero ends the failures.
    pub fn fail_writes(&self, errno: i32) {
        self.failure.store(errno, Ordering::SeqCst);
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // If the thread still waits for a connection, this one ends the wait.
        drop(UnixStream::connect(&self.socket));
        let _ = std::fs::remove_file(&self.socket);
        if let Some(server) = self.server.take() {
            let _ = server.join();
        }
    }
}

struct Server {
    number: usize,
    image: File,
    history: History,
    failure: Arc<AtomicI32>,
}

impl Server {
    fn run(&self, stream: &UnixStream) -> io::Result<()> {
        let (mut input, mut output) = (BufReader::with_capacity(1 << 20, stream), stream);
        self.greet(&mut input, &mut output)?;
        loop {
            let magic = u32::from_be_bytes(take(&mut input)?);
            if magic != REQUEST {
                return Err(io::Error::other("not an NBD request"));
            }
            let _flags = u16::from_be_bytes(take(&mut input)?);
            let kind = u16::from_be_bytes(take(&mut input)?);
            let cookie: [u8; 8] = take(&mut input)?;
            let offset = u64::from_be_bytes(take(&mut input)?);
            let length = u32::from_be_bytes(take(&mut input)?).min(MAX_REQUEST_BYTES) as usize;
            let mut read = Vec::new();
            let done = match kind {
                0 => {
                    read.resize(length, 0);
                    self.image.read_exact_at(&mut read, offset)
                }
                1 => {
                    let mut data = vec![0; length];
                    input.read_exact(&mut data)?;
                    self.write(offset, data)
                }
                2 => return Ok(()),
                3 => self.flush(),
                _ => Err(io::Error::from_raw_os_error(22)),
            };
            let errno = done.err().map_or(0, |e| e.raw_os_error().unwrap_or(5));
            let mut reply = Vec::with_capacity(16 + read.len());
            reply.extend_from_slice(&REPLY.to_be_bytes());
            reply.extend_from_slice(&errno.to_be_bytes());
            reply.extend_from_slice(&cookie);
            if errno == 0 {
                reply.extend_from_slice(&read);
            }
            output.write_all(&reply)?;
        }
    }

    fn broken(&self) -> io::Result<()> {
        match self.failure.load(Ordering::SeqCst) {
            0 => Ok(()),
            errno => Err(io::Error::from_raw_os_error(errno)),
        }
    }

    fn write(&self, offset: u64, data: Vec<u8>) -> io::Result<()> {
        self.broken()?;
        self.image.write_all_at(&data, offset)?;
        let data = data.into_boxed_slice();
        self.history.push(Event::Write { disk: self.number, offset, data });
        Ok(())
    }

    /// All earlier writes have been answered, so they survive a power cut from here on.
    fn flush(&self) -> io::Result<()> {
        self.broken()?;
        self.history.push(Event::Flush { disk: self.number });
        Ok(())
    }

    /// The fixed newstyle handshake, up to the option that starts the transmission.
    fn greet(&self, input: &mut impl Read, output: &mut impl Write) -> io::Result<()> {
        output.write_all(&[GREETING, &HANDSHAKE_FLAGS.to_be_bytes()].concat())?;
        let _client_flags: [u8; 4] = take(input)?;
        loop {
            let magic: [u8; 8] = take(input)?;
            if magic != OPTION {
                return Err(io::Error::other("not an NBD option"));
            }
            let option = u32::from_be_bytes(take(input)?);
            let length = u32::from_be_bytes(take(input)?).min(MAX_REQUEST_BYTES);
            io::copy(&mut input.by_ref().take(length.into()), &mut io::sink())?;
            let mut answer = |kind: u32, data: &[u8]| {
                let mut reply = OPTION_REPLY.to_be_bytes().to_vec();
                for field in [option, kind, data.len() as u32] {
                    reply.extend_from_slice(&field.to_be_bytes());
                }
                reply.extend_from_slice(data);
                output.write_all(&reply)
            };
            if option == OPTION_GO {
                let size = self.image.metadata()?.len();
                // NBD_INFO_EXPORT is zero.
                let info = [&[0, 0][..], &size.to_be_bytes(), &EXPORT_FLAGS.to_be_bytes()].concat();
                answer(ANSWER_INFO, &info)?;
                return answer(ANSWER_ACK, &[]);
            }
            answer(ANSWER_UNSUPPORTED, &[])?;
        }
    }
}

fn take<const N: usize>(input: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    input.read_exact(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    /// The first four sectors of a disk after a power cut.
    fn sectors(history: &History, base: &Path, moment: usize, cache: Cache) -> Vec<u8> {
        let to = base.with_extension("cut");
        let mut dice = StdRng::seed_from_u64(1);
        history.cut(0, base, Moment(moment), cache, &mut dice, &to).expect("cut");
        let bytes = std::fs::read(to).expect("read");
        bytes.chunks(512).map(|sector| sector[0]).collect()
    }

    #[test]
    fn a_cut_keeps_what_was_flushed_and_only_perhaps_the_rest() {
        let dir = tempfile::tempdir().expect("a folder");
        let base = dir.path().join("base");
        std::fs::write(&base, [0; 4 * 512]).expect("written");
        let history = History::default();
        let write = |sector: u64, value: u8| {
            let data = vec![value; 512].into_boxed_slice();
            history.push(Event::Write { disk: 0, offset: sector * 512, data });
        };
        write(0, 1);
        history.push(Event::Flush { disk: 1 });
        write(1, 2);
        history.push(Event::Flush { disk: 0 });
        write(0, 3);
        write(2, 4);
        assert_eq!(history.now(), Moment(6));
        assert_eq!(sectors(&history, &base, 6, Cache::Kept), [3, 2, 4, 0]);
        assert_eq!(sectors(&history, &base, 6, Cache::Lost), [1, 2, 0, 0]);
        assert_eq!(sectors(&history, &base, 3, Cache::Lost), [0, 0, 0, 0], "another disk's flush");
        assert_eq!(sectors(&history, &base, 5, Cache::Kept), [3, 2, 0, 0]);
        let torn = sectors(&history, &base, 6, Cache::Torn);
        assert_eq!(torn[1], 2, "flushed");
        assert!([1, 3].contains(&torn[0]) && [0, 4].contains(&torn[2]), "{torn:?}");
    }
}
