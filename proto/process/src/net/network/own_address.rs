//! The address at which other machines can most likely reach this one.

use std::net::IpAddr;

use if_addrs::Interface;

/// The address on the network with the default route, or else the first address that other machines
/// can reach. `None` if there is no such address.
#[must_use]
pub fn own_address() -> Option<IpAddr> {
    let routes = std::fs::read_to_string("/proc/net/route").unwrap_or_default();
    choose(&if_addrs::get_if_addrs().unwrap_or_default(), default_interface(&routes))
}

/// The interface of the default route in Linux' routing table, which other systems do not have.
fn default_interface(routes: &str) -> Option<&str> {
    routes.lines().skip(1).find_map(|line| {
        let mut fields = line.split_whitespace();
        let interface = fields.next()?;
        (fields.next()? == "00000000").then_some(interface)
    })
}

fn choose(interfaces: &[Interface], preferred: Option<&str>) -> Option<IpAddr> {
    let reachable = |interface: &&Interface| match interface.ip() {
        IpAddr::V4(ip) => !ip.is_loopback() && !ip.is_link_local(),
        IpAddr::V6(ip) => !ip.is_loopback() && !ip.is_unicast_link_local(),
    };
    let mut found: Vec<&Interface> = interfaces.iter().filter(reachable).collect();
    found.sort_by_key(|i| (preferred != Some(i.name.as_str()), i.ip().is_ipv6()));
    found.first().map(|interface| interface.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUTES: &str = "Iface\tDestination\tGateway\tFlags\n\
                          docker0\t000011AC\t00000000\t0001\n\
                          eth0\t00000000\t0100000A\t0003\n";

    #[test]
    fn the_default_route_names_the_interface() {
        assert_eq!(default_interface(ROUTES), Some("eth0"));
        assert_eq!(default_interface(""), None);
    }

    #[test]
    fn an_address_that_others_cannot_reach_is_never_chosen() {
        if let Some(own) = own_address() {
            assert!(!own.is_loopback(), "{own}");
        }
        assert_eq!(choose(&[], Some("eth0")), None);
    }
}
