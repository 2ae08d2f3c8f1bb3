//! Disks that fail or fill up while a coordinator writes.

use std::sync::atomic::{AtomicBool, Ordering};

use rand::SeedableRng;
use rand::rngs::StdRng;

use super::campaign::{AcknowledgementLog, Subject, judge};
use super::coordinators::Coordinators;
use super::disk::{Cache, History};
use super::machine::{MACHINE_TIMEOUT, Tools};
use super::recover;
use super::site::Site;
use crate::wait::within;

/// The kind of failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskFault {
    /// From some moment on, every write and every flush fails.
    Errors,
    /// Another program uses all free space.
    Full,
}

/// Number of changes that are acknowledged before the disk fails.
const CHANGES_BEFORE_FAULT: usize = 40;
/// Disk size in bytes; small, so that it fills up quickly.
const SMALL_DISK_BYTES: u64 = 64 << 20;
/// Linux's error number for an I/O error.
const EIO: i32 = 5;
/// Fills the disk, after the coordinator has written some changes to its log.
const FILL: &str =
    "( while [ $(cat /disks/c1/data/raft/log-* 2>/dev/null | wc -c) -lt 20000 ]; do sleep 1; done
dd if=/dev/zero of=/disks/c1/filler bs=64k ) &
";

/// Runs a coordinator on a disk that fails. The coordinator must report why it exits. When it
/// starts again with its files on a good disk, it must have everything that it acknowledged.
///
/// # Panics
/// If one of these requirements is not met.
pub async fn assert_exits_without_loss(tools: &Tools, subject: &Coordinators, fault: DiskFault) {
    let mut services = subject.services();
    if fault == DiskFault::Full {
        services[0].size = SMALL_DISK_BYTES;
    }
    let site = Site::new(tools.clone(), services);
    let (history, images) = (History::default(), vec![site.first_disk(0)]);
    let disks = site.serve(&images, &history);
    let more = if fault == DiskFault::Full { FILL } else { "" };
    let mut machine = site.boot(&disks, |s, f| subject.config(&site, s, f), &[], more);
    let (log, failing) = (AcknowledgementLog::new(&history), AtomicBool::new(false));
    let ended = within(MACHINE_TIMEOUT, "the coordinator ends", async || {
        if fault == DiskFault::Errors
            && log.count() >= CHANGES_BEFORE_FAULT
            && !failing.swap(true, Ordering::Relaxed)
        {
            disks[0].fail_writes(EIO);
        }
        let console = machine.console();
        let end = console.lines().find(|line| line.contains("SITE: c1 ended with"));
        end.map(str::to_owned).ok_or_else(|| machine.tail())
    });
    let ended = tokio::select! {
        ended = ended => ended,
        () = Box::pin(subject.storm(&site, &log)) => panic!("the disk never failed:\n{}", machine.tail()),
    };
    assert!(ended.contains("ended with 1"), "{ended}");
    let said = machine.console();
    assert!(said.contains("cannot go on writing"), "it says why:\n{}", machine.tail());
    machine.pull_plug();
    drop(disks);

    let image = site.dir().join("failed.disk");
    let mut dice = StdRng::seed_from_u64(0);
    history
        .cut(0, &images[0], history.now(), Cache::Kept, &mut dice, &image)
        .expect("the disk as it was when it failed");
    let folders = recover::files(&site.tools, site.dir(), &[image]).await;
    let facts = log.into_facts();
    assert!(!facts.is_empty(), "it acknowledged something before");
    let lost = judge(subject, &site, &folders, &facts).await;
    assert!(lost.is_empty(), "{lost:#?}");
}
