//! The hosts' machines. Each runs the product's agent on the simulated hypervisor.

mod link;
mod observer;

use std::cell::{OnceCell, RefCell};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use outrider_hypervisor::Backend;
use outrider_node::Config;
use outrider_node::agent::{self, Environment};
use outrider_node::metrics::NodeMetrics;
use outrider_node::stream::StreamSources;
use outrider_process::net::network::Network;
use outrider_process::runtime::clock::Clock;
use outrider_process::runtime::tasks::TaskGroup;
use outrider_process::telemetry::observability::Readiness;
use outrider_proto::layout::Layout;
use outrider_proto::role::Role;
use outrider_proto::rpc::{self, agent_up};
use outrider_storage_client::{Limits, StoreClient};
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::{mpsc, watch};
use tokio::task::spawn_local;
use tokio_util::sync::CancellationToken;

use self::link::Link;
use self::observer::Observations;
use super::World;
use super::hypervisor::Host;
use crate::runtime;
use crate::story::GUEST;

/// The process of an agent.
pub(super) struct Agent {
    world: Rc<World>,
    pub(super) host: Arc<Host>,
    /// Set once the process has started.
    pub(super) streams: OnceCell<Arc<StreamSources>>,
    clock: Arc<AgentClock>,
    /// Adds messages to the stream to the leader.
    uplink: RefCell<Option<mpsc::UnboundedSender<rpc::AgentUp>>>,
    seen: Observations,
    stop: CancellationToken,
}

/// The machine's clock. Leases do not age by a skip in which they would have been renewed.
struct AgentClock {
    machine: Arc<dyn Clock>,
    renewed: Mutex<Duration>,
}

impl Clock for AgentClock {
    fn monotonic(&self) -> Duration {
        self.machine.monotonic().saturating_sub(*self.renewed.lock())
    }

    fn unix_millis(&self) -> u64 {
        self.machine.unix_millis()
    }
}

/// The agent's `identity_dir`, `state_dir` and `scratch_dir`. They outlive its process.
pub(super) fn folder(host: &str) -> PathBuf {
    Path::new(runtime::FOLDER_ALIAS).join(host)
}

impl World {
    pub(super) fn start_agent(self: &Rc<Self>, host: &str) {
        if self.agents.borrow().contains_key(host) {
            return;
        }
        std::fs::create_dir_all(folder(host)).expect("created");
        let clock =
            Arc::new(AgentClock { machine: self.clocks.of(host), renewed: Mutex::default() });
        let agent = Rc::new(Agent {
            world: Rc::clone(self),
            host: self.hypervisor_of(host),
            clock,
            streams: OnceCell::new(),
            uplink: RefCell::default(),
            seen: Observations::default(),
            stop: CancellationToken::new(),
        });
        self.agents.borrow_mut().insert(host.to_owned(), Rc::clone(&agent));
        spawn_local(agent.run());
    }

    pub(super) fn hypervisor_of(&self, host: &str) -> Arc<Host> {
        Arc::new(Host {
            name: host.to_owned(),
            started_ms: self.clocks.of(host).unix_millis(),
            vms: Arc::clone(&self.vms),
            claims: Arc::clone(&self.claims),
            recorder: Arc::clone(&self.recorder),
            provider_loaded: Mutex::default(),
            points: Mutex::default(),
        })
    }

    pub(super) fn stop_agent(&self, host: &str) {
        if let Some(agent) = self.agents.borrow_mut().remove(host) {
            agent.stop.cancel();
        }
    }
}

impl Agent {
    /// Stands in for the heartbeats of the time that was skipped.
    pub(super) fn skipped(&self, time: Duration) {
        let heartbeat = agent_up::What::Heartbeat(rpc::Heartbeat {
            beat: self.seen.beat.get(),
            ..Default::default()
        });
        let message = rpc::AgentUp { what: Some(heartbeat) };
        let is_sent =
            self.uplink.borrow().as_ref().is_some_and(|uplink| uplink.send(message).is_ok());
        if is_sent && self.world.network.is_healthy() {
            *self.clock.renewed.lock() += time;
        }
    }

    async fn run(self: Rc<Self>) {
        let (layout, seen) = watch::channel(Layout::default());
        let transport = self.world.storage.transport(&self.host.name, Role::Node);
        let link = Arc::new(Link::start(Rc::clone(&self)));
        let environment = Environment {
            source: match self.host.name.as_str() {
                GUEST => Backend::Source(self.host.clone()),
                _ => Backend::Hypervisor(self.host.clone()),
            },
            coordinator: Arc::clone(&link) as _,
            leader: link,
            storage: StoreClient::over(transport, seen, Limits::default()),
            layout,
            clock: Arc::clone(&self.clock) as _,
            network: Network::default(),
        };
        let agent = agent::Agent::assemble(self.config(), environment, NodeMetrics::default());
        let (agent, tasks) = (agent.expect("the agent starts"), TaskGroup::new(&self.host.name));
        self.streams.get_or_init(|| Arc::clone(&agent.streams));
        let readiness = watch::Sender::new(Readiness::starting());
        self.stop.run_until_cancelled(Box::pin(agent::serve(&agent, &tasks, &readiness))).await;
        tasks.shutdown(Duration::ZERO).await;
    }

    /// Jobs give up within the time of a story.
    fn config(&self) -> Config {
        let (world, host) = (&self.world, &self.host.name);
        let config = json!({
            "name": host, "fabric": world.coordinators.fabric(), "realm": world.vms.realm(host),
            "identity_dir": folder(host), "scratch_dir": folder(host), "coordinators": [],
            "state_dir": folder(host),
            "limits": { "workers": 2, "read_size": "256 KiB", "in_flight": "256 KiB" },
            "jobs": { "storage_timeout": "60s", "vm_wait": "10s" },
        });
        serde_json::from_value(config).expect("a valid configuration")
    }

    /// Runs a task that ends with the process.
    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        spawn_local(self.stop.clone().run_until_cancelled_owned(task));
    }
}
