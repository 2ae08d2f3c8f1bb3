//! Captures a VM's screen as QEMU draws it. The agent creates the file and passes it to QEMU, which
//! then needs no permission to create files.

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::Instant;

use crate::inventory::machine::Machine;
use crate::monitor::commands;
use crate::monitor::qmp::QmpError;

/// Largest accepted picture, in bytes.
const MAX_SCREENSHOT_BYTES: usize = 256 << 20;
/// How long a picture has to stay unchanged to count as settled.
const SETTLE_TIME: Duration = Duration::from_secs(10);
/// Pixels per thousand that may differ, because a cursor may blink or a clock may change.
const MAX_CHANGED_PER_MILLE: usize = 10;
/// Text modes in which firmware reports that it found nothing to boot.
const TEXT_MODES: [(u32, u32); 3] = [(720, 400), (640, 400), (640, 350)];

/// A picture with three bytes per pixel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Screenshot {
    pub(crate) width: u32,
    pub(crate) height: u32,
    pixels: Vec<u8>,
}

impl Screenshot {
    /// Parses a PPM file as QEMU writes it.
    pub fn parse(ppm: &[u8]) -> Option<Self> {
        // P6, width, height, 255, one whitespace character, pixels.
        let mut fields = ppm.splitn(4, u8::is_ascii_whitespace);
        let mut number = |expected: Option<&[u8]>| {
            let field = fields.next()?;
            expected.is_none_or(|e| e == field).then_some(field)
        };
        number(Some(b"P6"))?;
        let parse = |field: &[u8]| std::str::from_utf8(field).ok()?.parse::<u32>().ok();
        let (width, height) = (parse(number(None)?)?, parse(number(None)?)?);
        let pixels = fields.next()?.strip_prefix(b"255\n")?;
        let size = usize::try_from(u64::from(width) * u64::from(height) * 3).ok()?;
        (pixels.len() == size && size > 0).then(|| Self { width, height, pixels: pixels.to_vec() })
    }

    /// Whether it may show an operating system: more than one color, and not a text mode of the
    /// firmware.
    fn shows_something(&self) -> bool {
        let first = &self.pixels[..3];
        let blank = self.pixels.as_chunks::<3>().0.iter().all(|pixel| pixel == first);
        !blank && !TEXT_MODES.contains(&(self.width, self.height))
    }

    fn is_like(&self, other: &Self) -> bool {
        if (self.width, self.height) != (other.width, other.height) {
            return false;
        }
        let pairs = self.pixels.as_chunks::<3>().0.iter().zip(other.pixels.as_chunks::<3>().0);
        let differing = pairs.filter(|(a, b)| a != b).count();
        differing * 1000 <= MAX_CHANGED_PER_MILLE * (self.pixels.len() / 3)
    }
}

/// Detects when a picture no longer changes.
#[derive(Debug, Default)]
pub struct SettleDetector(Option<(Screenshot, Instant)>);

impl SettleDetector {
    /// Adds the current picture; returns its size once it has settled.
    pub fn take(&mut self, now: Screenshot, at: Instant) -> Option<(u32, u32)> {
        match &self.0 {
            Some((first, since)) if first.is_like(&now) => {
                let settled = at.saturating_duration_since(*since) >= SETTLE_TIME;
                (settled && first.shows_something()).then_some((first.width, first.height))
            }
            _ => {
                self.0 = Some((now, at));
                None
            }
        }
    }
}

/// The current picture; `None` when the VM has no screen.
pub(crate) async fn look(
    machine: &Machine,
    scratch: &Path,
) -> Result<Option<Screenshot>, QmpError> {
    let path = scratch.join(format!("screen-{}", uuid::Uuid::new_v4().simple()));
    let drawn = draw(machine, &path, "ppm").await;
    let read = std::fs::read(&path).unwrap_or_default();
    let _ = std::fs::remove_file(&path);
    match drawn {
        Ok(true) if read.len() <= MAX_SCREENSHOT_BYTES => Ok(Screenshot::parse(&read)),
        Ok(_) => Ok(None),
        Err(e) => Err(e),
    }
}

/// Stores the current picture as `stem` plus the extension of its format; `None` when there is no
/// screen, or no picture can be captured.
pub(crate) async fn keep(machine: &Machine, stem: &Path) -> Option<PathBuf> {
    for format in ["png", "ppm"] {
        let path = stem.with_added_extension(format);
        match draw(machine, &path, format).await {
            Ok(true) => return Some(path),
            Ok(false) | Err(_) => {
                let _ = std::fs::remove_file(&path);
            }
        }
    }
    None
}

/// Lets QEMU draw into a new file. Returns false if QEMU refuses because it has no screen or does
/// not support the format.
async fn draw(machine: &Machine, path: &Path, format: &str) -> Result<bool, QmpError> {
    let opened = std::fs::File::options().write(true).create(true).truncate(true).open(path);
    let file = match opened {
        Ok(file) => OwnedFd::from(file),
        Err(e) => {
            tracing::debug!(path = %path.display(), error = %e, "no file for a picture");
            return Ok(false);
        }
    };
    let set = machine.qmp.execute_with(commands::add_fd("outrider-screen"), file).await?;
    let drawn = machine.qmp.execute(commands::screendump(&set.path(), format)).await;
    if let Err(e) = machine.qmp.execute(commands::remove_fd(set.fdset_id)).await {
        tracing::debug!(vm = machine.name, error = %e, "cannot take a passed file descriptor back from QEMU");
    }
    match drawn {
        Ok(_) => Ok(true),
        Err(e) if e.is_refusal() => Ok(false),
        Err(e) => Err(e),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn picture(width: u32, height: u32, ink: usize) -> Screenshot {
        let mut ppm = format!("P6\n{width} {height}\n255\n").into_bytes();
        let size = (width * height * 3) as usize;
        ppm.extend((0..size).map(|at| u8::from(at < ink * 3) * 200));
        Screenshot::parse(&ppm).expect("a picture")
    }

    #[test]
    fn a_picture_counts_when_it_stays_and_is_neither_blank_nor_firmwares_text() {
        let start = Instant::now();
        let settles = |first: &Screenshot, second: &Screenshot| {
            let mut settling = SettleDetector::default();
            assert_eq!(settling.take(first.clone(), start), None, "at once it is not settled");
            assert_eq!(settling.take(second.clone(), start + SETTLE_TIME / 2), None, "nor soon");
            settling.take(second.clone(), start + SETTLE_TIME)
        };
        let login = picture(100, 100, 500);
        assert_eq!(settles(&login, &login), Some((100, 100)));
        assert_eq!(settles(&login, &picture(100, 100, 560)), Some((100, 100)), "a cursor blinks");
        assert_eq!(settles(&login, &picture(100, 100, 700)), None, "it changes");
        assert_eq!(settles(&picture(100, 100, 0), &picture(100, 100, 0)), None, "blank");
        let bios = picture(720, 400, 5000);
        assert_eq!(settles(&bios, &bios), None, "\"No bootable device.\" is no sign");
        for bad in ["", "P6\n", "P6\n1 1\n255\n", "P5\n1 1\n255\nabc", "P6\n99999 99999\n255\nabc"]
        {
            assert_eq!(Screenshot::parse(bad.as_bytes()), None, "{bad:?}");
        }
    }
}
