//! A fabric with libvirt hosts that share their images, beside a simulated Hyper-V host.

use std::path::{Path, PathBuf};

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_proto::role::Role;
use outrider_proto::time::DAY;
use outrider_qemulab::{Installation, Network};
use outrider_tests::binary::Program;
use outrider_tests::config::{ConfigWriter, QemuHost};
use outrider_tests::fabric::MIB;
use outrider_tests::operator::Operator;
use outrider_tests::process::Process;
use outrider_tests::{Fabric, Plan, eventually};

use super::daemon::{Daemon, IMAGES};

/// A read rate at which a backup takes several seconds, so that tests can act while it runs.
pub(crate) const SLOW: &str = "max_read_rate = \"4 MiB\"";
pub(crate) const HOSTS: [&str; 2] = ["kvm1", "kvm2"];

pub(crate) struct LibvirtFabric {
    pub(crate) agents: Vec<Process>,
    pub(crate) hosts: Vec<Daemon>,
    pub(crate) installation: Installation,
    /// Connects the agents to the rest of the fabric, unless all use loopback.
    pub(crate) network: Option<Network>,
    // Dropped last, because it holds the folder.
    pub(crate) fabric: Fabric,
}

impl LibvirtFabric {
    /// `settings` are those of `[qemu]`. `None` if the test is skipped.
    pub(crate) async fn start(hosts: usize, settings: &str) -> Option<Self> {
        Self::start_with(Plan::default(), hosts, settings).await
    }

    pub(crate) async fn start_with(plan: Plan, hosts: usize, settings: &str) -> Option<Self> {
        Self::start_on(plan, hosts, settings, || None).await
    }

    /// Two hosts whose agents have network namespaces of their own. `None` if the test is to
    /// return: see [`outrider_prerequisites::in_network_namespace`].
    pub(crate) async fn start_apart() -> Option<Self> {
        if !Daemon::is_possible() || !outrider_prerequisites::in_network_namespace() {
            return None;
        }
        Self::start_on(Plan::default(), 2, "", || Some(Network::new(&HOSTS).expect("a network")))
            .await
    }

    async fn start_on(
        plan: Plan,
        hosts: usize,
        settings: &str,
        network: fn() -> Option<Network>,
    ) -> Option<Self> {
        let installation = Installation::for_test().filter(|_| Daemon::is_possible())?;
        let network = network();
        let address = network.as_ref().map_or(plan.address, |it| it.outside);
        let fabric = Fabric::start(Plan { hosts: vec!["hyperv".into()], address, ..plan }).await;
        let mut this =
            Self { agents: Vec::new(), hosts: Vec::new(), installation, network, fabric };
        std::fs::create_dir(this.image("")).expect("a folder");
        for name in &HOSTS[..hosts] {
            let (fabric, config) = (&this.fabric, this.agent_config(name, "libvirt", settings));
            let daemon = Daemon::start(&fabric.dir().join(name), &this.image(""), name).await;
            let identity = fabric.ca.issue(Role::Node, name, DAY).expect("issued");
            identity.save(&fabric.identity(Role::Node, name)).expect("saved");
            let on_network = this.network.as_ref().map(|it| it.on(name).expect("a host"));
            let program = Program::native()
                .behind([on_network.unwrap_or_default(), daemon.runner()].concat());
            let mut agent = Process::start_with(program, "node", name, fabric.dir(), &config);
            agent.ready().await;
            this.hosts.push(daemon);
            this.agents.push(agent);
            this.fabric.plan.hosts.push((*name).to_owned());
        }
        this.fabric.settled().await;
        Some(this)
    }

    pub(crate) fn agent_config(&self, host: &str, hypervisor: &str, settings: &str) -> String {
        let Fabric { plan, ca, addresses, .. } = &self.fabric;
        let ground = ConfigWriter {
            plan,
            fabric: ca.fabric(),
            dir: self.fabric.dir(),
            coordinators: addresses,
            realm: "kvm",
        };
        let sockets = Path::new(IMAGES).join("sockets");
        let config = ground.node_with_qemu(
            host,
            &QemuHost { sockets: &sockets, images: IMAGES.as_ref(), more: settings },
        );
        config.replace("hypervisor = \"qemu\"", &format!("hypervisor = {hypervisor:?}"))
    }

    pub(crate) fn operator(&self) -> &Operator {
        &self.fabric.operator
    }

    /// A file of the hosts' image folder, as the test sees it. `name` may be the hosts' path of it.
    pub(crate) fn image(&self, name: &str) -> PathBuf {
        self.fabric
            .dir()
            .join("images")
            .join(name.trim_start_matches(IMAGES).trim_start_matches('/'))
    }

    /// Creates a folder in the image folder in which QEMU may create sockets.
    pub(crate) fn socket_folder(&self, name: &str) -> String {
        let folder = format!("{IMAGES}/{name}");
        self.hosts[0].run(&["mkdir", "-p", "-m", "777", &folder]);
        folder
    }

    /// Waits until the coordinators have the VM on this host, in this state.
    pub(crate) async fn known(&self, name: &str, host: usize, state: &str) -> api::Vm {
        eventually(&format!("{name} is {state} on {}", HOSTS[host]), async || {
            let vm = self.operator().vm(name).await.map_err(|e| e.to_string())?;
            if vm.host == HOSTS[host] && vm.state == state {
                Ok(vm)
            } else {
                Err(format!("{vm:?}"))
            }
        })
        .await
    }

    /// Starts a full backup, and waits until it has read some data.
    pub(crate) async fn in_mid_backup(&self, vm: &str) -> api::Job {
        let job = self.operator().backup(vm, BackupKind::Full).await;
        eventually("the backup reads", async || {
            let now = self.operator().job(&job.job_id).await.map_err(|e| e.to_string())?;
            assert_eq!(now.ended_unix_ms, 0, "it was to last: {now:?}");
            if now.stats.unwrap_or_default().read_bytes >= MIB {
                Ok(now)
            } else {
                Err(format!("{now:?}"))
            }
        })
        .await
    }

    /// Runs a command line that must succeed, and returns all its output. `_` stands for a space
    /// within an argument.
    pub(crate) fn outrider(&self, arguments: &str) -> String {
        let arguments: Vec<String> =
            arguments.split_whitespace().map(|word| word.replace('_', " ")).collect();
        let outcome =
            self.operator().cli(&arguments.iter().map(String::as_str).collect::<Vec<_>>());
        assert_eq!(outcome.code, Some(0), "{arguments:?}: {outcome:?}");
        outcome.stdout + &outcome.stderr
    }

    /// Exports a point with raw disks into a new folder.
    pub(crate) fn export(&self, point: &str) -> PathBuf {
        let folder = self.fabric.dir().join(format!("export-{point}"));
        let to = folder.to_str().expect("UTF-8");
        let export = ["export", "--point", point, "--to", to, "--format", "raw", "--decrypt"];
        let outcome = self.operator().cli(&export);
        assert_eq!(outcome.code, Some(0), "{outcome:?}");
        folder
    }
}
