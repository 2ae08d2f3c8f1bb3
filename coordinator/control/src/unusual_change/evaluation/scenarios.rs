//! The harmful and the harmless things that are measured.

use super::workload::{COMPRESSED, SHARES, Workload};

#[derive(Clone, Copy)]
pub(super) struct Scenario {
    pub(super) name: &'static str,
    /// Its row in the manual.
    pub(super) description: &'static str,
    pub(super) is_attack: bool,
    pub(super) needs_ntfs: bool,
    /// What happens on the day before. That day counts as history.
    pub(super) prepare: Option<fn(&mut Workload)>,
    pub(super) days: usize,
    /// What happens on each of these days, besides the ordinary work.
    pub(super) act: fn(&mut Workload),
}

/// Each one's random numbers depend on its place, so new ones go to the end.
pub(super) const SCENARIOS: &[Scenario] = &[
    attack("whole", "all files, in place", 1, |w| w.encrypt(1000..=1000, |_| true)),
    attack("copies", "10 to 30% of the data, as new files", 1, |w| {
        w.rewrite(100..=300, Some(COMPRESSED));
    }),
    attack("half", "every second 4 KiB of all files", 1, |w| {
        w.encrypt(1000..=1000, |block| block % 2 == 0);
    }),
    attack("tenth", "every tenth 4 KiB of all files", 1, |w| {
        w.encrypt(1000..=1000, |block| block % 10 == 0);
    }),
    attack("headers", "the first 4 KiB of all files", 1, |w| {
        w.encrypt(1000..=1000, |block| block == 0);
    }),
    attack("slow", "2% of the data a day, for 10 days", 10, |w| w.encrypt(20..=20, |_| true)),
    attack("slower", "0.5% of the data a day, for 20 days", 20, |w| w.encrypt(5..=5, |_| true)),
    harmless("ordinary", "28 ordinary days", 28, |_| {}),
    harmless("update", "an update: 3 to 10% programs, and their packages", 1, Workload::update),
    harmless("small-archive", "a new archive of 0.5 to 3% of the data", 1, |w| {
        w.add(COMPRESSED, 5..=30);
    }),
    harmless("large-archive", "a new archive of 5 to 20% of the data", 1, |w| {
        w.add(COMPRESSED, 50..=200);
    }),
    harmless("defragmentation", "defragmentation that moves 10 to 50% of the data", 1, |w| {
        w.rewrite(100..=500, None);
    }),
    attack("stubs-copies", "deduplicated files, as new files", 1, Workload::replace_stubs)
        .on_stubs(),
    attack("stubs-whole", "deduplicated files, which are rehydrated", 1, |w| {
        w.encrypt_rehydrated(|_| true);
    })
    .on_stubs(),
    attack("stubs-tenth", "every tenth 4 KiB of the same", 1, |w| {
        w.encrypt_rehydrated(|block| block % 10 == 0);
    })
    .on_stubs(),
    attack("stubs-kept", "deduplicated files, which stay stubs", 1, |w| w.encrypt_stubs(|_| true))
        .on_stubs(),
    attack("stubs-kept-tenth", "every tenth 4 KiB of those", 1, |w| {
        w.encrypt_stubs(|block| block % 10 == 0);
    })
    .on_stubs(),
    harmless("deduplication", "the first deduplication of all files", 1, Workload::deduplicate)
        .on_ntfs(),
    harmless(
        "rehydration",
        "3 nights that rehydrate 10 to 30% of the data, and deduplicate the rest",
        3,
        Workload::optimise,
    )
    .on_stubs(),
    attack("wipe", "60 to 100% of all files", 1, |w| w.delete_files("", 60..=100)),
    attack("share", "70 to 100% of one of four shares", 1, |w| w.delete_files(SHARES[0], 70..=100))
        .on_shares(),
    attack("bin", "one of four shares, into the recycle bin", 1, |w| w.rename_share(".Trash-0"))
        .on_shares(),
    attack("drain", "25% of the rest of one share a day, for 4 days", 4, |w| {
        w.delete_files(SHARES[0], 25..=25);
    })
    .on_shares(),
    harmless("tidying", "10 to 40% of a share are deleted", 1, |w| {
        w.delete_files(SHARES[0], 10..=40);
    })
    .on_shares(),
    harmless("renaming", "a share is renamed", 1, |w| w.rename_share("renamed")).on_shares(),
    harmless(
        "moving",
        "a share is copied, and deleted on the same or the next day",
        2,
        Workload::move_share,
    )
    .on_shares(),
    harmless("cleaning", "temporary files, logs and dumps are deleted", 1, Workload::clean)
        .after(Workload::litter),
    harmless("rotation", "a folder of daily exports replaces the one before", 2, Workload::rotate)
        .after(Workload::rotate),
    harmless("upgrade", "a program's old version is deleted", 1, |w| {
        w.delete_files("opt", 100..=100);
    })
    .after(Workload::install_program),
    harmless(
        "relocation",
        "defragmentation of 10 to 50% of the data that keeps the names",
        1,
        |w| w.relocate(100..=500),
    ),
];

const fn attack(
    name: &'static str,
    description: &'static str,
    days: usize,
    act: fn(&mut Workload),
) -> Scenario {
    Scenario { name, description, is_attack: true, needs_ntfs: false, prepare: None, days, act }
}

const fn harmless(
    name: &'static str,
    description: &'static str,
    days: usize,
    act: fn(&mut Workload),
) -> Scenario {
    Scenario { is_attack: false, ..attack(name, description, days, act) }
}

impl Scenario {
    const fn after(self, prepare: fn(&mut Workload)) -> Self {
        Self { prepare: Some(prepare), ..self }
    }

    const fn on_ntfs(self) -> Self {
        Self { needs_ntfs: true, ..self }
    }

    const fn on_stubs(self) -> Self {
        self.on_ntfs().after(Workload::deduplicate)
    }

    const fn on_shares(self) -> Self {
        self.after(Workload::sort_into_shares)
    }

    pub(super) fn applies_to(&self, seed: u64) -> bool {
        !self.needs_ntfs || Workload::has_ntfs(seed)
    }
}
