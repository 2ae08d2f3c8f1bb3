//! The configuration file that an installation writes. It is written once; afterwards only the
//! operator changes it.

use std::fmt::Write as _;
use std::net::SocketAddr;

use outrider_setup::config::quoted;

use crate::paths::InstallPaths;

/// Properties of the host that go into its configuration.
#[derive(Debug, Clone)]
pub(crate) struct HostSettings<'a> {
    pub(crate) name: &'a str,
    pub(crate) fabric: &'a str,
    pub(crate) realm: &'a str,
    pub(crate) coordinators: &'a [String],
    pub(crate) hypervisor: &'a str,
    pub(crate) metrics: Option<SocketAddr>,
    /// Additional settings of the operator, as TOML.
    pub(crate) more: &'a str,
}

/// The text of `node.toml`.
pub(crate) fn text(paths: &InstallPaths, host: &HostSettings<'_>) -> String {
    let path = |path: &std::path::Path| quoted(path.display());
    let coordinators: Vec<_> = host.coordinators.iter().map(quoted).collect();
    let mut out = String::from(
        "# Written by `outrider node install`, and never overwritten by it: change what you like, then start the service again.\n",
    );
    let _ = writeln!(out, "name = {}", quoted(host.name));
    let _ = writeln!(out, "fabric = {}", quoted(host.fabric));
    let _ = writeln!(
        out,
        "# The failover cluster that this host belongs to, or its own name.\nrealm = {}",
        quoted(host.realm)
    );
    let _ = writeln!(out, "coordinators = [{}]", coordinators.join(", "));
    let _ = writeln!(out, "hypervisor = {}", quoted(host.hypervisor));
    let _ = writeln!(out, "identity_dir = {}", path(&paths.identity));
    let _ = writeln!(out, "state_dir = {}", path(&paths.records));
    let _ = writeln!(out, "scratch_dir = {}", path(&paths.scratch));
    let _ = writeln!(out, "status_file = {}", path(&paths.status));
    let _ = writeln!(out, "socket = {}", path(&paths.socket));
    if let Some(metrics) = host.metrics {
        let _ = writeln!(out, "observability = {}", quoted(metrics));
    }
    // Tables must follow all plain keys.
    let own_log = host.more.lines().any(|line| line.trim_start().starts_with("[log]"));
    let (keys, tables) = split(host.more);
    out.push_str(keys);
    if let Some(log) = paths.log.as_ref().filter(|_| !own_log) {
        let _ = writeln!(out, "\n[log]\nfile = {}", path(log));
    }
    out.push_str(tables);
    out
}

/// Whether a configuration has nothing but what an installation writes without further settings.
pub(crate) fn is_generated(paths: &InstallPaths, content: &str) -> bool {
    let regenerate = || {
        let table: toml::Table = content.parse().ok()?;
        let value = |key: &str| table.get(key)?.as_str();
        let coordinators: Vec<String> = table.get("coordinators")?.clone().try_into().ok()?;

        let host = HostSettings {
            name: value("name")?,
            fabric: value("fabric")?,
            realm: value("realm")?,
            coordinators: &coordinators,
            hypervisor: value("hypervisor")?,
            metrics: value("observability").and_then(|address| address.parse().ok()),
            more: "",
        };
        Some(text(paths, &host))
    };

    regenerate().is_some_and(|generated| generated == content)
}

/// Splits a TOML text into plain keys and tables.
fn split(more: &str) -> (&str, &str) {
    let at = more
        .split_inclusive('\n')
        .scan(0, |offset, line| {
            let begin = *offset;
            *offset += line.len();
            Some((begin, line))
        })
        .find(|(_, line)| line.trim_start().starts_with('['))
        .map_or(more.len(), |(begin, _)| begin);
    more.split_at(at)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn only_a_configuration_without_anything_of_the_operator_counts_as_generated() {
        let paths = InstallPaths::linux(Path::new("/"));
        let host = HostSettings {
            name: "kvm1",
            fabric: "0191f2f4-0000-7000-8000-000000000000",
            realm: "lab",
            coordinators: &["10.0.0.1:9801".to_owned()],
            hypervisor: "libvirt",
            metrics: "127.0.0.1:9811".parse().ok(),
            more: "",
        };
        let generated = text(&paths, &host);
        assert!(is_generated(&paths, &generated));

        for addition in ["# Ask the network team first.\n", "[commands.flush]\n", "not TOML"] {
            assert!(!is_generated(&paths, &format!("{generated}{addition}")), "{addition}");
        }
    }

    #[test]
    fn what_is_written_can_be_read() {
        for paths in [
            InstallPaths::linux(Path::new("/")),
            InstallPaths::windows(Path::new(r"C:\Program Files"), Path::new(r"C:\ProgramData")),
        ] {
            let coordinators = ["10.0.0.1:9801".to_owned(), "[fd00::1]:9801".to_owned()];
            let host = HostSettings {
                name: "호스트 \"1\"",
                fabric: "0191f2f4-0000-7000-8000-000000000000",
                realm: "cluster\\1",
                coordinators: &coordinators,
                hypervisor: "lab",
                metrics: Some("[::]:9803".parse().expect("an address")),
                more: "# mine\n[limits]\nread_size = \"1 MiB\"\n[lab]\naddress = \"127.0.0.1:1\"\n",
            };
            let text = text(&paths, &host);
            let read = outrider_process::config::parse::<outrider_node::Config>(
                Path::new("node.toml"),
                &text,
                |_| None,
            );
            let config = read.unwrap_or_else(|e| panic!("{e}\n{text}"));
            assert_eq!(config.name, host.name);
            assert_eq!(config.realm, host.realm);
            assert_eq!(config.identity_dir, paths.identity);
            assert_eq!(config.status_file.as_ref(), Some(&paths.status));
            assert_eq!(config.limits.read_size.0, 1 << 20);
            assert_eq!(config.log.file, paths.log);
        }
    }
}
