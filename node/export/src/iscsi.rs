//! An iSCSI target (RFC 7143) for the initiator of this host: one session at a time, CHAP, no digests,
//! error recovery level 0.
//!
//! | file | idea |
//! | --- | --- |
//! | `pdu` | the messages on the wire |
//! | `login` | authentication and negotiation (pure) |
//! | `scsi` | what a command means, and the answers that need no I/O (pure) |
//! | `session` | commands and their data on one connection |

mod login;
mod pdu;
mod scsi;
mod session;
#[cfg(all(test, unix))]
mod tests;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use outrider_disk::DiskError;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;

use self::login::{Login, LoginStep};
use self::pdu::Pdu;

/// The name with which the initiator logs in.
pub const CHAP_USER: &str = "outrider";
/// Most connections at a time. All but one are logging in, or only ask for the target's name.
const MAX_CONNECTIONS: usize = 16;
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

/// A target with its disks as LUN 0, 1 and so on.
pub struct IscsiTarget {
    /// Identifies it. Its name and the serial numbers of its disks contain this.
    pub id: uuid::Uuid,
    /// The CHAP secret.
    pub secret: String,
    /// Its disks.
    pub units: Vec<Arc<dyn LogicalUnit>>,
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
    _accepting: JoinSet<()>,
}

struct TargetState {
    target: IscsiTarget,
    /// Counts logins. A session ends when the next one logs in.
    logins: watch::Sender<u64>,
    /// Held by a session until its last write has ended, so that none overtakes one of the next
    /// session.
    turn: Mutex<()>,
}

/// Serves a target to the connections of `listener`.
pub fn serve(listener: TcpListener, target: IscsiTarget) -> IscsiServer {
    let shared =
        Arc::new(TargetState { target, logins: watch::Sender::new(0), turn: Mutex::new(()) });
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
    IscsiServer { _accepting: accepting }
}

async fn connection(mut stream: TcpStream, shared: Arc<TargetState>) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let address: SocketAddr = stream.local_addr()?;
    let agreed = tokio::time::timeout(LOGIN_TIMEOUT, log_in(&mut stream, &shared.target)).await??;
    if agreed.discovery {
        let session = session::run(stream, address, &shared.target, agreed, std::future::pending());
        return tokio::time::timeout(LOGIN_TIMEOUT, session).await?;
    }
    let mut own = 0;
    shared.logins.send_modify(|count| (*count, own) = (*count + 1, *count + 1));
    let mut logins = shared.logins.subscribe();
    let _turn = shared.turn.lock().await;
    let replaced = async move { drop(logins.wait_for(|count| *count != own).await) };
    session::run(stream, address, &shared.target, agreed, replaced).await
}

async fn log_in(
    stream: &mut TcpStream,
    target: &IscsiTarget,
) -> io::Result<login::SessionParameters> {
    let mut login = Login::new(name(target.id), &target.secret, rand::random());
    loop {
        let request = Pdu::read(stream).await?;
        let (answer, step) = login.answer(&request);
        answer.write(stream).await?;
        match step {
            LoginStep::Continue => {}
            LoginStep::Done(agreed) => return Ok(agreed),
            LoginStep::Refused(why) => {
                return Err(io::Error::other(format!("login refused: {why}")));
            }
        }
    }
}
