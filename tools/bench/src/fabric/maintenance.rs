//! The work of storage nodes that an operator requests.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use outrider_api as api;
use outrider_harness::fabric::{SPARE_NODE, wait_until};
use outrider_harness::process::Attachment;
use outrider_terminal::CommandError;

use super::{BenchFabric, STORAGE_NODE};
use crate::cost::WorkCost;

const GC_TIMEOUT: Duration = Duration::from_secs(3600);

impl BenchFabric {
    /// Deletes all but the newest recovery point of each VM, and waits until their space is free.
    pub(crate) async fn remove_older_points(&self) -> Result<WorkCost, CommandError> {
        let mut points = self.operator.points("").await?;
        points.sort_by_key(|point| std::cmp::Reverse(point.commit_number));
        let mut seen = HashSet::new();
        let older = points.into_iter().filter(|point| !seen.insert(point.vm_name.clone()));
        let point_ids = older.map(|point| point.point_id).collect();
        let request = api::DeletePointsRequest { point_ids, ..Default::default() };

        let gc_status = || self.operator.call(api::storage_calls::gc_status(), &());
        let before = gc_status().await?.last_unix_ms;
        let meter = self.meter();
        self.operator.call(api::point_calls::delete(), &request).await?;
        wait_until("the space of deleted points is free", GC_TIMEOUT, async || {
            let now = gc_status().await?;
            let is_settled = now.deleted_points == 0 && now.state == "idle";
            if is_settled && now.next_unix_ms != 0 {
                self.operator.call(api::storage_calls::run_gc(), &api::Empty {}).await?;
            } else if is_settled && now.last_unix_ms != before {
                return Ok(Ok(()));
            }
            Ok(Err(format!("{} {}", now.state, now.reason)))
        })
        .await?;
        Ok(meter.stop(Instant::now()))
    }

    pub(crate) async fn scrub(&self) -> Result<WorkCost, CommandError> {
        self.command(&["storage", "verify"]).await
    }

    /// Moves the data of the first storage node to a new one.
    pub(crate) async fn replace_node(&mut self) -> Result<WorkCost, CommandError> {
        let spare = self.configs.spare.take().expect("the node is replaced once");
        self.processes.push(spare.start(self.dir.path(), Attachment::Supervised)?);
        self.configs.members.push(spare);
        self.configs.discovered(&self.operator, 0).await?;
        self.command(&["storage", "replace", STORAGE_NODE, SPARE_NODE, "--wait"]).await
    }

    /// Runs `outrider` as the operator.
    pub(crate) async fn command(&self, arguments: &[&str]) -> Result<WorkCost, CommandError> {
        let mut command = tokio::process::Command::new(std::env::current_exe()?);
        // It would name the operator's own fabric.
        command.env_remove("OUTRIDER_CONFIG");
        command.args(arguments).arg("--coordinators").arg(self.configs.coordinators.join(","));
        let meter = self.meter();
        let output = command
            .arg("--identity")
            .arg(&self.configs.operator)
            .kill_on_drop(true)
            .output()
            .await?;
        if !output.status.success() {
            return Err(CommandError::new(format!("`outrider {}` failed", arguments.join(" ")))
                .because(String::from_utf8_lossy(&output.stderr).into_owned()));
        }
        Ok(meter.stop(Instant::now()))
    }
}
