//! Checks whether a VM without a network accepts connections on a TCP port.
//!
//! For the time of the check, QEMU's own IP stack joins the hub of the VM's first adapter. It offers an
//! address by DHCP, forwards one port of the host's loopback to the guest, and lets nothing out.

use std::net::Ipv4Addr;
use std::time::Duration;

use outrider_hypervisor::BootEvidence;
use outrider_proto::model::GuestPort;
use tokio::net::TcpStream;
use tokio::time::Instant;

use crate::inventory::machine::Machine;
use crate::monitor::commands::{self, Netdev, PortForward};
use crate::monitor::qmp::QmpError;

const NETDEV_ID: &str = "outrider-probe";
const HUB_PORT_ID: &str = "outrider-probe-plug";
/// The address that a guest gets by DHCP.
const GUEST_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 15);
/// How long a connection may take. QEMU would repeat it only after ever longer pauses.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) struct PortProbe {
    guest: GuestPort,
    /// The port of the host that leads to the guest.
    forwarded: u16,
    connection: Option<(TcpStream, Instant)>,
}

impl PortProbe {
    /// # Errors
    /// Why the port cannot be checked.
    pub(crate) async fn plug_in(machine: &Machine, guest: GuestPort) -> Result<Self, String> {
        // An earlier attempt may have left it.
        unplug(machine).await;
        let plugged = async {
            let Some(hub) = first_hub(&monitor(machine, "info network").await?) else {
                return Ok(None);
            };
            machine.qmp.execute(commands::netdev_add(NETDEV_ID, stack(guest))).await?;
            let plug = Netdev::Hubport { hubid: hub, netdev: NETDEV_ID };
            machine.qmp.execute(commands::netdev_add(HUB_PORT_ID, plug)).await?;
            Ok::<_, QmpError>(
                sockets(&monitor(machine, "info usernet").await?, "HOST_FORWARD").next(),
            )
        };
        match plugged.await.map_err(|error| error.to_string())? {
            Some((forwarded, _)) => Ok(Self { guest, forwarded, connection: None }),
            None => Err("it has no adapter that is disconnected".into()),
        }
    }

    /// Whether the guest has accepted the last connection. Begins another one if it is time.
    pub(crate) async fn sign(&mut self, machine: &Machine) -> Option<BootEvidence> {
        if self.connection.as_ref().is_none_or(|(_, begun)| begun.elapsed() > CONNECT_TIMEOUT) {
            let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, self.forwarded)).await;
            self.connection = stream.ok().map(|stream| (stream, Instant::now()));
        }
        // QEMU accepts every connection of the host, so only its own table shows the guest's answer.
        let table = monitor(machine, "info usernet").await.unwrap_or_default();
        let states = ["ESTABLISHED", "CLOSE_WAIT"].into_iter();
        let mut ports = states.flat_map(|state| sockets(&table, state)).map(|(_, port)| port);
        ports.find(|port| *port == self.guest.port).map(BootEvidence::Port)
    }

    pub(crate) fn missing_evidence(&self) -> String {
        let GuestPort { address, port } = self.guest;
        match address {
            Some(address) => format!("it accepted no connection to {address}:{port}"),
            None => format!(
                "it accepted no connection to port {port} (if its address is static, name that, too)"
            ),
        }
    }
}

pub(crate) async fn unplug(machine: &Machine) {
    for id in [HUB_PORT_ID, NETDEV_ID] {
        // Fails if it is not there.
        let _ = machine.qmp.execute(commands::netdev_del(id)).await;
    }
}

async fn monitor(machine: &Machine, line: &str) -> Result<String, QmpError> {
    machine.qmp.execute(commands::human_monitor_command(line)).await
}

/// The stack takes its addresses from the guest's block of eight, which is inside of any usual subnet.
fn stack(guest: GuestPort) -> Netdev {
    let address = guest.address.unwrap_or(GUEST_ADDRESS);
    let near = |last: u32| Ipv4Addr::from_bits(address.to_bits() & !7 | last);
    let mut free = (1..7).map(near).filter(|other| *other != address);
    Netdev::User {
        restrict: true,
        ipv4: true,
        ipv6: false,
        net: format!("{}/24", Ipv4Addr::from_bits(address.to_bits() & !0xff)),
        host: free.next(),
        dns: free.next(),
        dhcpstart: address,
        hostfwd: [PortForward { str: format!("tcp:127.0.0.1:0-{address}:{}", guest.port) }],
    }
}

/// The first hub of a disconnected adapter in the output of `info network`.
fn first_hub(text: &str) -> Option<usize> {
    let hubs = text.lines().filter_map(|line| line.trim().strip_prefix("hub ")?.parse().ok());
    hubs.filter(|hub| *hub >= crate::definition::network::FIRST_ISOLATED_HUB).min()
}

/// The ports of host and guest of the stack's TCP sockets in a state, from `info usernet`.
fn sockets<'a>(table: &'a str, state: &'a str) -> impl Iterator<Item = (u16, u16)> + 'a {
    let own = table.split("Hub ").filter(|part| part.contains(&format!("({NETDEV_ID})")));
    own.flat_map(str::lines).filter_map(move |line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [kind, _, _, host, _, guest, ..] = fields[..] else { return None };
        (kind == format!("TCP[{state}]")).then_some((host.parse().ok()?, guest.parse().ok()?))
    })
}
