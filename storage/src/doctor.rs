//! Implements `outrider storage doctor`, which checks whether a storage node can run on this
//! machine with its configuration. It only reads.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use outrider_format::watermark;
use outrider_process::doctor::{self, Finding, Protocol, Verdict};
use outrider_process::identity::PeerName;
use outrider_process::io::fs::DirLock;
use outrider_process::net::leader::known_coordinators;
use outrider_proto::role::Role;

use crate::config::Config;
use crate::empty_folder::{lacks_segments, refusal};
use crate::node::RENEWED_CERTIFICATE_DIR;

/// Every barrier of a backup waits for a sync. With a slower disk, the disk limits the speed of
/// backups.
const SLOW_SYNC: Duration = Duration::from_millis(50);

/// Runs all checks.
pub async fn examine(config: &Config) -> Vec<Finding> {
    let wanted = PeerName {
        fabric: config.fabric.to_string(),
        role: Role::Storage,
        name: config.name.clone(),
    };
    let spare = config.data_dir.join(RENEWED_CERTIFICATE_DIR);
    let (found, identity) = doctor::identity(&config.identity_dir, Some(&spare), &wanted, false);
    let mut out = vec![found];
    out.push(doctor::folder(
        "data_dir",
        &config.data_dir,
        config.limits.min_free_bytes(&config.data_dir),
    ));
    out.extend(segments(&config.data_dir));
    out.extend(config.index_dir.iter().map(|dir| doctor::folder("index_dir", dir, 0)));
    out.extend(doctor::owners(&config.identity_dir, &config.data_dir));
    out.extend(doctor::disk(&config.data_dir, SLOW_SYNC));
    let running = DirLock::holder(&config.data_dir);
    out.push(doctor::port("listen", config.listen, Protocol::Udp, running.as_deref()));
    if let Some(address) = config.observability {
        out.push(doctor::port("observability", address, Protocol::Tcp, running.as_deref()));
    }
    out.push(advertised(config));
    if let Some(identity) = identity {
        let coordinators = known_coordinators(&config.coordinators, &config.data_dir).await;
        out.extend(doctor::any_coordinator(&coordinators, &identity).await);
    }
    out
}

/// Checks for a disk that is not mounted.
fn segments(dir: &Path) -> Option<Finding> {
    if !lacks_segments(dir) {
        return None;
    }
    let path = dir.join("segments");
    let (verdict, detail) = match refusal(dir) {
        Some(refusal) => (Verdict::Stops, refusal),
        None if path.join(watermark::FILE_NAME).exists() => return None,
        None => {
            let detail =
                "is empty, as on a new node; if this one has held data: is its disk mounted?";
            (Verdict::Differs, detail.to_owned())
        }
    };
    Some(Finding::new("folders", format!("segments {}", path.display()), verdict, detail))
}

/// Checks the address that agents and other storage nodes will use.
fn advertised(config: &Config) -> Finding {
    let found = |verdict, detail: String| Finding::new("ports", "advertise", verdict, detail);
    let mut literals = config.advertise.iter().flat_map(|text| text.parse::<SocketAddr>());
    if let Some(first) = literals.next().filter(|_| !config.listen.ip().is_unspecified())
        && first != config.listen
        && literals.all(|other| other != config.listen)
    {
        let detail = format!(
            "others connect to {first}, and this node listens on {}: correct one of them, unless \
             that address is forwarded",
            config.listen
        );
        return found(Verdict::Differs, detail);
    }
    if !config.advertise.is_empty() {
        return found(Verdict::Good, format!("others connect to {}", config.advertise.join(", ")));
    }
    if config.listen.ip().is_unspecified() {
        let detail = format!(
            "other machines get the address {}, where they cannot connect: set `advertise` to an address of this machine",
            config.listen
        );
        return found(Verdict::Stops, detail);
    }
    found(Verdict::Good, format!("others connect to {}", config.listen))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(listen: &str, more: &str) -> Config {
        let text = format!(
            "name = \"s1\"\nidentity_dir = \"/nowhere\"\nfabric = \"0191f2f4-0000-7000-8000-000000000000\"\n\
             data_dir = \"/nowhere\"\ncoordinators = [\"127.0.0.1:1\"]\nlisten = {listen:?}\n{more}"
        );
        toml::from_str(&text).expect("a configuration")
    }

    #[test]
    fn an_address_that_no_one_can_connect_to_is_found() {
        assert_eq!(advertised(&config("0.0.0.0:9811", "")).verdict, Verdict::Stops);
        assert_eq!(advertised(&config("10.0.0.1:9811", "")).verdict, Verdict::Good);
        let reported = advertised(&config("0.0.0.0:9811", "advertise = [\"s1.example:9811\"]"));
        assert_eq!(reported.verdict, Verdict::Good);
        assert!(reported.detail.contains("s1.example:9811"), "{reported:?}");
    }

    #[tokio::test]
    async fn a_machine_without_an_identity_is_reported_everything_else_as_well() {
        let found = examine(&config("127.0.0.1:0", "")).await;
        let identity = found.iter().find(|f| f.area == "identity").expect("looked at");
        assert_eq!(identity.verdict, Verdict::Stops);
        for area in ["folders", "ports"] {
            assert!(found.iter().any(|f| f.area == area), "{area}: {found:?}");
        }
    }
}
