//! Hosts with their own addresses. Each host is in a network namespace, and a switch in another
//! namespace connects them. This process has one link to the switch. Turning off a host's port at
//! the switch disconnects the host.
//!
//! The namespaces have no names. A watchdog process holds each one, and exits when its standard input
//! closes. So the namespaces and all their interfaces disappear with their owner, however it ends.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::{IpAddr, Ipv4Addr};
use std::process::Command;

use crate::error::{Error, run};
use crate::watchdog::Watchdog;

/// This process's link to the switch.
const UPLINK: &str = "uplink";

/// A network namespace.
#[derive(Debug)]
struct Namespace {
    watchdog: Watchdog,
}

impl Namespace {
    fn new() -> Result<Self, Error> {
        let fail = |source| Error::Start { command: "unshare".to_owned(), source };
        let script = "ip link set lo up && echo up && exec cat >/dev/null";
        let mut shell = Command::new("unshare");
        let (watchdog, line) =
            Watchdog::start(shell.args(["--net", "sh", "-c", script])).map_err(fail)?;
        if line == "up" {
            return Ok(Self { watchdog });
        }
        Err(fail(std::io::Error::other("no network namespace could be made: not permitted here?")))
    }

    /// The command prefix that runs a program inside the namespace, in the same process.
    fn inside(&self) -> Vec<OsString> {
        let place = format!("--net=/proc/{}/ns/net", self.watchdog.id());
        ["nsenter", &place, "--"].map(OsString::from).to_vec()
    }

    fn ip(&self, arguments: &str) -> Result<(), Error> {
        let inside = self.inside();
        let mut command = Command::new(&inside[0]);
        command.args(&inside[1..]).arg("ip").args(arguments.split(' '));
        run(&mut command).map(drop)
    }
}

/// A switch, the hosts connected to it, and this process's own link to it.
#[derive(Debug)]
pub struct Network {
    /// Dropped before the switch. Its interfaces disappear with it, including this process's own.
    hosts: BTreeMap<String, (Namespace, IpAddr)>,
    switch: Namespace,
    /// Address of this process on the network.
    pub outside: IpAddr,
}

impl Network {
    /// Creates a network with these hosts. Its addresses are fixed, so the caller needs
    /// [`outrider_prerequisites::in_network_namespace`].
    ///
    /// # Errors
    /// If namespaces are not permitted here, or `ip` or a similar tool is missing.
    pub fn new(hosts: &[&str]) -> Result<Self, Error> {
        // 198.18.0.0/15 is reserved for network tests.
        let address = |host: u8| IpAddr::V4(Ipv4Addr::new(198, 18, 0, host));
        let switch = Namespace::new()?;
        switch.ip("link add switch type bridge")?;
        switch.ip("link set switch up")?;
        let outside = address(1);
        run(Command::new("ip")
            .args(["link", "add", UPLINK, "type", "veth", "peer", "name", "out"])
            .args(["netns", &switch.watchdog.id().to_string()]))?;
        switch.ip("link set out master switch up")?;
        run(Command::new("ip").args(["address", "add", &format!("{outside}/24"), "dev", UPLINK]))?;
        run(Command::new("ip").args(["link", "set", UPLINK, "up"]))?;
        let mut joined = BTreeMap::new();
        for (place, host) in (2..).zip(hosts) {
            let space = Namespace::new()?;
            let pid = space.watchdog.id();
            switch.ip(&format!("link add port{place} type veth peer name eth0 netns {pid}"))?;
            switch.ip(&format!("link set port{place} master switch up"))?;
            space.ip(&format!("address add {}/24 dev eth0", address(place)))?;
            space.ip("link set eth0 up")?;
            joined.insert((*host).to_owned(), (space, address(place)));
        }
        Ok(Self { hosts: joined, switch, outside })
    }

    fn host(&self, host: &str) -> Result<&(Namespace, IpAddr), Error> {
        let unknown = || Error::Unknown { kind: "host", name: host.to_owned() };
        self.hosts.get(host).ok_or_else(unknown)
    }

    /// A host's address.
    ///
    /// # Errors
    /// [`Error::Unknown`].
    pub fn address(&self, host: &str) -> Result<IpAddr, Error> {
        Ok(self.host(host)?.1)
    }

    /// The command prefix that runs a program on a host.
    ///
    /// # Errors
    /// [`Error::Unknown`].
    pub fn on(&self, host: &str) -> Result<Vec<OsString>, Error> {
        Ok(self.host(host)?.0.inside())
    }

    /// Disconnects a host, or connects it again.
    ///
    /// # Errors
    /// [`Error::Unknown`], or errors of `ip`.
    pub fn cut(&self, host: &str, cut: bool) -> Result<(), Error> {
        let IpAddr::V4(address) = self.address(host)? else { return Ok(()) };
        let state = if cut { "down" } else { "up" };
        self.switch.ip(&format!("link set port{} {state}", address.octets()[3]))
    }

    /// Separates hosts from each other, or connects them again. Each one still reaches all others.
    /// What they send to each other is lost without an error, as on a broken link.
    ///
    /// # Errors
    /// [`Error::Unknown`], or errors of `ip`.
    pub fn part(&self, hosts: &[&str], apart: bool) -> Result<(), Error> {
        let state = if apart { "on" } else { "off" };
        for host in hosts {
            let IpAddr::V4(address) = self.address(host)? else { continue };
            let port = address.octets()[3];
            self.switch.ip(&format!("link set port{port} type bridge_slave isolated {state}"))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reaches(network: &Network, from: &str, to: IpAddr) -> bool {
        let on = network.on(from).expect("a host");
        // Uses the shell's own function, so that no other tool is needed. A reachable host refuses
        // the connection, because nothing listens; an unreachable one does not answer.
        let script = format!("exec 2>&1; timeout 1 bash -c 'exec 3<>/dev/tcp/{to}/9'");
        let said = Command::new(&on[0]).args(&on[1..]).args(["bash", "-c", &script]).output();
        String::from_utf8_lossy(&said.expect("bash").stdout).contains("refused")
    }

    #[test]
    fn hosts_reach_each_other_until_one_is_cut_off_and_nothing_stays() {
        if !outrider_prerequisites::in_network_namespace() {
            return;
        }
        let network = Network::new(&["a", "b"]).expect("a network");
        let b = network.address("b").expect("a host");
        assert!(reaches(&network, "a", b) && reaches(&network, "b", network.outside));
        network.cut("b", true).expect("cut");
        assert!(!reaches(&network, "a", b) && !reaches(&network, "b", network.outside));
        network.cut("b", false).expect("joined");
        assert!(reaches(&network, "a", b));
        network.part(&["a", "b"], true).expect("parted");
        assert!(!reaches(&network, "a", b) && reaches(&network, "b", network.outside));
        network.part(&["a", "b"], false).expect("joined");
        assert!(reaches(&network, "a", b));
        let links = || run(Command::new("ip").args(["-brief", "link"])).expect("listed");
        assert!(links().contains(UPLINK));
        drop(network);
        // The kernel removes a namespace shortly after its last process has exited.
        let began = std::time::Instant::now();
        while links().contains(UPLINK) {
            assert!(began.elapsed().as_secs() < 30, "{}", links());
            std::thread::yield_now();
        }
    }
}
