//! The SCSI commands of a disk without a write cache (SPC-3 and SBC-3; pure).

use super::{IscsiTarget, LogicalUnit, serial};

/// Most bytes that one command reads or writes.
const MAX_TRANSFER_BYTES: u64 = 4 << 20;

/// Why a command failed: sense key and additional sense code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Sense(u8, u8);

pub(super) const READ_FAILED: Sense = Sense(3, 0x11);
pub(super) const WRITE_FAILED: Sense = Sense(3, 0x0c);
pub(super) const INVALID_FIELD: Sense = Sense(5, 0x24);
const UNKNOWN_COMMAND: Sense = Sense(5, 0x20);
const OUT_OF_RANGE: Sense = Sense(5, 0x21);
const NO_SUCH_UNIT: Sense = Sense(5, 0x25);

impl Sense {
    /// In the fixed format.
    pub(super) fn bytes(self) -> [u8; 18] {
        let mut bytes = [0; 18];
        (bytes[0], bytes[2], bytes[7], bytes[12]) = (0x70, self.0, 10, self.1);
        bytes
    }
}

/// What a command asks for. `index` is that of the target's units; offsets and lengths are in bytes.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ScsiRequest {
    Answer(Vec<u8>),
    Read { index: usize, offset: u64, len: usize },
    Write { index: usize, offset: u64, len: usize },
}

fn number(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte))
}

/// `address`: the eight bytes of the LUN. `cdb`: the 16 bytes of the command.
pub(super) fn decode(
    target: &IscsiTarget,
    address: &[u8],
    cdb: &[u8],
) -> Result<ScsiRequest, Sense> {
    let lun = (number(&address[..2]) & 0x3fff) as usize;
    let index = lun.wrapping_sub(target.first_lun);
    let unit = target.units.get(index).filter(|_| number(&address[2..]) == 0);
    let answer = |mut bytes: Vec<u8>, most: &[u8]| {
        bytes.truncate(number(most) as usize);
        Ok(ScsiRequest::Answer(bytes))
    };
    let unit = match (cdb[0], unit) {
        // REPORT LUNS
        (0xa0, _) => return answer(luns(target), &cdb[6..10]),
        // INQUIRY, where there is no disk
        (0x12, None) => return answer(standard_inquiry(0x7f), &cdb[3..5]),
        (_, unit) => &**unit.ok_or(NO_SUCH_UNIT)?,
    };
    let (sector, physical) = unit.sectors();
    let last = (unit.size() / u64::from(sector)).saturating_sub(1);
    match cdb[0] {
        // TEST UNIT READY, START STOP UNIT, PREVENT ALLOW MEDIUM REMOVAL, SYNCHRONIZE CACHE
        0x00 | 0x1b | 0x1e | 0x35 | 0x91 => Ok(ScsiRequest::Answer(Vec::new())),
        // REQUEST SENSE: a failed command has delivered its sense already.
        0x03 => answer(Sense(0, 0).bytes().to_vec(), &cdb[4..5]),
        0x12 => answer(inquiry(cdb, &serial(target.id, lun), sector)?, &cdb[3..5]),
        // MODE SENSE (6) and (10). Their headers declare that FUA is supported.
        0x1a => {
            let pages = mode_pages(cdb)?;
            answer([&[pages.len() as u8 + 3, 0, 0x10, 0], &pages[..]].concat(), &cdb[4..5])
        }
        0x5a => {
            let pages = mode_pages(cdb)?;
            let header = [0, pages.len() as u8 + 6, 0, 0x10, 0, 0, 0, 0];
            answer([&header, &pages[..]].concat(), &cdb[7..9])
        }
        // READ CAPACITY (10) and (16)
        0x25 => {
            let last = u32::try_from(last).unwrap_or(u32::MAX);
            Ok(ScsiRequest::Answer([last.to_be_bytes(), sector.to_be_bytes()].concat()))
        }
        0x9e if cdb[1] & 0x1f == 0x10 => {
            let exponent = (physical / sector).max(1).ilog2() as u8;
            let parts = [&last.to_be_bytes()[..], &sector.to_be_bytes(), &[0, exponent], &[0; 18]];
            answer(parts.concat(), &cdb[10..14])
        }
        0x9e => Err(INVALID_FIELD),
        _ => transfer(cdb, index, unit),
    }
}

/// READ, WRITE and VERIFY, in their lengths of 6, 10, 12 and 16 bytes.
fn transfer(cdb: &[u8], index: usize, unit: &dyn LogicalUnit) -> Result<ScsiRequest, Sense> {
    let (first, count) = match cdb[0] {
        0x08 | 0x0a => (number(&cdb[1..4]) & 0x1f_ffff, u64::from(cdb[4].wrapping_sub(1)) + 1),
        0x28 | 0x2a | 0x2f => (number(&cdb[2..6]), number(&cdb[7..9])),
        0xa8 | 0xaa | 0xaf => (number(&cdb[2..6]), number(&cdb[6..10])),
        0x88 | 0x8a | 0x8f => (number(&cdb[2..10]), number(&cdb[10..14])),
        _ => return Err(UNKNOWN_COMMAND),
    };
    let verifies = cdb[0] & 0x0f == 0x0f;
    // Neither protection information nor a comparison of bytes is supported.
    if cdb[0] > 0x0a && cdb[1] & if verifies { 0xe6 } else { 0xe0 } != 0 {
        return Err(INVALID_FIELD);
    }
    let sector = u64::from(unit.sectors().0);
    if first.checked_add(count).is_none_or(|end| end > unit.size() / sector) {
        return Err(OUT_OF_RANGE);
    }
    let (offset, len) = (first * sector, (count * sector) as usize);
    match cdb[0] & 0x0f {
        _ if verifies || len == 0 => Ok(ScsiRequest::Answer(Vec::new())),
        _ if len as u64 > MAX_TRANSFER_BYTES => Err(INVALID_FIELD),
        0x08 => Ok(ScsiRequest::Read { index, offset, len }),
        _ => Ok(ScsiRequest::Write { index, offset, len }),
    }
}

fn luns(target: &IscsiTarget) -> Vec<u8> {
    let count = target.units.len();
    let header = [(count as u32 * 8).to_be_bytes(), [0; 4]].concat();
    header
        .into_iter()
        .chain((target.first_lun as u64..).take(count).flat_map(|lun| (lun << 48).to_be_bytes()))
        .collect()
}

fn standard_inquiry(kind: u8) -> Vec<u8> {
    // SPC-3, with a queue of commands.
    let mut bytes =
        [&[kind, 0, 5, 0x12, 91, 0, 0, 2][..], b"OUTRIDERRecovery point  1   "].concat();
    bytes.resize(58, 0);
    // The standards that it claims: iSCSI, SPC-3 and SBC-3.
    bytes.extend([0x09, 0x60, 0x03, 0x00, 0x04, 0xc0]);
    bytes.resize(96, 0);
    bytes
}

fn inquiry(cdb: &[u8], serial: &str, sector: u32) -> Result<Vec<u8>, Sense> {
    let page = match (cdb[1] & 1, cdb[2]) {
        (0, 0) => return Ok(standard_inquiry(0)),
        (1, 0) => vec![0, 0x80, 0x83, 0xb0],
        (1, 0x80) => serial.into(),
        // Identifiers: a locally assigned number, and the vendor's name with the serial number.
        (1, 0x83) => {
            let hash = blake3::hash(serial.as_bytes());
            let local = [&[1, 3, 0, 8, 0x30 | hash.as_bytes()[0] & 0x0f], &hash.as_bytes()[1..8]];
            let vendor = [2, 1, 0, serial.len() as u8 + 8];
            [&local.concat()[..], &vendor, b"OUTRIDER", serial.as_bytes()].concat()
        }
        // Limits
        (1, 0xb0) => {
            [&[0; 4][..], &(MAX_TRANSFER_BYTES as u32 / sector).to_be_bytes(), &[0; 52]].concat()
        }
        _ => return Err(INVALID_FIELD),
    };
    Ok([&[0, cdb[2], 0, page.len() as u8], &page[..]].concat())
}

/// The pages for caching and control. All their settings are off, and none can be changed.
fn mode_pages(cdb: &[u8]) -> Result<Vec<u8>, Sense> {
    let page = |code: u8, len: u8| [vec![code, len], vec![0; len.into()]].concat();
    match (cdb[2] & 0x3f, cdb[3]) {
        (0x08, 0 | 0xff) => Ok(page(0x08, 18)),
        (0x0a, 0 | 0xff) => Ok(page(0x0a, 10)),
        (0x3f, 0 | 0xff) => Ok([page(0x08, 18), page(0x0a, 10)].concat()),
        _ => Err(INVALID_FIELD),
    }
}
