//! The calls of libvirt's API that the agent uses. Numbers are those of `remote_protocol.x` and
//! `libvirt-domain.h`, which libvirt never changes.

pub(crate) mod resources;
mod transit;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use outrider_proto::ids::VmGuid;
use outrider_qemu::wire::{Command, Message};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use self::transit::wait_for_outcome;
use crate::error::LibvirtError;
use crate::rpc::{Connection, Procedure, RpcError, XdrReader, XdrWriter};

/// Sockets of the system's QEMU driver: in its own daemon, and in the monolithic one.
const SOCKETS: [&str; 2] = ["/run/libvirt/virtqemud-sock", "/run/libvirt/libvirt-sock"];
/// How long a call waits for a daemon that restarts.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const RECONNECT_INTERVAL: Duration = Duration::from_millis(100);
/// libvirt logs an error for each connection that ends, so they are kept.
const MAX_IDLE_CONNECTIONS: usize = 8;
const MAX_NETWORKS: u32 = 16_384;

const REMOTE_PROGRAM: u32 = 0x2000_8086;
const QEMU_PROGRAM: u32 = 0x2000_8087;

/// `VIR_ERR_NO_DOMAIN`.
pub(crate) const NO_DOMAIN: u32 = 42;
/// `VIR_ERR_OPERATION_INVALID`, mostly "domain is not running".
pub(crate) const OPERATION_INVALID: u32 = 55;
/// `VIR_ERR_NO_DOMAIN_BACKUP`.
const NO_BACKUP: u32 = 104;

const fn remote(number: u32) -> Procedure {
    Procedure { program: REMOTE_PROGRAM, number }
}

/// The socket of this machine's libvirt, if it has one.
pub(crate) fn find_socket() -> Option<&'static Path> {
    SOCKETS.into_iter().map(Path::new).find(|socket| socket.exists())
}

/// The name of the daemon behind that socket.
pub(crate) fn daemon_name() -> &'static str {
    if find_socket() == Some(Path::new(SOCKETS[0])) { "virtqemud" } else { "libvirtd" }
}

/// Who provides the scratch files of a backup job, as the flags of its call.
#[derive(Debug, Clone, Copy)]
pub(crate) enum BackupScratch {
    /// libvirt creates them, and removes them at the end of the job.
    Create = 0,
    Existing = 1,
}

/// `virDomainState` with its reason, as far as the agent tells them apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DomainState {
    Running,
    Paused,
    /// Paused while its memory is written to a snapshot or a file.
    Saving,
    /// Paused, because a disk could not be read or written.
    IoError,
    /// Being created, or at the switch-over of a migration, on either side.
    InTransit,
    Crashed,
    Off,
    /// Off, with a definition that a migration left behind.
    MigratedAway,
}

impl DomainState {
    pub(crate) fn is_active(self) -> bool {
        !matches!(self, Self::Off | Self::MigratedAway)
    }
}

/// A pool of connections to the system's QEMU driver.
#[derive(Debug, Default)]
pub(crate) struct Client {
    idle: Mutex<Vec<Connection>>,
    calls_begun: AtomicU64,
    calls_ended: AtomicU64,
}

/// Counts a call as ended, also if it is cancelled.
struct CallGuard<'a>(&'a AtomicU64);

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

impl Client {
    /// Opens a connection outside the pool.
    pub(crate) async fn connect() -> Result<Connection, RpcError> {
        const AUTH_POLKIT: u32 = 2;
        let socket = find_socket().unwrap_or(Path::new(SOCKETS[1]));
        let mut connection = Connection::connect(socket).await?;
        let nothing = XdrWriter::default();
        if connection.call(remote(66), &nothing).await?.list(XdrReader::u32)?.contains(&AUTH_POLKIT)
        {
            connection.call(remote(70), &nothing).await?;
        }
        connection.call(remote(1), &nothing.u32(1).string("qemu:///system").u32(0)).await?;
        Ok(connection)
    }

    /// Opens a connection that receives the events of all domains. Each begins with a callback
    /// number and the domain.
    pub(crate) async fn subscribe() -> Result<Connection, RpcError> {
        // Life cycle, device removed, block job, guest agent, device added, job completed, metadata.
        const EVENTS: [u32; 7] = [0, 15, 16, 18, 19, 21, 23];
        let mut connection = Self::connect().await?;
        for event in EVENTS {
            connection.call(remote(316), &XdrWriter::default().u32(event).none()).await?;
        }
        Ok(connection)
    }

    /// Opens a connection that receives the output of a domain's first console.
    pub(crate) async fn open_console(vm: VmGuid) -> Result<Connection, RpcError> {
        let mut connection = Self::connect().await?;
        connection.call(remote(201), &domain(vm).none().u32(0)).await?;
        Ok(connection)
    }

    /// Runs `work`, and counts the calls of this client that overlapped with it.
    pub(crate) async fn overlapping_calls<T>(&self, work: impl Future<Output = T>) -> (T, u64) {
        let ended_before = self.calls_ended.load(Ordering::SeqCst);
        let result = work.await;
        (result, self.calls_begun.load(Ordering::SeqCst) - ended_before)
    }

    pub(crate) async fn capabilities(&self) -> Result<String, LibvirtError> {
        let reply = self.call(remote(7), XdrWriter::default()).await;
        reply.and_then(|mut r| r.string()).map_err(LibvirtError::host("read the capabilities"))
    }

    /// The version as `major * 1_000_000 + minor * 1_000 + release`.
    pub(crate) async fn version(&self) -> Result<u64, LibvirtError> {
        let reply = self.call(remote(157), XdrWriter::default()).await;
        reply.and_then(|mut r| r.u64()).map_err(LibvirtError::host("read the version"))
    }

    /// All memory of the host.
    pub(crate) async fn host_memory_bytes(&self) -> Result<u64, LibvirtError> {
        /// The name of the processor comes first: 32 characters, each in a word of its own.
        const MODEL_BYTES: usize = 128;

        let reply = self.call(remote(6), XdrWriter::default()).await;
        let kib = reply.and_then(|mut info| info.array::<MODEL_BYTES>().and_then(|_| info.u64()));
        Ok(kib.map_err(LibvirtError::host("read the host's memory"))?.saturating_mul(1024))
    }

    /// The names of the active virtual networks.
    pub(crate) async fn networks(&self) -> Result<Vec<String>, LibvirtError> {
        let reply = self.call(remote(38), XdrWriter::default().u32(MAX_NETWORKS)).await;
        let names = reply.and_then(|mut r| r.list(XdrReader::string));
        names.map_err(LibvirtError::host("list the networks"))
    }

    /// The first argument of a call about a storage pool.
    async fn pool(&self, name: &str) -> Result<XdrWriter, RpcError> {
        let mut found = self.call(remote(84), XdrWriter::default().string(name)).await?;
        Ok(XdrWriter::default().string(&found.string()?).uuid(found.array()?))
    }

    pub(crate) async fn refresh_pool(&self, pool: &str) -> Result<(), RpcError> {
        self.call(remote(83), self.pool(pool).await?.u32(0)).await.map(drop)
    }

    pub(crate) async fn volume_path(&self, pool: &str, volume: &str) -> Result<PathBuf, RpcError> {
        let pool = self.pool(pool).await?;
        let mut found = self.call(remote(95), pool.string(volume)).await?;
        let volume = XdrWriter::default().string(&found.string()?).string(&found.string()?);
        Ok(self.call(remote(100), volume.string(&found.string()?)).await?.string()?.into())
    }

    /// All domains, running or not.
    pub(crate) async fn domains(&self) -> Result<Vec<VmGuid>, LibvirtError> {
        let reply = self.call(remote(273), XdrWriter::default().u32(1).u32(0)).await;
        reply.and_then(|mut r| r.list(read_domain)).map_err(LibvirtError::host("list the domains"))
    }

    /// Defines a domain, or replaces the definition with the same name and UUID.
    pub(crate) async fn define(&self, vm: VmGuid, xml: &str) -> Result<(), LibvirtError> {
        let reply = self.call(remote(11), XdrWriter::default().string(xml)).await;
        reply.map(drop).map_err(LibvirtError::domain("define", vm))
    }

    /// Removes a definition with its saved state, UEFI variables and TPM state. Disks stay.
    pub(crate) async fn undefine(&self, vm: VmGuid) -> Result<(), LibvirtError> {
        // Managed save, snapshots' metadata, NVRAM, checkpoints' metadata.
        self.command("undefine", remote(231), vm, |a| a.u32(1 | 2 | 4 | 16)).await
    }

    /// Like [`Self::undefine`], but the file with the UEFI variables stays.
    pub(crate) async fn undefine_keeping_nvram(&self, vm: VmGuid) -> Result<(), LibvirtError> {
        self.command("undefine", remote(231), vm, |a| a.u32(1 | 2 | 8 | 16)).await
    }

    pub(crate) async fn state(&self, vm: VmGuid) -> Result<DomainState, LibvirtError> {
        let read = |r: &mut XdrReader| Ok((r.u32()?, r.u32()?));
        Ok(match self.query("read the state of", remote(212), vm, |a| a.u32(0), read).await? {
            (3, 2 | 11..=13) => DomainState::InTransit,
            (3, 3 | 9) => DomainState::Saving,
            (3, 5) => DomainState::IoError,
            (3, 10) | (6, _) => DomainState::Crashed,
            (3 | 7, _) => DomainState::Paused,
            (5, 4) => DomainState::MigratedAway,
            (5, _) => DomainState::Off,
            _ => DomainState::Running,
        })
    }

    /// Like [`Self::state`], but waits for the outcome of a start or a switch-over. libvirt goes on
    /// with a start when the agent that asked for it has died, and that start may still fail.
    pub(crate) async fn settled_state(&self, vm: VmGuid) -> Result<DomainState, LibvirtError> {
        wait_for_outcome(vm, || self.state(vm)).await
    }

    /// The XML of a domain as it is now.
    pub(crate) async fn xml(&self, vm: VmGuid) -> Result<String, LibvirtError> {
        self.query("read the XML of", remote(14), vm, |a| a.u32(0), XdrReader::string).await
    }

    /// The XML that a domain's next start uses, with passwords.
    pub(crate) async fn inactive_xml(&self, vm: VmGuid) -> Result<String, LibvirtError> {
        self.query("read the XML of", remote(14), vm, |a| a.u32(1 | 2), XdrReader::string).await
    }

    /// The XML of a running domain without what only describes this run, with passwords.
    pub(crate) async fn migratable_xml(&self, vm: VmGuid) -> Result<String, LibvirtError> {
        self.query("read the XML of", remote(14), vm, |a| a.u32(1 | 8), XdrReader::string).await
    }

    pub(crate) async fn has_managed_save(&self, vm: VmGuid) -> Result<bool, LibvirtError> {
        self.query("read the state of", remote(183), vm, |a| a.u32(0), read_flag).await
    }

    pub(crate) async fn remove_managed_save(&self, vm: VmGuid) -> Result<(), LibvirtError> {
        self.command("discard the saved state of", remote(184), vm, |a| a.u32(0)).await
    }

    pub(crate) async fn is_persistent(&self, vm: VmGuid) -> Result<bool, LibvirtError> {
        self.query("read the state of", remote(151), vm, |a| a, read_flag).await
    }

    pub(crate) async fn autostart(&self, vm: VmGuid) -> Result<bool, LibvirtError> {
        self.query("read the autostart setting of", remote(15), vm, |a| a, read_flag).await
    }

    pub(crate) async fn set_autostart(&self, vm: VmGuid, is_on: bool) -> Result<(), LibvirtError> {
        self.command("set autostart of", remote(29), vm, |a| a.u32(is_on.into())).await
    }

    pub(crate) async fn shut_down(&self, vm: VmGuid) -> Result<(), LibvirtError> {
        self.command("shut down", remote(33), vm, |a| a).await
    }

    pub(crate) async fn snapshot_count(&self, vm: VmGuid) -> Result<u32, LibvirtError> {
        self.query("count the snapshots of", remote(187), vm, |a| a.u32(0), XdrReader::u32).await
    }

    pub(crate) async fn start(&self, vm: VmGuid, paused: bool) -> Result<(), LibvirtError> {
        self.command("start", remote(196), vm, |a| a.u32(paused.into())).await
    }

    /// Adds a device to the running domain, to its stored definition, or to both.
    pub(crate) async fn attach_device(
        &self,
        vm: VmGuid,
        xml: &str,
        live: bool,
        stored: bool,
    ) -> Result<(), LibvirtError> {
        self.command("attach a disk to", remote(160), vm, |a| {
            a.string(xml).u32(u32::from(live) | u32::from(stored) << 1)
        })
        .await
    }

    pub(crate) async fn suspend(&self, vm: VmGuid) -> Result<(), LibvirtError> {
        self.command("pause", remote(34), vm, |a| a).await
    }

    pub(crate) async fn resume(&self, vm: VmGuid) -> Result<(), LibvirtError> {
        self.command("resume", remote(28), vm, |a| a).await
    }

    pub(crate) async fn destroy(&self, vm: VmGuid) -> Result<(), LibvirtError> {
        self.command("turn off", remote(12), vm, |a| a).await
    }

    /// Whether a call on the domain is in progress. Never waits for it.
    pub(crate) async fn is_in_call(&self, vm: VmGuid) -> Result<bool, LibvirtError> {
        self.query("read the state of", remote(229), vm, |a| a.u32(0), read_flag).await
    }

    /// Whether a running domain has a job: a migration, save, dump, snapshot or backup.
    pub(crate) async fn has_job(&self, vm: VmGuid) -> Result<bool, LibvirtError> {
        self.query("read the job of", remote(163), vm, |a| a, read_flag).await
    }

    /// Aborts the domain's job, whichever it is.
    pub(crate) async fn abort_job(&self, vm: VmGuid) -> Result<(), LibvirtError> {
        self.command("end the backup job of", remote(164), vm, |a| a).await
    }

    pub(crate) async fn begin_backup(
        &self,
        vm: VmGuid,
        xml: &str,
        scratch: BackupScratch,
    ) -> Result<(), LibvirtError> {
        let flags = scratch as u32;
        self.command("begin a backup job for", remote(421), vm, |a| a.string(xml).none().u32(flags))
            .await
    }

    /// The XML of the domain's backup job. `None` if it has none, or does not run here.
    pub(crate) async fn backup_xml(&self, vm: VmGuid) -> Result<Option<String>, LibvirtError> {
        let action = "read the backup job of";
        match self.query(action, remote(422), vm, |a| a.u32(0), XdrReader::string).await {
            Err(e) if matches!(e.code(), Some(NO_BACKUP | NO_DOMAIN | OPERATION_INVALID)) => {
                Ok(None)
            }
            xml => xml.map(Some),
        }
    }

    pub(crate) async fn freeze(&self, vm: VmGuid) -> Result<(), LibvirtError> {
        self.command("freeze", remote(335), vm, |a| a.none().u32(0)).await
    }

    /// Returns the number of file systems that were frozen.
    pub(crate) async fn thaw(&self, vm: VmGuid) -> Result<u32, LibvirtError> {
        self.query("thaw", remote(336), vm, |a| a.none().u32(0), XdrReader::u32).await
    }

    /// Asks the guest agent for the time, because libvirt's API has no ping.
    pub(crate) async fn ping_guest(&self, vm: VmGuid) -> Result<(), LibvirtError> {
        self.command("reach the guest agent of", remote(337), vm, |a| a.u32(0)).await
    }

    pub(crate) async fn block_pull(&self, vm: VmGuid, target: &str) -> Result<(), LibvirtError> {
        self.command("fill a disk of", remote(240), vm, |a| a.string(target).u64(0).u32(0)).await
    }

    /// The bytes that a disk's block job still has to process; `None` without a job.
    pub(crate) async fn block_job_remaining(
        &self,
        vm: VmGuid,
        target: &str,
    ) -> Result<Option<u64>, LibvirtError> {
        let read = |r: &mut XdrReader| {
            let (found, _kind, _bandwidth) = (read_flag(r)?, r.u32()?, r.u64()?);
            let (done, total) = (r.u64()?, r.u64()?);
            Ok(found.then_some(total.saturating_sub(done)))
        };
        let arguments = |a: XdrWriter| a.string(target).u32(0);
        self.query("read a block job of", remote(238), vm, arguments, read).await
    }

    /// Executes a command in the domain's QEMU monitor, for what libvirt's API lacks.
    pub(crate) async fn qmp<R: DeserializeOwned>(
        &self,
        vm: VmGuid,
        command: Command<R>,
    ) -> Result<R, LibvirtError> {
        let (request, command) = (command.passthrough(), command.name);
        let procedure = Procedure { program: QEMU_PROGRAM, number: 1 };
        let arguments = |a: XdrWriter| a.string(&request).u32(0);
        let reply = self.query("query the QEMU of", procedure, vm, arguments, XdrReader::string);
        let reply = Message::parse(reply.await?).and_then(Message::reply);
        reply.map_err(|error| LibvirtError::Monitor { vm, command, reason: error.to_string() })
    }

    async fn command(
        &self,
        action: &'static str,
        procedure: Procedure,
        vm: VmGuid,
        arguments: impl FnOnce(XdrWriter) -> XdrWriter,
    ) -> Result<(), LibvirtError> {
        let reply = self.call(procedure, arguments(domain(vm))).await;
        reply.map(drop).map_err(LibvirtError::domain(action, vm))
    }

    /// A call that can be repeated. It is, if the daemon ends in the middle of it.
    async fn query<T>(
        &self,
        action: &'static str,
        procedure: Procedure,
        vm: VmGuid,
        arguments: impl Fn(XdrWriter) -> XdrWriter,
        read: impl FnOnce(&mut XdrReader) -> Result<T, RpcError>,
    ) -> Result<T, LibvirtError> {
        let reply = match self.call(procedure, arguments(domain(vm))).await {
            Err(RpcError::Disconnected(_)) => self.call(procedure, arguments(domain(vm))).await,
            reply => reply,
        };
        reply.and_then(|mut reply| read(&mut reply)).map_err(LibvirtError::domain(action, vm))
    }

    async fn call(
        &self,
        procedure: Procedure,
        arguments: XdrWriter,
    ) -> Result<XdrReader, RpcError> {
        self.calls_begun.fetch_add(1, Ordering::SeqCst);
        let _guard = CallGuard(&self.calls_ended);
        let mut connection = self.connection().await?;
        let reply = connection.call(procedure, &arguments).await;
        let mut idle = self.idle.lock();
        if matches!(reply, Ok(_) | Err(RpcError::Refused { .. }))
            && idle.len() < MAX_IDLE_CONNECTIONS
        {
            idle.push(connection);
        }
        reply
    }

    async fn connection(&self) -> Result<Connection, RpcError> {
        if let Some(idle) = std::iter::from_fn(|| self.idle.lock().pop()).find(Connection::is_open)
        {
            return Ok(idle);
        }
        let deadline = Instant::now() + RECONNECT_TIMEOUT;
        loop {
            match Self::connect().await {
                Err(e) if e.code().is_none() && Instant::now() < deadline => {
                    tokio::time::sleep(RECONNECT_INTERVAL).await;
                }
                connected => return connected,
            }
        }
    }
}

/// A domain as the first argument. The daemon looks it up by its UUID alone.
fn domain(vm: VmGuid) -> XdrWriter {
    XdrWriter::default().string(&vm.to_string()).uuid(vm.0.into_bytes()).u32(u32::MAX)
}

pub(crate) fn read_domain(reader: &mut XdrReader) -> Result<VmGuid, RpcError> {
    let (_name, uuid, _id) = (reader.string()?, reader.array()?, reader.u32()?);
    Ok(VmGuid(uuid::Uuid::from_bytes(uuid)))
}

fn read_flag(reader: &mut XdrReader) -> Result<bool, RpcError> {
    Ok(reader.u32()? != 0)
}
