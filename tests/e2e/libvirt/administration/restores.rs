//! The restores among the steps.

use rand::Rng;

use super::site::Site;
use crate::libvirt::fixture::HOSTS;

impl Site<'_> {
    /// Restores one of the last points. Exactly the files that the dry run names are removed.
    pub(super) async fn restore_in_place(&mut self, options: &str) {
        let (fabric, host, old) = (self.vm.fabric, self.vm.host, self.top());
        let point = &self.points[self.vm.random.random_range(0..self.points.len())];
        let command = format!(
            "restore --point {} --to-host {} --overwrite --keep-guid {options}",
            point.id, HOSTS[host]
        );
        let dry_run: Vec<&str> =
            command.split_whitespace().chain(["--dry-run", "--json"]).collect();
        let plan = fabric.operator().cli(&dry_run);
        assert_eq!(plan.code, Some(0), "{plan:?}");
        let removed = removed_files(&plan.json());
        // QEMU writes to its image when it ends.
        let written = self.vm.is_running().then(|| old.clone());
        assert_eq!(self.ledger.settle(fabric, written.as_slice(), &[]), [""; 0]);
        assert!(!removed.iter().any(|file| self.shared.contains(file)), "{plan:?}");
        assert!(point.lineage == self.lineage || !removed.contains(&old), "{plan:?}");

        let output = fabric.outrider(&format!("{command} --wait"));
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
