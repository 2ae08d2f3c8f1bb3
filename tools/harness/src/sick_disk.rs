//! Makes a running member sick, through a preloaded library. Needs Linux and a C compiler.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::process::ProcessSpec;

/// What is wrong with a member. The default is nothing.
#[derive(Debug, Clone, Copy, Default)]
pub struct Sickness {
    /// Added to each flush, in steps of 10 ms.
    pub flush: Duration,
    /// Added to each read at an offset.
    pub read: Duration,
    /// Whether the UDP packets that it sends are lost.
    pub loses_udp: bool,
}

impl Sickness {
    /// Flushes and reads do not return until the sickness ends.
    pub const HUNG: Self = Self { flush: Duration::MAX, read: Duration::MAX, loses_udp: false };
    /// A hundred times the latency of an SSD.
    pub const SLOW: Self = Self {
        flush: Duration::from_millis(300),
        read: Duration::from_millis(30),
        loses_udp: false,
    };
    /// A one-way link for one protocol.
    pub const NO_UDP: Self = Self { flush: Duration::ZERO, read: Duration::ZERO, loses_udp: true };
}

/// Controls the library in one process.
#[derive(Debug)]
pub struct SickDisk {
    control: PathBuf,
}

impl SickDisk {
    /// Applies to the files below `folder`, from the next start of the process on.
    pub fn install(spec: &mut ProcessSpec, folder: &Path) -> io::Result<Self> {
        let [source, library, control] = ["c", "so", "sick"].map(|e| spec.log.with_extension(e));
        std::fs::write(&source, include_str!("sick_disk.c"))?;
        std::fs::write(&control, [0; 12])?;
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", "-o"]).args([&library, &source]);
        if !compiler.status().is_ok_and(|status| status.success()) {
            return Err(io::Error::other("`cc` cannot build a library: install a C compiler"));
        }
        let folder = folder.canonicalize()?;
        let settings =
            [("LD_PRELOAD", &library), ("SICK_CONTROL", &control), ("SICK_FOLDER", &folder)];
        let settings = settings.map(|(name, path)| format!("{name}={}", path.display()).into());
        spec.program.splice(..0, [PathBuf::from("env")].into_iter().chain(settings));
        Ok(Self { control })
    }

    /// Takes effect at once, also on calls that are waiting.
    pub fn set(&self, sickness: Sickness) -> io::Result<()> {
        let ms = |time: Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
        let numbers = [ms(sickness.flush), ms(sickness.read), sickness.loses_udp.into()];
        // The process has mapped the file, so it must not be truncated.
        let mut control = File::options().write(true).open(&self.control)?;
        control.write_all(numbers.map(u32::to_ne_bytes).as_flattened())
    }
}
