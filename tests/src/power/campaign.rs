//! Runs storms and power cuts, and checks the services after each cut.

use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::time::Instant;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::disk::{Cache, History, Moment, copy_sparse};
use super::machine::{Port, Tools};
use super::recover;
use super::site::{Folders, Service, Site};
use crate::process::Process;

/// The services under test: how to make them acknowledge changes, and how to check these after a
/// cut.
pub trait Subject {
    /// An acknowledged change.
    type Fact: Clone + Debug;

    /// The services, each with its own disk.
    fn services(&self) -> Vec<Service>;

    /// A service's configuration file.
    fn config(&self, site: &Site, service: &Service, folders: Folders<'_>) -> String;

    /// Initial files of new data folders. Each path begins with the name of its service.
    fn seed(&self, _site: &Site) -> Vec<(String, Vec<u8>)> {
        Vec::new()
    }

    /// Makes the running services acknowledge changes. Returns after enough of them.
    #[expect(async_fn_in_trait, reason = "tests wait for it in place")]
    async fn storm(&self, site: &Site, log: &AcknowledgementLog<Self::Fact>);

    /// Checks the restarted services after a cut. Returns a message for each acknowledged fact that
    /// they have lost.
    #[expect(async_fn_in_trait, reason = "tests wait for it in place")]
    async fn lost(&self, site: &Site, facts: &[Self::Fact]) -> Vec<String>;
}

/// The acknowledged facts. Each has the moment in the disks' history at which the client received
/// the acknowledgement.
#[derive(Debug)]
pub struct AcknowledgementLog<F> {
    history: History,
    facts: Mutex<Vec<(Moment, F)>>,
}

impl<F> AcknowledgementLog<F> {
    pub(super) fn new(history: &History) -> Self {
        Self { history: history.clone(), facts: Mutex::default() }
    }

    /// Number of acknowledged facts so far.
    pub(super) fn count(&self) -> usize {
        self.facts.lock().len()
    }

    /// All acknowledged facts.
    pub(super) fn into_facts(self) -> Vec<F> {
        let facts = self.facts.into_inner();
        facts.into_iter().map(|(_, fact)| fact).collect()
    }

    /// Records an acknowledgement that the client has just received.
    pub fn acknowledged(&self, fact: F) {
        let now = self.history.now();
        self.facts.lock().push((now, fact));
    }
}

/// The extent of a test run.
#[derive(Debug, Clone, Copy)]
pub struct CampaignPlan {
    /// Seed of the random choices.
    pub seed: u64,
    /// Number of storms. Every third storm starts with new disks, the others with the disks that a
    /// cut left.
    pub storms: usize,
    /// Number of cuts in each storm.
    pub cuts: usize,
}

/// Number of consecutive storms that use the same disks.
const STORMS_OF_A_SITE: usize = 3;

/// A cut after which acknowledged facts were lost.
#[derive(Debug)]
pub struct DataLoss {
    /// Describes the cut.
    pub cut: String,
    /// Describes what was lost.
    pub lost: Vec<String>,
}

/// Runs the plan.
///
/// # Panics
/// If a cut lost acknowledged facts. The message has the seed, and the folder with the disks, keys
/// and configurations.
pub async fn run<S: Subject>(subject: &S, tools: &Tools, plan: CampaignPlan) {
    let mut done = 0;
    let begun = Instant::now();
    for first in (0..plan.storms).step_by(STORMS_OF_A_SITE) {
        let site = Site::new(tools.clone(), subject.services());
        let mut images: Vec<PathBuf> =
            (0..site.services.len()).map(|n| site.first_disk(n)).collect();
        let mut known = Vec::new();
        for storm in first..plan.storms.min(first + STORMS_OF_A_SITE) {
            let mut dice = StdRng::seed_from_u64(plan.seed.wrapping_add(storm as u64));
            let round = Round { subject, site: &site, dice: &mut dice, storm };
            let (failures, cuts) = round.run(&mut images, &mut known, plan.cuts).await;
            done += cuts;
            println!("storm {storm}: {done} cuts in {:.0?}", begun.elapsed());
            if !failures.is_empty() {
                let lines: Vec<String> = failures
                    .iter()
                    .map(|f| format!("{}:\n  {}", f.cut, f.lost.join("\n  ")))
                    .collect();
                let seed = plan.seed.wrapping_add(storm as u64);
                panic!(
                    "{} of {cuts} power cuts lost what was acknowledged (seed {seed}: OUTRIDER_POWER_SEED={seed} \
                     repeats the dice, not the machine's pace); disks, keys and configurations: {}\n{}",
                    failures.len(),
                    site.keep().display(),
                    lines.join("\n")
                );
            }
        }
    }
}

struct Round<'a, S> {
    subject: &'a S,
    site: &'a Site,
    dice: &'a mut StdRng,
    storm: usize,
}

/// The moment of a power cut, and what happens to the disks' caches.
#[derive(Debug, Clone, Copy)]
struct PowerCut {
    at: Moment,
    cache: Cache,
}

impl<S: Subject> Round<'_, S> {
    async fn run(
        mut self,
        images: &mut Vec<PathBuf>,
        known: &mut Vec<S::Fact>,
        cuts: usize,
    ) -> (Vec<DataLoss>, usize) {
        let (subject, site) = (self.subject, self.site);
        let history = History::default();
        let disks = site.serve(images, &history);
        let seed = subject.seed(site);
        let mut machine = site.boot(&disks, |s, f| subject.config(site, s, f), &seed, "");
        let log = AcknowledgementLog::new(&history);
        let begun = Instant::now();
        tokio::select! {
            () = Box::pin(subject.storm(site, &log)) => {}
            () = async { while machine.runs() { tokio::time::sleep(std::time::Duration::from_millis(200)).await } } => {
                panic!("the machine ended by itself:\n{}", machine.tail())
            }
        }
        machine.pull_plug();
        drop(disks);
        let facts = log.facts.into_inner();
        let (storm, end) = (self.storm, history.now());
        println!(
            "storm {storm}: {} acknowledgements, {} writes and flushes in {:.0?}",
            facts.len(),
            end.0,
            begun.elapsed()
        );
        let cuts = self.choose(&facts, end, cuts);
        let mut failures = Vec::new();
        let at_once = (recover::DISKS / images.len()).max(1);
        let mut next = Vec::new();
        for (part, cuts) in cuts.chunks(at_once).enumerate() {
            let cut_images = self.images(&history, images, cuts);
            let folders = recover::files(&site.tools, site.dir(), &cut_images).await;
            println!("storm {storm}: {} cuts mounted after {:.0?}", cuts.len(), begun.elapsed());
            for (place, (cut, folders)) in cuts.iter().zip(folders.chunks(images.len())).enumerate()
            {
                let mut promised = known.clone();
                promised
                    .extend(facts.iter().filter(|(at, _)| *at <= cut.at).map(|(_, f)| f.clone()));
                let lost = judge(subject, site, folders, &promised).await;
                let own = &cut_images[place * images.len()..][..images.len()];
                if !lost.is_empty() {
                    let name = format!("storm{storm}-cut{}", part * at_once + place);
                    for (number, image) in own.iter().enumerate() {
                        copy_sparse(image, &site.dir().join(format!("{name}.disk{number}")))
                            .expect("kept");
                    }
                    let cut = format!("{name} ({:?}, event {} of {})", cut.cache, cut.at.0, end.0);
                    failures.push(DataLoss { cut, lost });
                } else if next.is_empty() || self.dice.random() {
                    // The next storm may start with the disks that this cut left.
                    let name = |n| site.dir().join(format!("disk{n}.after{storm}"));
                    next = (0..own.len()).map(name).collect();
                    for (image, to) in own.iter().zip(&next) {
                        copy_sparse(image, to).expect("copied");
                    }
                    *known = promised;
                }
            }
            for image in cut_images {
                std::fs::remove_file(image).expect("removed");
            }
        }
        *images = next;
        (failures, cuts.len())
    }

    /// Chooses cuts. Most are right after an acknowledgement, where missing syncs do the most
    /// damage; the others are at random moments.
    fn choose(&mut self, facts: &[(Moment, S::Fact)], end: Moment, count: usize) -> Vec<PowerCut> {
        let caches = [Cache::Kept, Cache::Lost, Cache::Torn];
        let mut cuts: Vec<PowerCut> = (0..count)
            .map(|number| {
                let heard = facts.choose(self.dice).map(|(at, _)| *at);
                let anywhere = Moment(self.dice.random_range(0..=end.0));
                let at = if number % 5 == 4 { anywhere } else { heard.unwrap_or(anywhere) };
                PowerCut { at, cache: *caches.choose(self.dice).expect("three") }
            })
            .collect();
        cuts.sort_by_key(|cut| cut.at);
        cuts
    }

    /// Creates the disk images of each cut, one cut after the other.
    fn images(&mut self, history: &History, bases: &[PathBuf], cuts: &[PowerCut]) -> Vec<PathBuf> {
        let mut made = Vec::new();
        for (number, cut) in cuts.iter().enumerate() {
            for (disk, base) in bases.iter().enumerate() {
                let to = self.site.dir().join(format!("cut{number}.disk{disk}"));
                history.cut(disk, base, cut.at, cut.cache, self.dice, &to).expect("room");
                made.push(to);
            }
        }
        made
    }
}

/// Starts the services on the recovered folders, as a service manager would, and checks them.
pub(super) async fn judge<S: Subject>(
    subject: &S,
    site: &Site,
    folders: &[PathBuf],
    facts: &[S::Fact],
) -> Vec<String> {
    let mut running = Vec::new();
    for (service, folder) in site.services.iter().zip(folders) {
        let data = folder.join("data");
        // The cut may have happened before the machine created the folder.
        std::fs::create_dir_all(&data).expect("writable");
        running.push(start(subject, site, service, &data));
    }
    let mut lost = Vec::new();
    for process in &mut running {
        if let Err(reason) = process.try_ready().await {
            lost.push(format!("it does not start again: {reason}"));
        }
    }
    if lost.is_empty() {
        lost = subject.lost(site, facts).await;
    }
    lost
}

fn start<S: Subject>(subject: &S, site: &Site, service: &Service, data: &Path) -> Process {
    let (Port::Tcp(port) | Port::Udp(port)) = service.port;
    let listen = format!("127.0.0.1:{port}");
    let folders = Folders { site: site.dir(), data, listen: &listen };
    let config = subject.config(site, service, folders);
    Process::start(service.role, &service.name, site.dir(), &config)
}
