//! Processes that are away for a while, and come back while other things happen.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use super::plan::Member;
use crate::binary::Program;
use crate::corruption;
use crate::process::Process;

/// The processes of a fabric.
pub struct Members<'f> {
    /// The coordinators.
    pub coordinators: &'f mut [Process],
    /// The storage nodes.
    pub storage: &'f mut [Process],
    /// The agents.
    pub agents: &'f mut [Process],
}

impl Members<'_> {
    fn process(&mut self, member: Member) -> &mut Process {
        match member {
            Member::Coordinator(n) => &mut self.coordinators[n],
            Member::Storage(n) => &mut self.storage[n],
            Member::Agent(n) => &mut self.agents[n],
        }
    }

    fn all(&mut self) -> impl Iterator<Item = &mut Process> {
        self.coordinators.iter_mut().chain(&mut *self.storage).chain(&mut *self.agents)
    }
}

/// How a process is away.
#[derive(Debug, Clone)]
pub enum Outage {
    /// It was killed.
    Killed,
    /// It is suspended.
    Frozen,
    /// Its machine has no power. This is its data folder.
    WithoutPower(PathBuf),
    /// It runs with a clock that is ahead by this much.
    ClockAhead(Duration),
}

/// The processes that are away.
#[derive(Debug, Default)]
pub struct Outages(Vec<(Instant, Member, Outage)>);

impl Outages {
    /// Takes a process away for some time. Returns false if that would be one too many: a fabric
    /// promises to survive the loss of one coordinator and one storage node at a time.
    pub fn take(
        &mut self,
        members: &mut Members<'_>,
        member: Member,
        how: Outage,
        ms: u64,
    ) -> bool {
        let kind = std::mem::discriminant(&member);
        let alike = |other: &Member| std::mem::discriminant(other) == kind;
        let is_agent = matches!(member, Member::Agent(_));
        if self.0.iter().any(|(_, other, _)| *other == member || !is_agent && alike(other)) {
            return false;
        }
        let process = members.process(member);
        match &how {
            Outage::Killed => process.kill(),
            Outage::Frozen => process.pause(),
            Outage::ClockAhead(by) => process.start_as(Program::native().with_clock_ahead(*by)),
            Outage::WithoutPower(data) => {
                process.kill();
                corruption::power_cut(data);
            }
        }
        self.0.push((Instant::now() + Duration::from_millis(ms), member, how));
        true
    }

    /// Whether the process runs.
    #[must_use]
    pub fn is_here(&self, member: Member) -> bool {
        self.0.iter().all(|(_, away, _)| *away != member)
    }

    /// Brings back the processes whose time is over, or all.
    pub async fn bring_back(&mut self, members: &mut Members<'_>, all: bool) {
        let now = Instant::now();
        let (back, away) =
            std::mem::take(&mut self.0).into_iter().partition(|(until, ..)| all || *until <= now);
        self.0 = away;
        for (_, member, how) in Vec::from_iter::<Vec<_>>(back) {
            let process = members.process(member);
            match how {
                Outage::Frozen => process.resume(),
                Outage::ClockAhead(_) => process.start_as(Program::native()),
                Outage::Killed | Outage::WithoutPower(_) => process.restart(),
            }
        }
        if all {
            for process in members.all() {
                process.ready().await;
            }
        }
    }
}

/// Panics if a process has panicked.
pub fn assert_no_panics(members: &mut Members<'_>) {
    for process in members.all() {
        let log = process.logged();
        let panic = log.lines().find(|line| line.contains("panicked at"));
        assert_eq!(panic, None, "{}", process.name());
    }
}
