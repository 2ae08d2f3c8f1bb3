//! The shared state. Changes happen under one lock, wake the tasks that wait for a condition, and
//! send events to subscribers.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{broadcast, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use uuid::Uuid;

use crate::config::LabConfig;
use crate::error::LabError;
use crate::model::{Event, Host, MODIFIED, State};
use crate::vm::guest::SeededRng;
use crate::vm::hardware::HostResources;
use crate::wmi::classes;

/// Number of events kept for slow subscribers. If there are more, subscribers are notified of the
/// loss.
const EVENT_BACKLOG: usize = 1024;

/// The simulated cluster.
pub(crate) struct Cluster {
    pub(crate) config: LabConfig,
    state: Mutex<State>,
    changed: watch::Sender<u64>,
    events: broadcast::Sender<Arc<Event>>,
    /// All tasks of the lab, which are joined when it stops.
    pub(crate) tasks: TaskTracker,
    pub(crate) cancel: CancellationToken,
}

impl Cluster {
    pub(crate) fn new(
        mut config: LabConfig,
        cancel: CancellationToken,
    ) -> Result<Arc<Self>, LabError> {
        if config.hosts.is_empty() || config.csvs.is_empty() {
            return Err(LabError::Config("at least one host and one CSV are needed".into()));
        }
        for folder in config.csvs.iter().map(|c| &c.path).chain([&config.truth.dir]) {
            std::fs::create_dir_all(folder).map_err(LabError::io("make the folder", folder))?;
        }
        // Symbolic links are resolved, because agents use the paths of the parents that they find
        // in files.
        for csv in &mut config.csvs {
            csv.path = csv.path.canonicalize().map_err(LabError::io("find", &csv.path))?;
        }
        let hosts = config.hosts.iter().enumerate().map(|(position, name)| {
            let mut resources = HostResources::of(name);
            resources.vary(name, position);
            let host = Host {
                up: true,
                paused: false,
                drain_status: 0,
                // Early enough that any later start of the host differs clearly.
                started: now().saturating_sub(3600),
                connections: 0,
                life: CancellationToken::new(),
                wmi: CancellationToken::new(),
                resources,
                cluster_queries: 0,
                load: Default::default(),
                initiator: Default::default(),
            };
            (name.clone(), host)
        });
        let state = State {
            realm: config.realm.clone(),
            hosts: hosts.collect(),
            csvs: config.csvs.clone(),
            vms: Default::default(),
            planned: Default::default(),
            roles_without_vm: Default::default(),
            affinity_rules: Default::default(),
            group_sets: Default::default(),
            jobs: Default::default(),
            checkpoint_on_migration: config.checkpoint_on_migration,
            faults: Vec::new(),
            holds: Vec::new(),
            gates: Vec::new(),
            open_files: Default::default(),
            paused_reads: Default::default(),
            bytes_read: Default::default(),
            calls: Default::default(),
            truth: Vec::new(),
            rng: SeededRng::new(config.seed),
            counter: 0,
            outbox: Vec::new(),
            shape: Default::default(),
            strict: config.strict,
            acls: Default::default(),
        };
        Ok(Arc::new(Self {
            config,
            state: Mutex::new(state),
            changed: watch::Sender::new(0),
            events: broadcast::Sender::new(EVENT_BACKLOG),
            tasks: TaskTracker::new(),
            cancel,
        }))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Reads the state.
    pub(crate) fn read<R>(&self, look: impl FnOnce(&State) -> R) -> R {
        look(&self.lock())
    }

    /// Changes the state, and then wakes the tasks that wait for a condition. Events are sent in
    /// the order of the changes.
    pub(crate) fn change<R>(&self, change: impl FnOnce(&mut State) -> R) -> R {
        let mut state = self.lock();
        let result = change(&mut state);
        self.announce(state);
        result
    }

    fn announce(&self, mut state: MutexGuard<'_, State>) {
        for notice in std::mem::take(&mut state.outbox) {
            // There may be no subscriber.
            let _ = self.events.send(Arc::new(notice));
        }
        drop(state);
        self.changed.send_modify(|n| *n += 1);
    }

    /// Waits until `look` returns a value. It is called again after every change.
    pub(crate) async fn until<R>(&self, mut look: impl FnMut(&mut State) -> Option<R>) -> R {
        let mut changes = self.changed.subscribe();
        loop {
            changes.mark_unchanged();
            if let Some(found) = look(&mut self.lock()) {
                return found;
            }
            if changes.changed().await.is_err() {
                // The sender exists as long as `self`.
                std::future::pending::<()>().await;
            }
        }
    }

    pub(crate) fn events(&self) -> broadcast::Receiver<Arc<Event>> {
        self.events.subscribe()
    }

    /// Changes a VM and notifies the subscribers of its host.
    pub(crate) fn change_vm<R>(
        &self,
        id: Uuid,
        change: impl FnOnce(&mut crate::model::Vm) -> R,
    ) -> Result<R, LabError> {
        self.change(|state| {
            let result = change(state.vm_mut(id)?);
            state.announce_vm(id);
            Ok(result)
        })
    }

    /// Runs work that blocks on disks and locks, in a thread for that.
    pub(crate) async fn blocking<R: Send + 'static>(
        &self,
        work: impl FnOnce() -> R + Send + 'static,
    ) -> Result<R, LabError> {
        // Boxed, so that tokio's task is compiled once for each type of result.
        let work: Box<dyn FnOnce() -> R + Send> = Box::new(work);
        tokio::task::spawn_blocking(work).await.map_err(|_| LabError::Ending)
    }

    pub(crate) async fn pause(&self, ms: u64) {
        tokio::time::sleep(Duration::from_millis(ms)).await;
    }
}

impl State {
    /// The name of a host in the cluster.
    pub(crate) fn node_name<'a>(&'a self, host: &'a str) -> &'a str {
        self.hosts.get(host).and_then(|it| it.resources.node_name.as_deref()).unwrap_or(host)
    }

    /// Notifies the subscribers of the VM's host that the VM has changed.
    pub(crate) fn announce_vm(&mut self, id: Uuid) {
        if let Some(vm) = self.vms.get(&id) {
            let (host, target) = (vm.host.clone(), classes::computer_system(vm));
            self.notify(Some(&host), MODIFIED, target, None);
        }
    }
}

/// Seconds since 1970, for creation times.
pub(crate) fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_secs())
}
