//! Stories of rotated disks and of a second fabric that pulls.

use rand::RngExt;

use super::Generator;
use crate::story::{BucketFault, Command, DISKS, Fault, SiteEvent, Step, Story};

/// The earlier seeds stay those that find the other mutants.
pub(crate) fn has_sites(seed: u64) -> bool {
    seed >= 4000 && seed % 10 == 2
}

impl Generator {
    pub(super) fn site_story(mut self) -> Story {
        for _ in 0..self.rng.random_range(6..12) {
            let vm = self.any_vm();
            self.command(Command::Backup { vm });
            self.steps.push(Step::Wait(self.rng.random_range(300..1_500)));
            self.site_event();
            self.site_event();
        }
        // Backups that come faster than the slowest disk takes them.
        let connect = (0..DISKS).map(|disk| SiteEvent::Connect(disk, true));
        self.steps.extend(connect.chain([SiteEvent::CheckDisks]).map(Step::Site));
        let vm = self.any_vm();
        for _ in 0..3 {
            self.command(Command::Backup { vm });
            self.steps.push(Step::Wait(500));
        }
        Story { shape: self.shape, steps: self.steps }
    }

    fn site_event(&mut self) {
        let (disk, object) = (self.rng.random_range(..DISKS), self.rng.random_range(0..100));
        let (point, machine) = (self.rng.random_range(0..6), self.pick(&["c1", "s1"]).to_owned());
        let event = match self.rng.random_range(0..18) {
            0..=2 => SiteEvent::Connect(disk, self.rng.random()),
            3 => SiteEvent::HarmDisk(disk, object),
            4 | 5 => SiteEvent::CheckDisks,
            6..=8 => SiteEvent::InterruptPull(machine),
            9 | 10 => SiteEvent::HarmPulled(
                self.pick(&[BucketFault::Rot(object), BucketFault::Delete(object)]),
            ),
            11 => SiteEvent::CheckPulled,
            12 | 13 => return self.command(Command::Hold { point }),
            14 => return self.command(Command::Release { point }),
            15 => return self.command(Command::Delete { point, last: false }),
            16 if self.steps.len() > 16 => {
                return self.command(Command::Distrust { host: "h1".into() });
            }
            _ => {
                self.fault(Fault::Crash(machine.clone()));
                return self.steps.extend([Step::Start(machine), Step::Wait(2_000)]);
            }
        };
        self.steps.push(Step::Site(event));
    }
}
