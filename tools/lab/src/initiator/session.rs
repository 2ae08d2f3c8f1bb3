//! One iSCSI session, with one command at a time. All calls block.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

/// How long Windows holds a request while it logs in again.
const HOLD: Duration = Duration::from_secs(60);
/// Bytes of data in one message, and in one write.
const SEGMENT: usize = 64 << 10;
const TRANSFER: usize = 256 << 10;
/// Flags of a login request: its stage, and the next one.
const AUTHENTICATING: u8 = 0x00;
const AUTHENTICATED: u8 = 0x81;
const NEGOTIATED: u8 = 0x87;

type Header = [u8; 48];

pub(crate) struct Session {
    portal: SocketAddr,
    target: String,
    /// Name and secret for CHAP.
    login: (String, String),
    connection: Option<Connection>,
}

struct Connection {
    stream: TcpStream,
    /// The number of the next command.
    next: u32,
}

/// The name of the target behind a portal.
pub(crate) fn discover(portal: SocketAddr) -> io::Result<String> {
    let mut connection = Connection::open(portal)?;
    connection.negotiate(AUTHENTICATED, "SessionType=Discovery\0AuthMethod=None\0")?;
    connection.negotiate(NEGOTIATED, "")?;
    let mut header = connection.header(0x04, 0x80);
    header[20..24].fill(0xff);
    connection.send(header, b"SendTargets=All\0")?;
    value(&connection.receive()?.1, "TargetName")
}

fn value(text: &[u8], key: &str) -> io::Result<String> {
    let text = String::from_utf8_lossy(text);
    let found = text.split('\0').find_map(|pair| pair.strip_prefix(key)?.strip_prefix('='));
    found.map(str::to_owned).ok_or_else(|| io::Error::other(format!("the target sent no {key}")))
}

fn number(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte))
}

impl Session {
    pub(crate) fn open(
        portal: SocketAddr,
        target: &str,
        login: (String, String),
    ) -> io::Result<Self> {
        let mut session = Self { portal, target: target.to_owned(), login, connection: None };
        session.connection = Some(session.log_in()?);
        Ok(session)
    }

    /// The serial number and the size of each LUN.
    pub(crate) fn luns(&mut self) -> io::Result<Vec<(u8, String, u64)>> {
        let list = self.command(0, &[0xa0, 0, 0, 0, 0, 0, 0, 0, 8, 8], &[])?;
        let mut luns = Vec::new();
        for lun in list.as_chunks::<8>().0.iter().skip(1).map(|entry| entry[1]) {
            let page = self.command(lun, &[0x12, 1, 0x80, 0, 255], &[])?;
            let serial = String::from_utf8_lossy(page.get(4..).unwrap_or_default()).into_owned();
            let (sectors, sector) = self.capacity(lun)?;
            luns.push((lun, serial, sectors * sector));
        }
        Ok(luns)
    }

    fn capacity(&mut self, lun: u8) -> io::Result<(u64, u64)> {
        let answer = self.command(lun, &[0x9e, 0x10, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 12], &[])?;
        let (last, sector) = answer.split_at(answer.len().min(8));
        Ok((number(last) + 1, number(sector).max(1)))
    }

    /// Reads the sectors of a range, changes them, and writes them back.
    pub(crate) fn write(&mut self, lun: u8, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let sector = self.capacity(lun)?.1;
        for (at, part) in (offset..).step_by(TRANSFER).zip(bytes.chunks(TRANSFER)) {
            let (first, skip) = (at / sector, (at % sector) as usize);
            let count = ((skip + part.len()) as u64).div_ceil(sector) as u32;
            let cdb = |code| [&[code, 0][..], &first.to_be_bytes(), &count.to_be_bytes()].concat();
            let mut sectors = self.command(lun, &cdb(0x88), &[])?;
            let within = sectors.get_mut(skip..skip + part.len());
            within.ok_or_else(|| io::Error::other("a read was short"))?.copy_from_slice(part);
            self.command(lun, &cdb(0x8a), &sectors)?;
        }
        Ok(())
    }

    /// Reads the first sectors of a LUN.
    pub(crate) fn read_start(&mut self, lun: u8, sectors: u8) -> io::Result<Vec<u8>> {
        self.command(lun, &[0x28, 0, 0, 0, 0, 0, 0, 0, sectors, 0], &[])
    }

    /// Repeats a command in a new connection if the target is lost.
    fn command(&mut self, lun: u8, cdb: &[u8], out: &[u8]) -> io::Result<Vec<u8>> {
        let until = Instant::now() + HOLD;
        loop {
            let connection = self.connection.take().map_or_else(|| self.log_in(), Ok);
            match connection.and_then(|mut c| Ok((c.command(lun, cdb, out)?, c))) {
                Ok((answer, connection)) => {
                    self.connection = Some(connection);
                    return answer.ok_or_else(|| io::Error::other("the command failed"));
                }
                Err(error) if Instant::now() >= until => return Err(error),
                Err(_) => std::thread::sleep(Duration::from_millis(100)),
            }
        }
    }

    fn log_in(&self) -> io::Result<Connection> {
        let mut connection = Connection::open(self.portal)?;
        let first = format!("SessionType=Normal\0TargetName={}\0AuthMethod=CHAP\0", self.target);
        connection.negotiate(AUTHENTICATING, &first)?;
        let asked = connection.negotiate(AUTHENTICATING, "CHAP_A=5\0")?;
        let identifier: u8 = value(&asked, "CHAP_I")?.parse().map_err(io::Error::other)?;
        let challenge = hex::decode(value(&asked, "CHAP_C")?.trim_start_matches("0x"));
        let (user, secret) = &self.login;
        let secret = [&[identifier][..], secret.as_bytes(), &challenge.map_err(io::Error::other)?];
        let response = format!("CHAP_N={user}\0CHAP_R=0x{:x}\0", md5::compute(secret.concat()));
        connection.negotiate(AUTHENTICATED, &response)?;
        let offers = format!("MaxRecvDataSegmentLength={SEGMENT}\0ImmediateData=No\0");
        connection.negotiate(NEGOTIATED, &offers)?;
        Ok(connection)
    }
}

impl Connection {
    fn open(portal: SocketAddr) -> io::Result<Self> {
        if !portal.ip().is_loopback() {
            return Err(io::Error::other("the simulated cluster reaches only loopback"));
        }
        let stream = TcpStream::connect(portal)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(HOLD))?;
        Ok(Self { stream, next: 1 })
    }

    fn negotiate(&mut self, flags: u8, text: &str) -> io::Result<Vec<u8>> {
        let text = format!("InitiatorName=iqn.2026-12.invalid.outrider:lab\0{text}");
        self.send(self.header(0x43, flags), text.as_bytes())?;
        let (header, text) = self.receive()?;
        match number(&header[36..38]) {
            0 => Ok(text),
            status => Err(io::Error::other(format!("the login failed with status {status:#x}"))),
        }
    }

    /// The bytes that were read. `None` if the target reports a failure.
    fn command(&mut self, lun: u8, cdb: &[u8], out: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let (flags, len) = if out.is_empty() { (0xc1, 2 * TRANSFER) } else { (0xa1, out.len()) };
        let mut header = self.header(0x01, flags);
        header[9] = lun;
        header[20..24].copy_from_slice(&(len as u32).to_be_bytes());
        header[32..32 + cdb.len()].copy_from_slice(cdb);
        self.send(header, &[])?;
        self.next += 1;
        let mut read = Vec::new();
        loop {
            let (header, data) = self.receive()?;
            match header[0] {
                0x25 => read.extend(data),
                0x31 => self.send_data(header, out)?,
                _ => return Ok((header[2..4] == [0, 0]).then_some(read)),
            }
        }
    }

    /// Sends the part of `out` that the target is ready for.
    fn send_data(&mut self, ready: Header, out: &[u8]) -> io::Result<()> {
        let (start, len) = (number(&ready[40..44]) as usize, number(&ready[44..]) as usize);
        let wanted =
            out.get(start..start + len).ok_or_else(|| io::Error::other("too much asked"))?;
        for (i, part) in wanted.chunks(SEGMENT).enumerate() {
            let mut header = [0; 48];
            (header[0], header[1]) = (0x05, if (i + 1) * SEGMENT >= len { 0x80 } else { 0 });
            header[8..24].copy_from_slice(&ready[8..24]);
            header[36..40].copy_from_slice(&(i as u32).to_be_bytes());
            header[40..44].copy_from_slice(&((start + i * SEGMENT) as u32).to_be_bytes());
            self.send(header, part)?;
        }
        Ok(())
    }

    /// The header of a request. Its number is also the tag of its task.
    fn header(&self, code: u8, flags: u8) -> Header {
        let mut header = [0; 48];
        (header[0], header[1]) = (code, flags);
        header[16..20].copy_from_slice(&self.next.to_be_bytes());
        header.copy_within(16..20, 24);
        header
    }

    fn send(&mut self, mut header: Header, data: &[u8]) -> io::Result<()> {
        header[4..8].copy_from_slice(&(data.len() as u32).to_be_bytes());
        let mut message = [&header, data].concat();
        message.resize(message.len().next_multiple_of(4), 0);
        self.stream.write_all(&message)
    }

    fn receive(&mut self) -> io::Result<(Header, Vec<u8>)> {
        let mut header = [0; 48];
        self.stream.read_exact(&mut header)?;
        let len = number(&header[5..8]) as usize;
        let mut data = vec![0; len.next_multiple_of(4)];
        self.stream.read_exact(&mut data)?;
        data.truncate(len);
        Ok((header, data))
    }
}
