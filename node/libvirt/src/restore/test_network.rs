//! The networks of group tests: transient bridges without an address or an uplink.

use std::collections::BTreeSet;

use outrider_hypervisor::BackendError;

use super::standby::networks_of;
use crate::Host;
use crate::error::LibvirtError;

const PREFIX: &str = "outrider-test-";
const ID_DIGITS: usize = 8;

/// The jobs of one test run at the same time.
static CHANGING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

pub(super) fn name(test: &str) -> Option<String> {
    Some(format!("{PREFIX}{}", test.get(test.len().checked_sub(ID_DIGITS)?..)?))
}

fn id_of(network: &str) -> Option<String> {
    let id = network.strip_prefix(PREFIX)?;
    (id.len() == ID_DIGITS && id.bytes().all(|digit| digit.is_ascii_hexdigit()))
        .then(|| id.to_owned())
}

impl Host {
    pub(super) async fn sync_test_networks(&self) -> Result<(), LibvirtError> {
        let _only_one = CHANGING.lock().await;
        let mut wanted = BTreeSet::new();
        for vm in self.client.domains().await? {
            match self.client.inactive_xml(vm).await {
                Err(error) if error.is_absent() => {}
                xml => {
                    wanted.extend(networks_of(&xml?)?.iter().filter_map(|network| id_of(network)));
                }
            }
        }
        for network in self.target_host().await?.networks {
            if id_of(&network).is_some_and(|id| !wanted.remove(&id)) {
                let removed = self.client.destroy_network(&network).await;
                removed.map_err(LibvirtError::host("remove a test network"))?;
            }
        }
        for id in wanted {
            let xml = format!(
                "<network ipv6='yes'><name>{PREFIX}{id}</name>\
                 <bridge name='ortest{id}' stp='off'/></network>"
            );
            let created = self.client.create_network(&xml).await;
            created.map_err(LibvirtError::host("create a test network (or set --test-network)"))?;
            // Otherwise Linux answers a guest at the addresses of its other links.
            let arguments = ["link", "set", &format!("ortest{id}"), "arp", "off"];
            let result = tokio::process::Command::new("ip").args(arguments).output().await;
            if !result.as_ref().is_ok_and(|output| output.status.success()) {
                tracing::warn!(?result, "the VMs of a test may reach their host");
            }
        }
        Ok(())
    }
}
