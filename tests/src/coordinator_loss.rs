//! Loss and recovery of coordinators.

use std::path::{Path, PathBuf};

use outrider_api as api;
use outrider_lab::Comparison;
use outrider_process::identity::ca::FabricCa;
use outrider_process::secret::kek::load_kek;
use outrider_process::secret::kit::{RecoveryKit, today};

use crate::operator::{Outcome, run};
use crate::{Fabric, eventually};

impl Fabric {
    /// Writes the recovery kit as `outrider fabric init` does.
    pub async fn recovery_kit(&mut self) -> PathBuf {
        let mut storage = Vec::new();
        for node in &mut self.storage {
            storage.push(node.ready().await.addresses["chunks"].to_string());
        }
        let (begin, end) = self.ca.validity().expect("dates");
        let kit = RecoveryKit {
            fabric: self.ca.fabric().parse().expect("an id"),
            kek: load_kek(&self.dir().join("kek")).expect("a key"),
            ca: FabricCa::from_key(self.ca.fabric(), &self.ca.key_pkcs8(), begin, end)
                .expect("a CA"),
            storage,
            made: today(),
        };
        let path = self.dir().join("kit.txt");
        std::fs::write(&path, kit.to_text().expect("a text").expose()).expect("written");
        path
    }

    /// Data folder of a coordinator.
    #[must_use]
    pub fn coordinator_dir(&self, place: usize) -> PathBuf {
        self.dir().join(format!("coordinator-{}", self.coordinators[place].name()))
    }

    /// Kills a coordinator and removes its data.
    pub fn lose_coordinator(&mut self, place: usize) {
        self.coordinators[place].kill();
        std::fs::remove_dir_all(self.coordinator_dir(place)).expect("removed");
    }

    /// Runs `outrider coordinator recover --json` with the configuration of the coordinator at this
    /// position.
    #[must_use]
    pub fn recover(&self, kit: &Path, place: usize) -> Outcome {
        let config = self.dir().join(format!("coordinator-c{}.toml", place + 1));
        let text = |path: &Path| path.to_str().expect("UTF-8").to_owned();
        let (kit, config) = (text(kit), text(&config));
        let args = ["coordinator", "recover", "--json", "--kit", &kit, "--config", &config];
        tokio::task::block_in_place(|| run(&args, &[]))
    }

    /// Starts the coordinator at this position, and waits until it serves.
    pub async fn start_coordinator(&mut self, place: usize) {
        self.coordinators[place].restart();
        self.coordinators[place].ready().await;
    }

    /// Starts the storage nodes at these positions, and waits until they serve.
    pub async fn start_storage(&mut self, places: impl IntoIterator<Item = usize>) {
        for place in places {
            self.storage[place].restart();
            self.storage[place].ready().await;
        }
    }

    /// Waits until an alarm with this code is active, and returns it.
    pub async fn alarm(&self, code: &str) -> api::Alarm {
        eventually(&format!("the alarm {code} is active"), async || {
            let alarms = self.operator.status().await.map_err(|e| e.to_string())?.alarm_list;
            let found = alarms.iter().find(|alarm| alarm.code == code);
            found.cloned().ok_or_else(|| format!("{alarms:?}"))
        })
        .await
    }

    /// Waits until the points are listed, then exports each and compares it with its checkpoint.
    pub async fn assert_points_return(&self, points: &[&api::RecoveryPoint]) {
        eventually("the points are listed, and no data moves", async || {
            let json = |args: &[&str]| {
                let outcome = tokio::task::block_in_place(|| self.operator.cli(args));
                if outcome.code == Some(0) { Ok(outcome.json()) } else { Err(outcome.stdout) }
            };
            let listed = json(&["point", "list", "--json"])?.to_string();
            if let Some(point) = points.iter().find(|point| !listed.contains(&point.point_id)) {
                return Err(format!("{} is not in {listed}", point.point_id));
            }
            let layout = json(&["storage", "layout", "show", "--json"])?;
            if layout["moving_groups"] == 0 { Ok(()) } else { Err(layout.to_string()) }
        })
        .await;
        for point in points {
            self.assert_exports_exactly(point).await;
        }
    }

    /// Exports a point with the recovery kit alone, and compares its disk with the checkpoint.
    pub async fn assert_exports_offline(&self, kit: &Path, point: &api::RecoveryPoint) {
        let folder = self.dir().join(format!("offline-{}", point.point_id));
        let (kit, to) = (kit.display().to_string(), folder.display().to_string());
        let id = &point.point_id;
        let args = ["export", "--json", "--offline", "--kit", &kit, "--point", id, "--to", &to];
        let outcome = tokio::task::block_in_place(|| run(&args, &[]));
        assert_eq!(outcome.code, Some(0), "{outcome:?}");
        let file = PathBuf::from(outcome.json()["files"][0].as_str().expect("a file"));
        let checkpoint = point.checkpoint_id.parse().expect("a GUID");
        let compared = self.lab.compare_disk(&file, checkpoint, 0).await.expect("compared");
        assert_eq!(compared, Comparison::Identical, "{id}");
        std::fs::remove_dir_all(folder).expect("removed");
    }
}

/// Copies a folder with everything in it.
pub fn copy_folder(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("made");
    for entry in std::fs::read_dir(from).expect("a folder") {
        let path = entry.expect("an entry").path();
        let target = to.join(path.file_name().expect("a name"));
        if path.is_dir() {
            copy_folder(&path, &target);
        } else {
            std::fs::copy(&path, &target).expect("copied");
        }
    }
}
