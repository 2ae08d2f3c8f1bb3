//! Listening sockets whose errors include a remedy, and the file that contains a process's
//! addresses.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use socket2::{Domain, Socket, Type};
use tokio::net::TcpListener;

use crate::io::fs::{self, FsError};

/// Connections that may wait to be accepted.
const LISTEN_BACKLOG: i32 = 1024;

/// Why a process cannot listen.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// Another process listens on this address.
    #[error(
        "cannot listen on {address}: address already in use; stop the other process or set {setting}"
    )]
    InUse {
        /// The requested address.
        address: SocketAddr,
        /// The configuration key to change.
        setting: String,
    },
    /// The address is not one of this machine's.
    #[error(
        "cannot listen on {address}: this machine has no such address; set {setting} to one it has, \
         or to 0.0.0.0"
    )]
    NoSuchAddress {
        /// The requested address.
        address: SocketAddr,
        /// The configuration key to change.
        setting: String,
    },
    /// The port is reserved for privileged processes.
    #[error(
        "cannot listen on {address}: not permitted for this user; set {setting} to a port above 1023"
    )]
    NotPermitted {
        /// The requested address.
        address: SocketAddr,
        /// The configuration key to change.
        setting: String,
    },
    /// Any other error.
    #[error("cannot listen on {address} ({setting})")]
    Other {
        /// The requested address.
        address: SocketAddr,
        /// The configuration key to change.
        setting: String,
        /// The operating system's error.
        source: io::Error,
    },
}

impl BindError {
    pub(crate) fn from_io(address: SocketAddr, setting: &str, source: io::Error) -> Self {
        let setting = setting.to_owned();
        match source.kind() {
            io::ErrorKind::AddrInUse => Self::InUse { address, setting },
            io::ErrorKind::AddrNotAvailable => Self::NoSuchAddress { address, setting },
            io::ErrorKind::PermissionDenied => Self::NotPermitted { address, setting },
            _ => Self::Other { address, setting, source },
        }
    }
}

/// Binds a TCP listener; `setting` names the configuration key, such as `[listen] api`.
///
/// # Errors
/// [`BindError`]. A retry can only succeed after the operator has acted.
pub async fn bind_tcp(address: SocketAddr, setting: &str) -> Result<TcpListener, BindError> {
    let bound = if is_dual_stack(address) {
        dual_stack_listener(address)
    } else {
        TcpListener::bind(address).await
    };
    bound.map_err(|e| BindError::from_io(address, setting, e))
}

fn dual_stack_listener(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = dual_stack_socket(Type::STREAM)?;
    // A restart need not wait for old connections. On Windows, the option would share the port.
    socket.set_reuse_address(cfg!(unix))?;
    socket.bind(&address.into())?;
    socket.listen(LISTEN_BACKLOG)?;
    socket.set_nonblocking(true)?;
    TcpListener::from_std(socket.into())
}

/// Binds a UDP socket. On `[::]` it carries IPv4, too.
///
/// # Errors
/// The operating system's error.
pub fn udp_socket(address: SocketAddr) -> io::Result<UdpSocket> {
    if !is_dual_stack(address) {
        return UdpSocket::bind(address);
    }

    let socket = dual_stack_socket(Type::DGRAM)?;
    socket.bind(&address.into())?;
    Ok(socket.into())
}

fn is_dual_stack(address: SocketAddr) -> bool {
    address.is_ipv6() && address.ip().is_unspecified()
}

/// By default, Windows restricts an IPv6 socket to IPv6. So does Linux with `bindv6only`.
fn dual_stack_socket(kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV6, kind, None)?;
    socket.set_only_v6(false)?;
    Ok(socket)
}

/// Binds a UDP socket for QUIC, non-blocking.
///
/// # Errors
/// As [`bind_tcp`].
pub fn bind_udp(address: SocketAddr, setting: &str) -> Result<UdpSocket, BindError> {
    let bound = udp_socket(address).and_then(|socket| {
        socket.set_nonblocking(true)?;
        Ok(socket)
    });
    bound.map_err(|e| BindError::from_io(address, setting, e))
}

/// An address for a process that is about to start, free for TCP and UDP. Each call returns another
/// port, from below the range that systems assign by themselves. So no outgoing connection takes it
/// before the process listens, or while it restarts. Neither does another program that calls this
/// function: each reserves blocks of ports, by holding the first port of a block until it exits.
///
/// # Errors
/// No port is free.
pub fn unused(ip: IpAddr) -> io::Result<SocketAddr> {
    const PORTS_PER_BLOCK: u16 = 20;
    static RESERVED: Mutex<(Vec<UdpSocket>, Range<u16>)> = Mutex::new((Vec::new(), 0..0));
    let mut reserved = RESERVED.lock();
    let (held, ports) = &mut *reserved;
    let is_free =
        |at: &SocketAddr| std::net::TcpListener::bind(at).is_ok() && UdpSocket::bind(at).is_ok();
    // A start that differs between programs avoids the ports that have just been in use.
    let blocks = (20_000..30_000).step_by(PORTS_PER_BLOCK.into());
    let start = std::process::id() as usize % blocks.len();
    let mut blocks = blocks.clone().skip(start).chain(blocks.take(start));
    let hold = |first: u16| Some((UdpSocket::bind((Ipv4Addr::LOCALHOST, first)).ok()?, first));
    loop {
        if let Some(address) = ports.map(|port| SocketAddr::new(ip, port)).find(is_free) {
            return Ok(address);
        }
        let (socket, first) = blocks.find_map(hold).ok_or_else(|| {
            io::Error::other(format!("no port between 20000 and 29999 of {ip} is free"))
        })?;
        held.push(socket);
        *ports = first + 1..first + PORTS_PER_BLOCK;
    }
}

/// The content of the file that a process started with `--ready-file PATH` writes once it serves
/// requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ready {
    /// Role of the process, such as `storage`.
    pub role: String,
    /// Its name in the fabric.
    pub name: String,
    /// Its process id.
    pub pid: u32,
    /// Its bound addresses by purpose, such as `api`, `chunks`, `metrics`.
    pub addresses: BTreeMap<String, SocketAddr>,
}

impl Ready {
    /// Creates a record of this process.
    pub fn this_process(role: impl Into<String>, name: impl Into<String>) -> Self {
        let (role, name) = (role.into(), name.into());
        Self { role, name, pid: std::process::id(), addresses: BTreeMap::new() }
    }

    /// Adds an address.
    #[must_use]
    pub fn with(mut self, purpose: &str, address: SocketAddr) -> Self {
        self.addresses.insert(purpose.to_owned(), address);
        self
    }

    /// Writes the file atomically, so that a reader never sees a part of it.
    ///
    /// # Errors
    /// The file cannot be written to its directory.
    pub fn write(&self, path: &Path) -> Result<(), FsError> {
        let json = serde_json::to_vec_pretty(self).expect("strings and numbers always serialise");
        fs::write_atomic(path, &json)
    }

    /// Waits until the file exists; `None` after `deadline`.
    ///
    /// If a process replaces an earlier one, use another path or remove the old file first.
    pub async fn wait(path: &Path, deadline: Duration) -> Option<Self> {
        let poll = async {
            loop {
                if let Some(ready) = Self::read(path) {
                    return ready;
                }
                // Polling is cheap, and not every system reports new files.
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(deadline, poll).await.ok()
    }

    fn read(path: &Path) -> Option<Self> {
        serde_json::from_slice(&std::fs::read(path).ok()?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn sockets_on_the_ipv6_wildcard_carry_ipv4_too() {
        let wildcard: SocketAddr = "[::]:0".parse().expect("an address");

        let listener = bind_tcp(wildcard, "[listen] api").await.expect("any free port");
        let port = listener.local_addr().expect("bound").port();
        tokio::net::TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.expect("connected");

        let socket = bind_udp(wildcard, "[listen] chunks").expect("any free port");
        assert!(!socket2::SockRef::from(&socket).only_v6().expect("an option"));
    }

    #[tokio::test]
    async fn a_taken_port_is_a_sentence_with_a_remedy() {
        let any: SocketAddr = "127.0.0.1:0".parse().expect("an address");
        let first = bind_tcp(any, "[listen] api").await.expect("any free port");
        let taken = first.local_addr().expect("bound");
        let error = bind_tcp(taken, "[listen] api").await.expect_err("taken");
        assert_eq!(
            error.to_string(),
            format!(
                "cannot listen on {taken}: address already in use; \
                 stop the other process or set [listen] api"
            )
        );
        let udp = bind_udp(any, "[listen] chunks").expect("any free port");
        let taken = udp.local_addr().expect("bound");
        assert!(matches!(bind_udp(taken, "[listen] chunks"), Err(BindError::InUse { .. })));
    }

    #[tokio::test]
    async fn the_ready_file_tells_the_bound_addresses() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("ready.json");
        assert_eq!(Ready::wait(&path, Duration::from_millis(30)).await, None);
        let ready = Ready::this_process("storage", "s-서울")
            .with("chunks", "127.0.0.1:9811".parse().expect("an address"));
        ready.write(&path).expect("written");
        assert_eq!(Ready::wait(&path, Duration::from_secs(20)).await, Some(ready));
    }
}
