//! Connects the parts of a running node to the leading coordinator.

use std::sync::Arc;

use outrider_process::runtime::tasks::TaskGroup;
use outrider_proto::ids::NodeIncarnation;
use tokio::sync::mpsc;

use super::StorageServer;
use crate::config::Config;
use crate::gc::removal::RootRemover;
use crate::registry::{GcChannels, LeaderLink, Registry, ScrubChannels};
use crate::targets::TargetWorker;
use crate::usage::UsageHistory;

impl StorageServer {
    /// Follows the leader until `tasks` stops. The result receives the incarnation above which the
    /// node has to be opened again, if the coordinators know a higher one than its own.
    pub fn attach(
        &self,
        leader: Arc<dyn LeaderLink>,
        targets: Option<Arc<TargetWorker>>,
        config: &Config,
        tasks: &TaskGroup,
    ) -> mpsc::Receiver<NodeIncarnation> {
        let (outranked, outranked_by) = mpsc::channel(1);
        let registry = Registry {
            outranked,
            leader,
            targets,
            clock: Arc::clone(&self.context.clock),
            disk: Arc::clone(&self.disk),
            fabric: config.fabric,
            node: self.described.clone(),
            store: Arc::clone(&self.store),
            state_backups: Arc::clone(&self.state_backups),
            gate: self.context.gate.clone(),
            gc: GcChannels {
                orders: self.orders.clone(),
                progress: self.progress.clone(),
                remover: RootRemover {
                    store: Arc::clone(&self.store),
                    locks: Arc::clone(&self.locks),
                    orders: self.orders.subscribe(),
                    progress: self.progress.clone(),
                },
            },
            scrubbing: ScrubChannels {
                requests: self.requests.clone(),
                progress: self.scrubbed.clone(),
                damage: self.damage.clone(),
                early: self.early.clone(),
            },
            metrics: self.metrics.clone(),
            layout: self.layout.clone(),
            ticket_key: self.ticket_key.clone(),
            refused: self.refused.clone(),
            behind: self.behind.clone(),
            health: Arc::clone(&self.health),
            followed: self.followed.clone(),
            dir: config.data_dir.clone(),
            usage: UsageHistory::open(
                &config.data_dir,
                config.limits.min_free_bytes(&config.data_dir),
            )
            .into(),
            every: config.limits.status_every,
        };
        tasks.spawn_critical("registry", registry.run(tasks.token()));
        outranked_by
    }
}
