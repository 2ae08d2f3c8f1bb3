//! A second simulated cluster in the same fabric.

use outrider_lab::LabControl;
use outrider_proto::role::Role;
use outrider_proto::time::DAY;

use crate::Plan;
use crate::config::ConfigWriter;
use crate::fabric::{Fabric, identity_dir, only_address};
use crate::process::Process;

/// A cluster of one host. Its first VM has the same GUID as the first VM of the other cluster if
/// both have the same name.
pub struct SecondCluster {
    /// Control of the second cluster.
    pub lab: LabControl,
    /// The agent on its host.
    pub agent: Process,
    // Keeps the process running.
    _lab: Process,
}

impl Fabric {
    /// Starts a second cluster, and waits until its host is up.
    pub async fn second_cluster(&self, realm: &str, host: &str) -> SecondCluster {
        let place = identity_dir(self.dir(), Role::Node, host);
        self.ca.issue(Role::Node, host, DAY).expect("issued").save(&place).expect("saved");
        let plan = Plan { hosts: vec![host.to_owned()], unmanned: vec![], ..self.plan.clone() };
        let dir = self.dir().join(realm);
        std::fs::create_dir_all(&dir).expect("made");
        let fabric = self.ca.fabric();
        let of =
            |dir| ConfigWriter { plan: &plan, fabric, dir, coordinators: &self.addresses, realm };
        let mut process = Process::start("lab", realm, self.dir(), &of(&dir).lab());
        let address = only_address(&mut process).await;
        let lab = LabControl::connect(address).await.expect("the lab answers");
        let config = of(self.dir()).node(host, address);
        let mut agent = Process::start("node", host, self.dir(), &config);
        agent.ready().await;
        self.operator.host_is(host, "up").await;
        SecondCluster { lab, agent, _lab: process }
    }
}
