//! A model of the agent that follows its protocol. It is ruder than the real one: it never stops by its
//! own clock, so only the coordinators and the storage nodes fence a stale attempt.

mod jobs;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use outrider_process::runtime::clock::Clock;
use outrider_proto::layout::Layout;
use outrider_proto::role::Role;
use outrider_proto::rpc::agent_client::AgentClient;
use outrider_proto::rpc::{self, agent_down, agent_up};
use outrider_storage_client::{JobTicket, Limits, StoreClient};
use tokio::sync::{mpsc, watch};
use tokio::task::spawn_local;
use tokio::time::{interval, sleep};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_util::sync::CancellationToken;

use super::World;
use super::rpc::method;

const RECONNECT_INTERVAL: Duration = Duration::from_millis(700);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct Agent {
    world: Rc<World>,
    host: String,
    boot_id: u64,
    clock: Arc<dyn Clock>,
    layout: watch::Sender<Layout>,
    storage: StoreClient,
    /// The stream to the leader, and the number of its last heartbeat.
    uplink: RefCell<Option<mpsc::UnboundedSender<rpc::AgentUp>>>,
    beat: Cell<u64>,
    /// The running attempts, by job and lease epoch.
    attempts: RefCell<BTreeMap<(String, u64), (JobTicket, CancellationToken)>>,
    stop: CancellationToken,
}

impl World {
    pub(super) fn start_agent(self: &Rc<Self>, host: &str) {
        if self.agents.borrow().contains_key(host) {
            return;
        }
        let (layout, seen) = watch::channel(Layout::default());
        let agent = Rc::new(Agent {
            world: Rc::clone(self),
            host: host.to_owned(),
            boot_id: rand::random(),
            clock: self.clocks.of(host),
            layout,
            storage: StoreClient::over(
                self.storage.transport(host, Role::Node),
                seen,
                Limits::default(),
            ),
            uplink: RefCell::default(),
            beat: Cell::default(),
            attempts: RefCell::default(),
            stop: CancellationToken::new(),
        });
        self.agents.borrow_mut().insert(host.to_owned(), Rc::clone(&agent));
        spawn_local(agent.stop.clone().run_until_cancelled_owned(async move {
            loop {
                agent.session().await;
                agent.uplink.take();
                sleep(RECONNECT_INTERVAL).await;
            }
        }));
    }

    pub(super) fn stop_agent(&self, host: &str) {
        if let Some(agent) = self.agents.borrow_mut().remove(host) {
            agent.stop.cancel();
            agent.uplink.take();
        }
    }
}

impl Agent {
    /// The message is dropped unless the agent is attached.
    pub(super) fn send(&self, message: agent_up::What) {
        if let Some(uplink) = &*self.uplink.borrow() {
            let _ = uplink.send(rpc::AgentUp { what: Some(message) });
        }
    }

    pub(super) fn heartbeat(&self) {
        self.beat.set(self.beat.get() + 1);
        self.send(agent_up::What::Heartbeat(rpc::Heartbeat { beat: self.beat.get() }));
    }

    async fn session(self: &Rc<Self>) {
        let (world, host) = (&self.world, self.host.as_str());
        let (uplink, up) = mpsc::unbounded_channel();
        self.uplink.replace(Some(uplink));
        self.beat.set(0);
        self.send(agent_up::What::Hello(rpc::Hello {
            host: host.to_owned(),
            realm: world.vms.realm(host).to_owned(),
            hypervisor: world.vms.hypervisor().to_owned(),
            boot_id: self.boot_id,
            renews_tickets: true,
            ..Default::default()
        }));
        self.send(agent_up::What::Inventory(rpc::Inventory {
            vms: world.vms.inventory(host),
            nodes_up: world.vms.cluster(host),
            nodes_down: Vec::new(),
        }));
        let up = UnboundedReceiverStream::new(up);
        let attached = world.attach((Role::Node, host), method!(AgentClient::attach), up).await;
        let Ok(mut down) = attached else { return };
        let mut heartbeats = interval(HEARTBEAT_INTERVAL);
        loop {
            tokio::select! {
                _ = heartbeats.tick() => self.heartbeat(),
                message = down.recv() => match message {
                    Some(Ok(rpc::AgentDown { what: Some(message) })) => self.receive(message),
                    _ => return,
                },
            }
        }
    }

    fn receive(self: &Rc<Self>, message: agent_down::What) {
        use agent_down::What;
        match message {
            What::Welcome(welcome) => self.set_layout(welcome.layout.as_ref()),
            What::Layout(layout) => self.set_layout(Some(&layout)),
            What::Lease(lease) => self.begin(lease),
            What::Renewal(renewal) if !renewal.ticket.is_empty() => {
                if let Some((ticket, _)) =
                    self.attempts.borrow().get(&(renewal.job_id, renewal.lease_epoch))
                {
                    ticket.renew(renewal.ticket);
                }
            }
            What::Ended(rpc::LeaseEnded { job_id, lease_epoch, .. }) => {
                match self.attempts.borrow().get(&(job_id.clone(), lease_epoch)) {
                    Some((_, stop)) => stop.cancel(),
                    None => self
                        .send(agent_up::What::Closed(rpc::SourcesClosed { job_id, lease_epoch })),
                }
            }
            What::Clock(rpc::ClockQuestion { number }) => {
                let unix_ms = self.clock.unix_millis();
                self.send(agent_up::What::Clock(rpc::ClockAnswer { number, unix_ms }));
            }
            What::Survey(rpc::SurveyRequest { number, sought: mut found, .. }) => {
                found.retain(|guid| self.world.vms.knows(&self.host, guid));
                let search =
                    rpc::Search { found, cluster_hosts: self.world.vms.cluster(&self.host) };
                self.send(agent_up::What::Survey(rpc::Survey {
                    number,
                    search: self.world.shape.clustered.then_some(search),
                    ..Default::default()
                }));
            }
            _ => {}
        }
    }

    fn set_layout(&self, layout: Option<&rpc::Layout>) {
        if let Some(layout) = layout {
            self.layout.send_replace(layout.try_into().expect("a valid layout"));
        }
    }

    fn begin(self: &Rc<Self>, lease: rpc::JobLease) {
        self.set_layout(lease.layout.as_ref());
        let id = (lease.job_id.clone(), lease.lease_epoch);
        if let Some((ticket, _)) = self.attempts.borrow().get(&id) {
            return ticket.renew(lease.ticket);
        }
        let (ticket, stop) = (JobTicket::from(lease.ticket.clone()), self.stop.child_token());
        self.attempts.borrow_mut().insert(id.clone(), (ticket.clone(), stop.clone()));
        let agent = Rc::clone(self);
        spawn_local(async move {
            let finished =
                stop.run_until_cancelled(Box::pin(jobs::run(&agent, lease, ticket))).await;
            agent.attempts.borrow_mut().remove(&id);
            if finished != Some(true) {
                agent.send(agent_up::What::Closed(rpc::SourcesClosed {
                    job_id: id.0,
                    lease_epoch: id.1,
                }));
            }
        });
    }
}
