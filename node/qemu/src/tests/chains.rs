//! Backups of real QEMU processes whose backing chains change in between (promise 12).

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use outrider_proto::ids::{CheckpointId, JobId};
use outrider_proto::rpc::{BackupKind, CommitRequest};
use serde_json::{Value, json};

use super::harness::Host;
use super::harness::MIB;
use super::harness::Vm;
use super::harness::qemu_is_missing;
use super::harness::until;
use super::jobs::World;
use crate::Qemu;

/// A VM with one disk that was backed up once.
struct Scene {
    world: World,
    host: Host,
    agent: Arc<Qemu>,
    vm: Vm,
    epoch: u64,
}

impl Scene {
    async fn new() -> Self {
        let world = World::new();
        let (host, image) = (world.host("h"), world.image(16 * MIB));
        let agent = host.agent().await;
        let vm = world.start(&host, &agent, &image).await;
        world.backed_up(&agent, 1).await;
        Self { world, host, agent, vm, epoch: 1 }
    }

    /// Takes an external snapshot like libvirt: the overlay gets empty bitmaps of the same names.
    async fn snapshot(&self, below: &str, node: &str) -> PathBuf {
        let file = self.world.path(&format!("{node}.qcow2"));
        let snapshot =
            json!({ "node-name": below, "snapshot-file": file, "snapshot-node-name": node });
        self.vm.ask("blockdev-snapshot-sync", snapshot).await;
        for name in self.bitmaps(below).await {
            self.add_bitmap(node, &name).await;
        }
        file
    }

    async fn bitmaps(&self, node: &str) -> Vec<String> {
        let all = self.vm.ours().await;
        all.iter()
            .filter_map(|name| Some(name.strip_prefix(node)?.strip_prefix('/')?.to_owned()))
            .collect()
    }

    async fn add_bitmap(&self, node: &str, name: &str) {
        let bitmap = json!({ "node": node, "name": name, "persistent": true });
        self.vm.ask("block-dirty-bitmap-add", bitmap).await;
    }

    async fn pull(&self, mut arguments: Value) {
        arguments["job-id"] = json!("job");
        self.vm.ask("block-stream", arguments).await;
        self.job_ends().await;
    }

    /// Merges the top image into the base like libvirt, which carries the bitmaps down.
    async fn commit(&self, top: &str, base: &str) {
        self.vm
            .ask("block-commit", json!({ "job-id": "job", "device": top, "base-node": base }))
            .await;
        until("the commit is ready", || async {
            (self.vm.ask("query-block-jobs", Value::Null).await[0]["ready"] == true).then_some(())
        })
        .await;
        for name in self.bitmaps(top).await {
            self.add_bitmap(base, &name).await;
            let merge =
                json!({ "node": base, "target": name, "bitmaps": [{ "node": top, "name": name }] });
            self.vm.ask("block-dirty-bitmap-merge", merge).await;
        }
        self.vm.ask("block-job-complete", json!({ "device": "job" })).await;
        self.job_ends().await;
    }

    async fn job_ends(&self) {
        until("the agent has seen the job end", || async {
            let seen = self.agent.fleet.find(self.world.guid)?.block_jobs();
            let running = self.vm.ask("query-block-jobs", Value::Null).await;
            (seen.commits + seen.streams > 0 && running == json!([])).then_some(())
        })
        .await;
    }

    /// Runs a backup, which must be of this kind and find no mismatch: the history alone decides.
    async fn back_up(&mut self, kind: BackupKind) -> (JobId, CommitRequest) {
        self.epoch += 1;
        let (job, commit) = self.world.backed_up(&self.agent, self.epoch).await;
        assert_eq!(commit.kind(), kind, "{:?}", commit.reasons);
        assert_eq!(commit.comparison.as_ref().expect("a comparison").mismatch, None);
        (job, commit)
    }

    /// Ends QEMU, runs `meanwhile`, and starts it with this image.
    async fn restart(self, image: &Path, meanwhile: impl FnOnce()) -> Self {
        self.vm.end().await;
        until("it is gone", || async {
            self.agent.fleet.find(self.world.guid).is_none().then_some(())
        })
        .await;
        meanwhile();
        Self { vm: self.world.start(&self.host, &self.agent, image).await, ..self }
    }

    async fn assert_exact(self, job: JobId, image: &Path) {
        self.vm.end().await;
        self.world.judge(job, image).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_before_and_between_external_snapshots_are_in_the_next_incremental() {
    if qemu_is_missing() {
        return;
    }
    let scene = Scene::new().await;
    scene.vm.write(0, 0xc1, MIB, 4096).await;
    scene.snapshot("d0", "first").await;
    scene.vm.write(0, 0xc2, 5 * MIB, 4096).await;
    let top = scene.snapshot("first", "second").await;
    // No bitmap of the chain has the second write any more.
    scene.pull(json!({ "device": "second", "base-node": "d0" })).await;
    scene.vm.write(0, 0xc3, 9 * MIB, 4096).await;
    let mut scene = scene.restart(&top, || {}).await;
    let (job, commit) = scene.back_up(BackupKind::Incremental).await;
    assert_eq!(commit.stats.expect("figures").changed_bytes, 3 * (64 << 10));
    scene.assert_exact(job, &top).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_keeps_the_base() {
    if qemu_is_missing() {
        return;
    }
    let mut scene = Scene::new().await;
    scene.vm.write(0, 0xd1, MIB, 4096).await;
    scene.snapshot("d0", "overlay").await;
    scene.back_up(BackupKind::Incremental).await;
    scene.vm.write(0, 0xd2, 5 * MIB, 4096).await;
    scene.commit("overlay", "d0").await;
    scene.vm.write(0, 0xd3, 9 * MIB, 4096).await;
    let (job, _) = scene.back_up(BackupKind::Incremental).await;
    assert_eq!(scene.vm.ours().await.len(), 1, "{:?}", scene.vm.ours().await);
    let base = scene.world.path("a.qcow2");
    scene.assert_exact(job, &base).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pull_that_drops_the_image_with_the_bitmap_reads_everything() {
    if qemu_is_missing() {
        return;
    }
    let mut scene = Scene::new().await;
    scene.vm.write(0, 0xe1, MIB, 4096).await;
    let top = scene.snapshot("d0", "overlay").await;
    scene.pull(json!({ "device": "overlay" })).await;
    let (job, commit) = scene.back_up(BackupKind::Full).await;
    assert!(commit.reasons.iter().any(|r| r.contains("left the backing chain")), "{commit:?}");
    scene.assert_exact(job, &top).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backing_file_that_was_written_to_reads_everything() {
    if qemu_is_missing() {
        return;
    }
    let mut scene = Scene::new().await;
    let (base, top) = (scene.world.path("a.qcow2"), scene.snapshot("d0", "overlay").await);
    scene.back_up(BackupKind::Incremental).await;
    let mut scene = scene.restart(&top, || {}).await;
    scene.back_up(BackupKind::Incremental).await;
    let write = || {
        let written = Command::new("qemu-io").args(["-c", "write -P 7 3M 4k"]).arg(&base).output();
        assert!(written.expect("qemu-io").status.success());
    };
    let mut scene = scene.restart(&top, write).await;
    let (job, commit) = scene.back_up(BackupKind::Full).await;
    assert!(commit.reasons.iter().any(|r| r.contains("a backing file")), "{commit:?}");
    scene.assert_exact(job, &top).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_that_was_shrunk_and_regrown_is_exact_and_a_busy_bitmap_stops_no_backup() {
    if qemu_is_missing() {
        return;
    }
    let mut scene = Scene::new().await;
    for size in [15 * MIB + 512, 16 * MIB] {
        scene.vm.ask("block_resize", json!({ "node-name": "d0", "size": size })).await;
    }
    scene.vm.write(0, 0xe1, 16 * MIB - 8192, 4096).await;

    // Another program exports an unused bitmap of this fabric.
    let name = crate::BitmapNames::of(scene.host.fabric).since(CheckpointId::random());
    scene
        .vm
        .ask("block-dirty-bitmap-add", json!({ "node": "d0", "name": name, "disabled": true }))
        .await;
    let socket = crate::checkpoint::exports::socket(
        &scene.agent.fleet.find(scene.world.guid).expect("it runs"),
    );
    scene
        .vm
        .ask("nbd-server-start", json!({ "addr": { "type": "unix", "data": { "path": socket } } }))
        .await;
    let export = json!({ "type": "nbd", "id": "other", "node-name": "d0", "bitmaps": [name] });
    scene.vm.ask("block-export-add", export).await;

    let (job, _) = scene.back_up(BackupKind::Incremental).await;
    assert!(scene.bitmaps("d0").await.contains(&name));
    let image = scene.world.path("a.qcow2");
    scene.assert_exact(job, &image).await;
}
