//! What an agent backs up: a hypervisor, or a source that is none.

use std::ops::Deref;
use std::sync::Arc;

use crate::{BackupSource, Hypervisor};

/// The source of an agent's backups. Both kinds dereference to [`BackupSource`].
#[derive(Clone)]
pub enum Backend {
    /// Has disks, and cannot run VMs.
    Source(Arc<dyn BackupSource>),
    /// Also restores and runs VMs.
    Hypervisor(Arc<dyn Hypervisor>),
}

impl Backend {
    /// The hypervisor, if this source is one.
    #[must_use]
    pub fn hypervisor(&self) -> Option<&Arc<dyn Hypervisor>> {
        match self {
            Self::Source(_) => None,
            Self::Hypervisor(hypervisor) => Some(hypervisor),
        }
    }

    /// For polls and plans: it answers from its last view of the cluster, where a query may take
    /// seconds. The state of a VM then lacks its volumes and the status of its cluster group.
    #[must_use]
    pub fn cached(&self) -> Self {
        self.feature(Hypervisor::cached).map_or_else(|| self.clone(), Self::Hypervisor)
    }

    /// For the checks of one plan: like [`Self::cached`], and it reads each fact about the host only
    /// once, when it is first asked for. Nothing may be changed through it, or by its answers.
    #[must_use]
    pub fn for_plan(&self) -> Self {
        self.feature(Hypervisor::for_plan).map_or_else(|| self.clone(), Self::Hypervisor)
    }

    /// An optional trait of the hypervisor, by its accessor, such as [`Hypervisor::cluster`].
    pub fn feature<'a, T>(
        &'a self,
        accessor: impl FnOnce(&'a dyn Hypervisor) -> Option<T>,
    ) -> Option<T> {
        accessor(&**self.hypervisor()?)
    }
}

impl Deref for Backend {
    type Target = dyn BackupSource;

    fn deref(&self) -> &Self::Target {
        match self {
            Self::Source(source) => &**source,
            Self::Hypervisor(hypervisor) => &**hypervisor,
        }
    }
}
