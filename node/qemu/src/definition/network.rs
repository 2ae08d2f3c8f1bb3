//! Adjusts the network adapters of a restored VM in its command line. Pure.

use uuid::Uuid;

/// First number of the hubs for disconnected adapters. QEMU itself uses hub 0.
pub(crate) const FIRST_ISOLATED_HUB: usize = 1000;

/// Gives a copy of a VM its own hardware addresses, so that they do not conflict with the
/// original's.
pub(crate) fn with_own_mac(argument: &str, uuid: Uuid) -> String {
    let mut out = argument.to_owned();
    for mark in ["mac=", "\"mac\":\"", "macaddr="] {
        let Some(at) = out.find(mark).map(|at| at + mark.len()) else { continue };
        let Some(old) = out.get(at..at + 17).map(str::to_owned) else { continue };
        if old
            .bytes()
            .enumerate()
            .all(|(i, b)| if i % 3 == 2 { b == b':' } else { b.is_ascii_hexdigit() })
        {
            let hash = blake3::keyed_hash(
                &blake3::hash(uuid.as_bytes()).into(),
                old.to_lowercase().as_bytes(),
            );
            let b = hash.as_bytes();
            out.replace_range(
                at..at + 17,
                &format!("52:54:00:{:02x}:{:02x}:{:02x}", b[0], b[1], b[2]),
            );
        }
    }
    out
}

/// Connects every adapter to a separate hub: the guest keeps all adapters, but none has a
/// connection.
pub(crate) fn disconnected(argv: &[String]) -> Vec<String> {
    let mut out: Vec<String> = Vec::with_capacity(argv.len());
    let mut hub = FIRST_ISOLATED_HUB;
    let mut arguments = argv.iter().peekable();
    while let Some(argument) = arguments.next() {
        let option = argument.trim_start_matches('-');
        let network = argument.starts_with('-') && matches!(option, "netdev" | "nic" | "net");
        let value = if network { arguments.next() } else { None };
        let Some(value) = value else {
            out.push(argument.clone());
            continue;
        };
        let lone = match option {
            // Adapters of the old syntax are on QEMU's own hub; everything else on it is removed.
            "net" => value.starts_with("nic").then(|| value.clone()),
            "nic" if value == "none" => Some(value.clone()),
            "nic" => Some(format!("hubport,hubid={hub}{}", kept(value, &["id", "model", "mac"]))),
            _ => Some(format!("hubport,hubid={hub}{}", kept(value, &["id"]))),
        };
        hub += 1;
        out.extend(lone.into_iter().flat_map(|value| [argument.clone(), value]));
    }

    // Without any of these options, QEMU adds an adapter and connects it through the host.
    let ends_default = |argument: &String| {
        let option = argument.trim_start_matches('-');
        argument.starts_with('-') && matches!(option, "netdev" | "nic" | "net" | "nodefaults")
    };
    if !out.iter().any(ends_default) {
        let had_default = !argv.iter().any(ends_default);
        out.extend(["-net", if had_default { "nic" } else { "none" }].map(str::to_owned));
    }
    out
}

/// The pairs `,key=value` of these keys, read from an option or from JSON.
fn kept(value: &str, keys: &[&str]) -> String {
    let json = super::options::json_members(value).unwrap_or_default();
    let find = |key: &str| {
        let plain = value.split(',').find_map(|p| p.strip_prefix(key)?.strip_prefix('='));
        json.get(key).map(String::as_str).or(plain).map(|found| format!(",{key}={found}"))
    };
    keys.iter().filter_map(|key| find(key)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disconnected_adapters_stay_and_are_isolated() {
        let made = |line: &str| {
            let argv: Vec<String> = line.split(' ').map(str::to_owned).collect();
            disconnected(&argv).join(" ")
        };
        assert_eq!(
            made(
                "qemu -netdev tap,ifname=tap0,id=n0 -device virtio-net-pci,netdev=n0 -nic user,model=e1000,mac=52:54:00:1:2:3"
            ),
            "qemu -netdev hubport,hubid=1000,id=n0 -device virtio-net-pci,netdev=n0 -nic hubport,hubid=1001,model=e1000,mac=52:54:00:1:2:3"
        );
        assert_eq!(
            made(r#"qemu -netdev {"type":"user","id":"a"} -net nic -net user -nic none -S"#),
            "qemu -netdev hubport,hubid=1000,id=a -net nic -nic none -S"
        );
        assert_eq!(made("qemu -S"), "qemu -S -net nic");
        assert_eq!(made("qemu -net user"), "qemu -net none");
        assert_eq!(made("qemu -nodefaults"), "qemu -nodefaults");
    }
}
