//! Connections on the lab's single port: WMI and files of agents, and the control client.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use outrider_wmi::lab::wire::{self, Answer, Ask, Refusal, Reply, Request, Role};
use outrider_wmi::{Object, Value};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{broadcast, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::cluster::Cluster;
use crate::commands;
use crate::config::LabConfig;
use crate::control::{CallRecord, FaultKind};
use crate::error::LabError;
use crate::host_path::{host_path, is_within};
use crate::model::{Event, State};
use crate::virtdisk;
use crate::wmi::methods::{Args, Call};
use crate::wmi::schema;
use crate::wmi::wql::Query;
use crate::wmi::{classes, methods};

/// Error of a provider that is not available yet.
const EPT_S_NOT_REGISTERED: u32 = 1753;
/// Error of a subscription that WMI has dropped.
const WBEM_E_CALL_CANCELLED: u32 = 0x8004_1032;
/// Maximum number of concurrent calls on one connection. Further requests are read when a call
/// ends.
const MAX_IN_FLIGHT: usize = 256;
/// Maximum number of replies in the queue to the socket.
const MAX_QUEUED_REPLIES: usize = 256;
/// How long a closing connection may take to send its last replies.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs the lab until `cancel`, or until a control client stops it. When the lab accepts
/// connections, it sends its address through `ready` and writes it to the configured file.
///
/// # Errors
/// [`LabError::Listen`], [`LabError::Config`], or errors when folders are created.
pub async fn run(
    config: LabConfig,
    cancel: CancellationToken,
    ready: Option<oneshot::Sender<SocketAddr>>,
) -> Result<(), LabError> {
    let cancel = cancel.child_token();
    let addr = config.listen;
    let address_file = config.address_file.clone();
    let cluster = Cluster::new(config, cancel.clone())?;
    let listener =
        TcpListener::bind(addr).await.map_err(|source| LabError::Listen { addr, source })?;
    let bound = listener.local_addr().map_err(|source| LabError::Listen { addr, source })?;
    if let Some(file) = address_file {
        write_address(&file, bound)?;
    }
    tracing::info!(%bound, realm = cluster.config.realm, "the lab listens");
    if let Some(ready) = ready {
        // The receiver may be gone.
        let _ = ready.send(bound);
    }
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            () = cancel.cancelled() => break,
            Some(_) = connections.join_next() => {}
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => {
                    connections.spawn(connection(cluster.clone(), stream));
                }
                Err(e) => tracing::warn!(error = %e, "a connection could not be accepted"),
            },
        }
    }
    // Each connection notices the cancellation itself, and sends the replies that are ready.
    while connections.join_next().await.is_some() {}
    cluster.tasks.close();
    cluster.tasks.wait().await;
    commands::close_all(&cluster).await
}

fn write_address(file: &Path, addr: SocketAddr) -> Result<(), LabError> {
    // Renamed into place, so that a reader never sees a partial file.
    let new = file.with_extension("new");
    std::fs::write(&new, addr.to_string()).map_err(LabError::io("write", &new))?;
    std::fs::rename(&new, file).map_err(LabError::io("write", file))
}

async fn connection(cluster: Arc<Cluster>, stream: TcpStream) {
    if let Err(e) = stream.set_nodelay(true) {
        tracing::debug!(error = %e, "a connection without nodelay");
    }
    let (mut read, write) = stream.into_split();
    let (outgoing, frames) = mpsc::channel(MAX_QUEUED_REPLIES);
    let writer = tokio::spawn(write_frames(write, frames));
    let role = tokio::select! {
        role = hello(&cluster, &mut read, &outgoing) => role,
        () = cluster.cancel.cancelled() => None,
    };
    if let Some(role) = role {
        session(&cluster, read, outgoing, role).await;
    } else {
        drop(outgoing);
    }
    // The writer ends when all senders are gone and everything is sent. A client that does not read
    // is disconnected after the timeout.
    let mut writer = writer;
    if tokio::time::timeout(CLOSE_TIMEOUT, &mut writer).await.is_err() {
        writer.abort();
    }
}

async fn write_frames(mut socket: OwnedWriteHalf, mut frames: mpsc::Receiver<Vec<u8>>) {
    while let Some(frame) = frames.recv().await {
        if wire::write(&mut socket, &frame).await.is_err() {
            return;
        }
    }
}

async fn reply(outgoing: &mpsc::Sender<Vec<u8>>, id: u64, body: Answer) {
    let frame = Reply { id, body }.encode().or_else(|e| {
        let reason = e.to_string();
        let body = Answer::Failed(Refusal::Invalid { what: "the answer".into(), reason });
        Reply { id, body }.encode()
    });
    if let Ok(frame) = frame {
        // This fails only if the client is gone.
        let _ = outgoing.send(frame).await;
    }
}

async fn hello(
    cluster: &Cluster,
    read: &mut OwnedReadHalf,
    outgoing: &mpsc::Sender<Vec<u8>>,
) -> Option<Role> {
    let request: Request = wire::read(read).await.ok().flatten()?;
    let Ask::Hello(role) = request.body else { return None };
    let refusal = match &role {
        Role::Control => None,
        Role::Host(name) | Role::Files(name) => cluster.read(|s| match s.hosts.get(name) {
            None => Some(Refusal::NotFound { namespace: "lab".into(), path: name.clone() }),
            Some(host) if !host.up => Some(Refusal::HostDown(name.clone())),
            Some(_) => None,
        }),
    };
    match refusal {
        Some(refusal) => {
            reply(outgoing, request.id, Answer::Failed(refusal)).await;
            None
        }
        None => {
            reply(outgoing, request.id, Answer::Done).await;
            Some(role)
        }
    }
}

/// The state that all calls of one connection share.
struct Session {
    cluster: Arc<Cluster>,
    role: Role,
    outgoing: mpsc::Sender<Vec<u8>>,
    gone: CancellationToken,
    file: parking_lot::Mutex<Option<u64>>,
}

async fn session(
    cluster: &Arc<Cluster>,
    read: OwnedReadHalf,
    outgoing: mpsc::Sender<Vec<u8>>,
    role: Role,
) {
    let host = match &role {
        Role::Host(name) | Role::Files(name) => Some(name.clone()),
        Role::Control => None,
    };
    let life = host.as_ref().and_then(|name| {
        cluster.change(|s| {
            let host = s.hosts.get_mut(name)?;
            host.connections += 1;
            Some((host.life.clone(), host.wmi.clone()))
        })
    });
    let (life, wmi) = life.unwrap_or_default();
    let speaks_wmi = matches!(role, Role::Host(_));
    let session = Arc::new(Session {
        cluster: cluster.clone(),
        role,
        outgoing,
        gone: CancellationToken::new(),
        file: parking_lot::Mutex::new(None),
    });
    // A separate task reads requests, because cancelling a read would lose a partial frame.
    let (sender, mut requests) = mpsc::channel(1);
    let reader = tokio::spawn(read_requests(read, sender));
    let mut calls = JoinSet::new();
    loop {
        tokio::select! {
            () = cluster.cancel.cancelled() => break,
            () = life.cancelled() => break,
            () = wmi.cancelled(), if speaks_wmi => break,
            Some(_) = calls.join_next() => {}
            request = requests.recv(), if calls.len() < MAX_IN_FLIGHT => match request {
                Some(request) => {
                    let session = session.clone();
                    calls.spawn(async move { session.handle(request).await });
                }
                None => break,
            },
        }
    }
    reader.abort();
    session.gone.cancel();
    session.close_file();
    calls.shutdown().await;
    if let Some(name) = host {
        cluster.change(|s| {
            if let Some(host) = s.hosts.get_mut(&name).filter(|_| !life.is_cancelled()) {
                host.connections = host.connections.saturating_sub(1);
            }
        });
    }
}

async fn real_file(path: String) -> Result<std::path::PathBuf, Refusal> {
    let real = tokio::fs::canonicalize(host_path(&path)).await;
    real.map_err(|_| Refusal::NotFound { namespace: "lab".into(), path })
}

/// A folder in another mount namespace has no canonical path.
async fn real_folder(path: String) -> Result<std::path::PathBuf, Refusal> {
    let folder = host_path(&path);
    match tokio::fs::try_exists(&folder).await {
        Ok(true) => Ok(tokio::fs::canonicalize(&folder).await.unwrap_or(folder)),
        _ => Err(Refusal::NotFound { namespace: "lab".into(), path }),
    }
}

async fn read_requests(mut read: OwnedReadHalf, requests: mpsc::Sender<Request>) {
    loop {
        match wire::read::<Request>(&mut read).await {
            Ok(Some(request)) => {
                if requests.send(request).await.is_err() {
                    return;
                }
            }
            Ok(None) => return,
            Err(e) => {
                tracing::debug!(error = %e, "a connection broke");
                return;
            }
        }
    }
}

impl Session {
    async fn handle(&self, request: Request) {
        let id = request.id;
        let answer = match request.body {
            Ask::Subscribe { namespace, wql } => {
                self.subscribe(id, &namespace, &wql).await;
                return;
            }
            Ask::Control(command) if self.role == Role::Control => {
                let answered = commands::answer(&self.cluster, command).await;
                reply(&self.outgoing, id, Answer::Value(answered.value)).await;
                if answered.end {
                    self.cluster.cancel.cancel();
                }
                return;
            }
            ask => match &self.role {
                Role::Host(host) => self.counted(host, self.ask_or_fail(host, ask).await),
                Role::Files(host) => self.file(host, ask).await,
                Role::Control => Err(methods::invalid("request", "not one of a control client")),
            },
        };
        reply(&self.outgoing, id, answer.unwrap_or_else(Answer::Failed)).await;
    }

    fn counted(&self, host: &str, answer: Result<Answer, Refusal>) -> Result<Answer, Refusal> {
        use std::sync::atomic::Ordering::Relaxed;

        if let Some(load) = self.cluster.read(|s| Some(s.hosts.get(host)?.load.clone())) {
            load.requests.fetch_add(1, Relaxed);
            if let Ok(Answer::Objects(objects)) = &answer {
                load.listed_objects.fetch_add(objects.len() as u64, Relaxed);
            }
        }
        answer
    }

    /// Applies [`FaultKind::RequestFails`] to a request.
    async fn ask_or_fail(&self, host: &str, ask: Ask) -> Result<Answer, Refusal> {
        let is_counted = |kind: &FaultKind| matches!(kind, FaultKind::RequestFails { .. });
        if !self.cluster.read(|s| s.has_fault(None, Some(host), is_counted)) {
            return self.ask(host, ask).await;
        }

        let (method, path, is_change) = match &ask {
            Ask::Exec { method, path, .. } => (method.as_str(), path, !method.starts_with("Get")),
            Ask::Put { path, .. } => ("PutInstance", path, true),
            Ask::Query { wql, .. } => ("ExecQuery", wql, false),
            Ask::Get { path, .. } => ("GetObject", path, false),
            Ask::Associators { assoc_class, .. } => ("Associators", assoc_class, false),
            _ => return self.ask(host, ask).await,
        };
        let (method, path) = (method.to_owned(), path.clone());
        let Some((code, has_effect)) = self.cluster.change(|s| s.count_request(host, is_change))
        else {
            return self.ask(host, ask).await;
        };

        if has_effect {
            // The caller gets neither its result nor its own failure.
            drop(self.ask(host, ask).await);
        }
        let what = format!("{method} of {path}");
        self.cluster.change(|s| {
            let order = s.next();
            s.calls.push_back(CallRecord {
                order,
                host: host.into(),
                method,
                path,
                vm: None,
                code,
            });
        });
        Err(Refusal::Paused { what, code })
    }

    async fn ask(&self, host: &str, ask: Ask) -> Result<Answer, Refusal> {
        let cluster = &self.cluster;
        self.answers(host)?;
        if let Ask::Query { namespace, wql } = &ask
            && namespace == outrider_wmi::NS_CLUSTER
        {
            self.service_runs(host, namespace)?;
            cluster.pause(cluster.change(|s| s.begin_cluster_query(host))).await;
            let fails = |kind: &FaultKind| match kind {
                FaultKind::ClusterFails { class, code } if wql.contains(class) => Some(*code),
                _ => None,
            };
            if let Some(code) = self.cluster.change(|s| s.trigger_fault(None, Some(host), fails)) {
                return Err(Refusal::Paused { what: wql.clone(), code });
            }
        }
        schema::check_request(host, &ask)?;
        if let Ask::Query { wql: read, .. } | Ask::Associators { assoc_class: read, .. } = &ask {
            methods::wait_if_held(cluster, read, None, host, &self.gone).await?;
            let failure = |kind: &FaultKind| match kind {
                FaultKind::QueryFails { containing, code } if read.contains(containing) => {
                    Some(*code)
                }
                _ => None,
            };
            // Every change of the state wakes all waiters, so an ordinary query makes none.
            if cluster.read(|s| s.has_fault(None, Some(host), |kind| failure(kind).is_some()))
                && let Some(code) = cluster.change(|s| s.trigger_fault(None, Some(host), failure))
            {
                return Err(Refusal::Paused { what: read.clone(), code });
            }
        }
        match ask {
            Ask::Query { namespace, wql } => {
                cluster.read(|s| classes::query(s, host, &namespace, &wql)).map(Answer::Objects)
            }
            Ask::Get { namespace, path } => {
                cluster.read(|s| classes::get(s, host, &namespace, &path)).map(Answer::Object)
            }
            Ask::Associators { namespace, path, assoc_class, result_class } => cluster
                .read(|s| {
                    classes::associators(s, host, &namespace, &path, &assoc_class, &result_class)
                })
                .map(|found| Answer::Objects(self.shortened(host, &namespace, &path, found))),
            Ask::Exec { namespace, path, method, args } => {
                let call =
                    Call { host: host.to_owned(), namespace, path, method, args: Args::new(args) };
                methods::exec(cluster, call, &self.gone).await.map(Answer::Object)
            }
            Ask::Put { namespace, path, properties } => {
                methods::put(cluster, host, &namespace, &path, &properties).map(|()| Answer::Done)
            }
            _ => Err(methods::invalid("request", "not one of an agent's WMI")),
        }
    }

    /// Applies [`FaultKind::CheckpointHidesDisk`] to the objects that are associated with `path`.
    fn shortened(
        &self,
        host: &str,
        namespace: &str,
        path: &str,
        mut found: Vec<Object>,
    ) -> Vec<Object> {
        const VIRTUAL_DISK: u64 = 31;
        let hides = |kind: &FaultKind| matches!(kind, FaultKind::CheckpointHidesDisk).then_some(());
        let cluster = &self.cluster;

        if cluster.read(|s| s.has_fault(None, Some(host), |kind| hides(kind).is_some()))
            && let Ok(owner) = cluster.read(|s| classes::get(s, host, namespace, path))
            && owner.str("VirtualSystemType").is_some_and(|kind| kind.contains("Snapshot"))
            && let Some(last) =
                found.iter().rposition(|part| part.u64("ResourceType") == Some(VIRTUAL_DISK))
            && cluster.change(|s| s.trigger_fault(None, Some(host), hides)).is_some()
        {
            found.remove(last);
        }
        found
    }

    async fn file(&self, host: &str, ask: Ask) -> Result<Answer, Refusal> {
        match ask {
            Ask::OpenFile { path } => {
                let real = real_file(path).await?;
                let id = self.cluster.change(|s| s.open_file(host, &real))?;
                Ok(self.use_file(id))
            }
            Ask::ReopenFile { path } => {
                let real = real_file(path).await?;
                let id = self.cluster.change(|s| s.reopen_file(host, &real))?;
                Ok(self.use_file(id))
            }
            Ask::Read { length } => {
                let no_file = || methods::invalid("read", "no file is open on this connection");
                let id = (*self.file_slot()).ok_or_else(no_file)?;
                if length == 0 {
                    return Ok(Answer::Granted(0));
                }
                if let Some(ms) = self.cluster.change(|s| s.read_latency_ms(id)) {
                    self.cluster.pause(ms).await;
                }
                loop {
                    if let Some(code) = self.cluster.change(|s| s.failing_read(id)) {
                        return Err(Refusal::Paused { what: "a read".into(), code });
                    }
                    if let Some(granted) = self.cluster.change(|s| s.grant(id, length)) {
                        return Ok(Answer::Granted(granted));
                    }
                    if self.cluster.read(|s| !s.open_files.contains_key(&id)) {
                        return Err(Refusal::HostDown(host.to_owned()));
                    }
                    self.cluster.until(|s| s.may_ask_again(id).then_some(())).await;
                }
            }
            Ask::Grant { vm, folder } => {
                let folder = real_folder(folder).await?;
                methods::grant(&self.cluster, &vm, &folder).map(|()| Answer::Done)
            }
            Ask::ResetAcl { folder } => {
                let folder = real_folder(folder).await?;
                self.cluster.change(|s| {
                    for (id, _) in s.acls.remove(&folder).unwrap_or_default() {
                        s.vms.entry(id).and_modify(|vm| {
                            vm.rights &= !vm
                                .disks
                                .iter()
                                .flat_map(|it| &it.chain)
                                .any(|it| is_within(it, &folder));
                        });
                    }
                });
                Ok(Answer::Done)
            }
            Ask::Certificates { thumbprints, action } => {
                self.cluster.change(|s| crate::certificates::answer(s, host, &thumbprints, &action))
            }
            Ask::Attach { path } => virtdisk::attach(&self.cluster, host, host_path(&path)).await,
            Ask::Changes { path, id } => {
                virtdisk::changes(&self.cluster, host, &host_path(&path), &id).await
            }
            Ask::CloseFile => {
                self.close_file();
                Ok(Answer::Done)
            }
            _ => Err(methods::invalid("request", "not one of an open file")),
        }
    }

    /// A connection stands for one handle.
    fn use_file(&self, id: u64) -> Answer {
        self.close_file();
        *self.file_slot() = Some(id);
        self.cluster.change(|s| s.generated_start(id)).map_or(Answer::Done, Answer::Generated)
    }

    fn file_slot(&self) -> parking_lot::MutexGuard<'_, Option<u64>> {
        self.file.lock()
    }

    fn close_file(&self) {
        let id = self.file_slot().take();
        if let Some(id) = id {
            self.cluster.change(|s| s.close_file(id));
        }
    }

    /// Fails while a fault makes this host's WMI unavailable.
    fn answers(&self, host: &str) -> Result<(), Refusal> {
        let away = |k: &FaultKind| (*k == FaultKind::WmiAway).then_some(());
        match self.cluster.change(|s| s.trigger_fault(None, Some(host), away)).is_some() {
            true => {
                Err(Refusal::Paused { what: format!("WMI of {host}"), code: EPT_S_NOT_REGISTERED })
            }
            false => Ok(()),
        }
    }

    fn service_runs(&self, host: &str, namespace: &str) -> Result<(), Refusal> {
        let unregistered = |kind: &FaultKind| *kind == FaultKind::ClusterProviderUnregistered;
        if namespace == outrider_wmi::NS_CLUSTER
            && self.cluster.read(|s| s.has_fault(None, Some(host), unregistered))
        {
            return Err(Refusal::NoNamespace(namespace.to_owned()));
        }

        let stopped = |kind: &FaultKind| matches!(kind, FaultKind::ClusterServiceStopped { .. });
        if namespace == outrider_wmi::NS_CLUSTER
            && self.cluster.read(|s| s.has_fault(None, Some(host), stopped))
        {
            return Err(Refusal::Paused { what: namespace.into(), code: EPT_S_NOT_REGISTERED });
        }
        Ok(())
    }

    /// Confirms a subscription and delivers its events until the connection ends.
    async fn subscribe(&self, id: u64, namespace: &str, wql: &str) {
        let Role::Host(host) = &self.role else {
            let refusal = methods::invalid(wql, "only agents subscribe");
            return reply(&self.outgoing, id, Answer::Failed(refusal)).await;
        };
        if let Err(refusal) = self.answers(host).and(self.service_runs(host, namespace)) {
            return reply(&self.outgoing, id, Answer::Failed(refusal)).await;
        }
        let query = match Query::parse(wql) {
            Ok(query) => query,
            Err(e) => {
                let refusal = methods::invalid(wql, &e.to_string());
                return reply(&self.outgoing, id, Answer::Failed(refusal)).await;
            }
        };
        // Subscribed before the confirmation is sent, so that no later event is missed.
        let mut events = self.cluster.events();
        reply(&self.outgoing, id, Answer::Done).await;
        loop {
            let body = match events.recv().await {
                Ok(notice) => match self.heard(host, namespace, &query, &notice) {
                    Some(event) => match self.delivered(host, namespace, event).await {
                        Some(answer) => answer,
                        None => continue,
                    },
                    None => continue,
                },
                Err(broadcast::error::RecvError::Lagged(_)) => Answer::EventsLost,
                Err(broadcast::error::RecvError::Closed) => return,
            };
            let ends = matches!(body, Answer::Failed(_));
            reply(&self.outgoing, id, body).await;
            if ends {
                return;
            }
        }
    }

    /// Applies faults to an event: it may be delayed, lost with or without notice, or end its
    /// subscription.
    async fn delivered(&self, host: &str, namespace: &str, event: Object) -> Option<Answer> {
        let of_cluster = namespace.eq_ignore_ascii_case(outrider_wmi::NS_CLUSTER);
        let held = FaultKind::HoldEvents { cluster: of_cluster };
        let free = |s: &mut State| (!s.has_fault(None, Some(host), |k| *k == held)).then_some(());
        self.cluster.until(free).await;
        self.cluster.change(|s| {
            s.trigger_fault(None, Some(host), |k| match k {
                FaultKind::DropEvents => Some(None),
                FaultKind::OverflowEvents => Some(Some(Answer::EventsLost)),
                FaultKind::EndSubscriptions => Some(Some(Answer::Failed(Refusal::Paused {
                    what: format!("the subscription of {host}"),
                    code: WBEM_E_CALL_CANCELLED,
                }))),
                _ => None,
            })
            .unwrap_or(Some(Answer::Event(event)))
        })
    }

    fn heard(&self, host: &str, namespace: &str, query: &Query, notice: &Event) -> Option<Object> {
        let of_cluster = notice.host.is_none();
        let asked_cluster = namespace.eq_ignore_ascii_case(outrider_wmi::NS_CLUSTER);
        if of_cluster != asked_cluster || notice.host.as_deref().is_some_and(|h| h != host) {
            return None;
        }
        let kind = notice.kind;
        let class = query.class.as_str();
        if !class.eq_ignore_ascii_case(kind)
            && !class.eq_ignore_ascii_case("__InstanceOperationEvent")
        {
            return None;
        }
        let event = Object::new(kind, "")
            .with("TargetInstance", Value::Object(Box::new(notice.target.clone())));
        let event = match &notice.previous {
            Some(previous) => {
                event.with("PreviousInstance", Value::Object(Box::new(previous.clone())))
            }
            None => event,
        };
        query.accepts(&event).then_some(event)
    }
}
