//! The restores among the steps.

use rand::RngExt;

use super::site::Site;
use crate::libvirt::fixture::HOSTS;

impl Site<'_> {
    /// Restores one of the last points. It changes exactly what the dry run names.
    pub(super) async fn restore_in_place(&mut self, options: &str) {
        let (fabric, host, old) = (self.vm.fabric, self.vm.host, self.top());
        let point = &self.points[self.vm.random.random_range(0..self.points.len())];
        let options = format!(
            "--point {} --to-host {} --overwrite --keep-guid {options}",
            point.id, HOSTS[host]
        );
        let planned = self.audit.plan(&options).await;
        let plan = planned.dry_run.clone();
        let removed = removed_files(&plan);
        // QEMU writes to its image when it ends.
        let written = self.vm.is_running().then(|| old.clone());
        assert_eq!(self.ledger.settle(fabric, written.as_slice(), &[]), [""; 0]);
        assert!(!removed.iter().any(|file| self.shared.contains(file)), "{plan:?}");
        assert!(point.lineage == self.lineage || !removed.contains(&old), "{plan:?}");

        let job_ids = self.audit.start(&planned);
        let jobs = self.audit.verify(planned, &job_ids, "").await;
        assert!(matches!(&jobs[..], [job] if job.state.starts_with("completed")), "{jobs:?}");
        assert!(!self.audit.has_violations(), "the restore has changed more than its plan says");

        let output = jobs[0].warnings.join("\n");
        self.ledger.settle(fabric, written.as_slice(), &removed);
        if !removed.contains(&old) {
            assert!(output.contains(&old), "a kept image is named: {output}");
            assert!(self.content_of(&old) == self.vm.content, "{old} has changed");
        }
        assert!(self.content_of(&self.top()) == point.content, "the restored disk differs");
        (self.vm.content, self.lineage) = (point.content.clone(), point.lineage);
        fabric
            .known(self.vm.name, host, if self.vm.is_running() { "running" } else { "off" })
            .await;
    }

    /// Starts a copy from the last point, and kills it once its job has reported success.
    pub(super) async fn instant_copy(&mut self) {
        let name = format!("instant{}", self.vm.random.random::<u32>());
        let (fabric, host, point) = (self.vm.fabric, self.vm.host, &self.points[0]);
        fabric.outrider(&format!(
            "restore --point {} --to-host {} --name {name} --instant --wait",
            point.id, HOSTS[host]
        ));
        self.vm.daemon().run(&[
            "sh",
            "-c",
            &format!("kill -KILL $(cat /run/libvirt/qemu/{name}.pid)"),
        ]);
        fabric.known(&name, host, "off").await;
        let disk = self.vm.daemon().disk(&name, "vda");
        assert!(self.content_of(&disk) == point.content, "the copy differs");
        self.vm.virsh(&format!("undefine {name}"));
    }
}

fn removed_files(plan: &serde_json::Value) -> Vec<String> {
    let files = plan["plan"]["effects"]["files"].as_array().expect("a list of files").iter();
    let removed = files.filter(|file| file["action"] != "keep");
    removed.map(|file| file["path"].as_str().expect("a path").to_owned()).collect()
}
