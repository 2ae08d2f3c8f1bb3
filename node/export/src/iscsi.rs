//! An iSCSI target (RFC 7143): CHAP, one connection a session, no digests, error recovery level 0.
//!
//! | file | job |
//! | --- | --- |
//! | `pdu` | the messages on the wire |
//! | `login` | authentication and negotiation (pure) |
//! | `scsi` | what a command means, and the answers that need no I/O (pure) |
//! | `session` | commands and their data on one connection |
//! | [`daemon`] | a target in a process of its own, which outlives the command that started it |
//! | `nbd_unit` | an NBD export as a logical unit |

#[cfg_attr(not(unix), path = "iscsi/daemon_windows.rs")]
pub mod daemon;
mod login;
#[cfg(unix)]
mod nbd_unit;
mod pdu;
mod scsi;
mod session;
#[cfg(all(test, unix))]
mod tests;

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use outrider_disk::DiskError;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;

use self::login::{InitiatorPort, Login, LoginStep, SessionParameters};
use self::pdu::Pdu;

/// The name with which the initiator logs in.
pub const CHAP_USER: &str = "outrider";
/// Connections at a time, including those that are logging in.
const MAX_CONNECTIONS: usize = 64;
/// Idle time after which TCP probes an initiator, so that the session of a dead one ends.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
/// How long a login may take.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(30);

/// A disk of a target. Its calls block.
pub trait LogicalUnit: Send + Sync {
    /// Its size in bytes.
    fn size(&self) -> u64;

    /// The sizes of its logical and physical sectors, in bytes.
    fn sectors(&self) -> (u32, u32);

    /// Fills `buf` from `offset` on.
    fn read(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError>;

    /// Returns when the bytes are durable: the target declares that it has no cache.
    fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError>;
}

/// A target and its disks.
pub struct IscsiTarget {
    /// Identifies it. Its name and the serial numbers of its disks contain this.
    pub id: uuid::Uuid,
    /// The CHAP secret.
    pub secret: String,
    /// Its disks, with consecutive LUNs.
    pub units: Vec<Arc<dyn LogicalUnit>>,
    /// The LUN of the first disk.
    pub first_lun: usize,
    /// Whether a login ends every other session. Otherwise it ends only the session that it
    /// reinstates: that of the same initiator with the same ISID.
    pub exclusive: bool,
}

/// The iSCSI name of a target.
pub fn name(id: uuid::Uuid) -> String {
    format!("iqn.2026-12.invalid.outrider:{id}")
}

/// The serial number of a target's disk.
pub fn serial(id: uuid::Uuid, lun: usize) -> String {
    format!("{}{lun:02x}", id.simple())
}

/// A target that is served until this is dropped.
pub struct IscsiServer {
    accepting: JoinSet<()>,
    state: Arc<TargetState>,
}

impl IscsiServer {
    /// Waits until no initiator is logged in.
    pub async fn idle(&self) {
        // The sender lives as long as `self`.
        drop(self.state.sessions.subscribe().wait_for(HashMap::is_empty).await);
    }

    /// Like dropping it, and waits until its port is closed.
    pub async fn stop(mut self) {
        self.accepting.shutdown().await;
    }
}

struct TargetState {
    target: IscsiTarget,
    /// The latest login of each initiator port; an exclusive target has the one key `None`.
    sessions: watch::Sender<HashMap<Option<InitiatorPort>, SessionSlot>>,
}

#[derive(Clone, Default)]
struct SessionSlot {
    /// Counts logins. A session ends when the next one logs in.
    login: u64,
    /// Logins that hold or await `turn`.
    users: usize,
    /// Held by a session until its last write has ended, so that none overtakes one of the next
    /// session.
    turn: Arc<Mutex<()>>,
}

/// Serves a target to the connections of `listener`.
pub fn serve(listener: TcpListener, target: IscsiTarget) -> IscsiServer {
    let state = Arc::new(TargetState { target, sessions: watch::Sender::default() });
    let shared = state.clone();
    let mut accepting = JoinSet::new();
    accepting.spawn(async move {
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                    Ok((stream, _)) => {
                        connections.spawn(connection(stream, shared.clone()));
                    }
                    Err(error) => {
                        tracing::warn!(%error, "the iSCSI target cannot accept a connection");
                        tokio::time::sleep(Duration::from_millis(100)).await;
                    }
                },
                Some(ended) = connections.join_next() => if let Ok(Err(error)) = ended {
                    tracing::info!(%error, "an iSCSI connection ended");
                }
            }
        }
    });
    IscsiServer { accepting, state }
}

async fn connection(mut stream: TcpStream, shared: Arc<TargetState>) -> io::Result<()> {
    stream.set_nodelay(true)?;
    SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_IDLE))?;
    let address: SocketAddr = stream.local_addr()?;
    let (agreed, port) =
        tokio::time::timeout(LOGIN_TIMEOUT, log_in(&mut stream, &shared.target)).await??;
    if agreed.discovery {
        let session = session::run(stream, address, &shared.target, agreed, std::future::pending());
        return tokio::time::timeout(LOGIN_TIMEOUT, session).await?;
    }
    let key = (!shared.target.exclusive).then_some(port);
    let mut own = SessionSlot::default();
    shared.sessions.send_modify(|sessions| {
        let slot = sessions.entry(key.clone()).or_default();
        (slot.login, slot.users) = (slot.login + 1, slot.users + 1);
        own = slot.clone();
    });
    let mut sessions = shared.sessions.subscribe();
    let _turn = own.turn.lock().await;
    let replaced = async {
        drop(
            sessions.wait_for(|all| all.get(&key).is_none_or(|slot| slot.login != own.login)).await,
        );
    };
    let ended = session::run(stream, address, &shared.target, agreed, replaced).await;
    shared.sessions.send_modify(|sessions| {
        sessions.entry(key).and_modify(|slot| slot.users -= 1);
        sessions.retain(|_, slot| slot.users > 0);
    });
    ended
}

async fn log_in(
    stream: &mut TcpStream,
    target: &IscsiTarget,
) -> io::Result<(SessionParameters, InitiatorPort)> {
    let mut login = Login::new(name(target.id), &target.secret, rand::random());
    loop {
        let request = Pdu::read(stream).await?;
        let (answer, step) = login.answer(&request);
        answer.write(stream).await?;
        match step {
            LoginStep::Continue => {}
            LoginStep::Done(agreed) => return Ok((agreed, login.initiator)),
            LoginStep::Refused(why) => {
                return Err(io::Error::other(format!("login refused: {why}")));
            }
        }
    }
}
