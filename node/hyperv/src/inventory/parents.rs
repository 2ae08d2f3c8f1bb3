//! Finds the files that the disks of this host build on, such as the template of linked clones.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use outrider_hypervisor::{
    DependentDisk, FileUsers, HypervisorError, PowerState, ReplicaRole, VmSummary, files_among,
};
use outrider_process::runtime::blocking;
use outrider_proto::ids::VmGuid;

use super::disks::{described, is_image};
use crate::HyperV;
use crate::error::unexpected;
use crate::provider::poll;
use crate::wql::STORAGE;

const DOING: &str = "find the parents of the disks of other VMs";
/// Another job may be renaming, creating or merging a file at the moment when it is read.
const UNREADABLE_TIMEOUT: Duration = Duration::from_secs(2);
/// Each file takes one call, and another host may be waiting for the result.
const MAX_CONCURRENT_READS: usize = 8;

pub(crate) type DiskUsersReading = Result<Arc<DiskUsers>, HypervisorError>;

/// The files in the disk chains of all VMs.
pub(crate) struct DiskUsers {
    users: FileUsers,
    /// The VMs with a disk whose parents are unknown.
    unreadable: BTreeMap<VmGuid, HypervisorError>,
}

/// The active disks of a VM. A disk that is being written to cannot be a parent.
pub(crate) fn merge_targets(vm: &VmSummary) -> Vec<PathBuf> {
    if vm.power == PowerState::Running || vm.replica != ReplicaRole::None {
        return Vec::new();
    }

    let images = vm.disks.iter().filter(|disk| is_image(disk) && disk.uncapturable.is_none());
    images.map(|disk| PathBuf::from(&disk.path)).collect()
}

impl HyperV {
    /// Those of `files` that a VM other than `except` has as a disk, or builds on.
    pub(crate) async fn used_files(
        &self,
        files: &[PathBuf],
        except: Option<VmGuid>,
    ) -> Result<Vec<PathBuf>, HypervisorError> {
        let reading = self.disk_users.get(Box::pin(self.read_disk_users())).await?;
        if let Some((_, error)) = reading.unreadable.iter().find(|(vm, _)| Some(**vm) != except) {
            return Err(error.clone());
        }

        let mut files = files.to_vec();
        let search = move || {
            files.retain(|file| reading.users.is_used(file, except));
            files
        };
        blocking::spawn(search).await.map_err(|error| unexpected(DOING, error.to_string()))
    }

    async fn read_disk_users(&self) -> DiskUsersReading {
        let mut reads = Vec::new();
        for vm in self.list_local().await? {
            let guid = vm.guid;
            for disk in vm.disks.into_iter().filter(is_image) {
                reads.push(async move { (guid, self.known_chain(&disk.path).await) });
            }
        }

        let mut uses = Vec::new();
        let mut unreadable = BTreeMap::new();
        let mut chains = stream::iter(reads).buffer_unordered(MAX_CONCURRENT_READS);
        while let Some((vm, chain)) = chains.next().await {
            match chain {
                Ok(chain) => uses.extend(chain.into_iter().map(|file| (vm, file))),
                // A caller excepts one VM at most, so none could use this reading.
                Err(error) if unreadable.keys().any(|other| *other != vm) => return Err(error),
                Err(error) => drop(unreadable.insert(vm, error)),
            }
        }

        let users = blocking::spawn(move || FileUsers::new(uses)).await;
        let users = users.map_err(|error| unexpected(DOING, error.to_string()))?;
        Ok(Arc::new(DiskUsers { users, unreadable }))
    }

    /// The disks of VMs and of checkpoints that have one of these files among their parents.
    pub(crate) async fn find_dependent_disks(
        &self,
        files: &[PathBuf],
    ) -> Result<Vec<DependentDisk>, HypervisorError> {
        let parts =
            self.provider.query("list all disks", &format!("SELECT * FROM {STORAGE}")).await?;
        let leaves = described(&parts).into_iter().filter(is_image).map(|disk| disk.path).collect();
        let chains = self.known_chains(leaves).await?;

        let files = files.to_vec();
        let search = move || {
            let mut disks = Vec::new();
            for (leaf, parents) in chains.iter().filter_map(|chain| chain.split_first()) {
                let path = leaf.display().to_string();
                let dependent = |parent| DependentDisk { path: path.clone(), parent };
                disks.extend(files_among(&files, parents).into_iter().map(dependent));
            }
            disks
        };
        blocking::spawn(search).await.map_err(|error| unexpected(DOING, error.to_string()))
    }

    /// Each file, followed by its parents.
    ///
    /// # Errors
    /// Also if the parents of one are unknown.
    async fn known_chains(
        &self,
        leaves: BTreeSet<String>,
    ) -> Result<Vec<Vec<PathBuf>>, HypervisorError> {
        let reads = Vec::from_iter(leaves.iter().map(|leaf| self.known_chain(leaf)));

        stream::iter(reads).buffer_unordered(MAX_CONCURRENT_READS).try_collect().await
    }

    async fn known_chain(&self, leaf: &str) -> Result<Vec<PathBuf>, HypervisorError> {
        let chain = poll(UNREADABLE_TIMEOUT, || self.read_chain(leaf)).await?;
        let chain = chain.ok_or_else(|| {
            unexpected(DOING, format!("{leaf} or one of its parents cannot be read"))
        })?;

        Ok(chain.into_iter().map(PathBuf::from).collect())
    }

    /// A missing file has no parent; those of an unreadable one are unknown.
    async fn read_chain(&self, leaf: &str) -> Result<Option<Vec<String>>, HypervisorError> {
        let (chain, broken) = self.chain_of(leaf).await;

        if let Some((why, last)) = broken.zip(chain.last())
            && !matches!(tokio::fs::try_exists(last).await, Ok(false))
        {
            tracing::warn!(file = last, why, "cannot read the parent of a disk");
            return Ok(None);
        }
        Ok(Some(chain))
    }
}
