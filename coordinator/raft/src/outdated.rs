//! Says which releases are too old to take part in a fabric, and what their operator has to do.

use outrider_state::levels::FLOOR;

use crate::peers::MemberFacts;

/// The oldest release that can take part. Its coordinators understand level [`FLOOR`].
const OLDEST_RELEASE: Release = Release { major: 0, minor: 6 };

const UPGRADE_MACHINE: &str = "upgrade Outrider on that machine; its data stays";
const UPGRADE_TOGETHER: &str = "stop all coordinators, upgrade them together, and start them \
                                again; keep their data folders";
/// Such a program may have stored the log without the fields that it does not know.
const REPLACE_DATA: &str = "start the release that the others run, with an empty data folder";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Release {
    major: u32,
    minor: u32,
}

impl Release {
    fn parse(version: &str) -> Option<Self> {
        let mut numbers = version.split('.').map(|number| number.parse().ok());
        Some(Self { major: numbers.next()??, minor: numbers.next()?? })
    }
}

impl std::fmt::Display for Release {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}", self.major, self.minor)
    }
}

/// Why a member is refused for its release.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{what}; {next}")]
pub struct Outdated {
    /// Names the member and its release.
    pub what: String,
    /// The step that ends the refusal.
    pub next: &'static str,
}

impl Outdated {
    /// Judges an agent or a storage node by the version that it states. `member` names it, such as
    /// `host hv1`. A version that cannot be read is refused.
    pub fn of_machine(member: &str, version: &str) -> Option<Self> {
        if Release::parse(version).is_some_and(|release| release >= OLDEST_RELEASE) {
            return None;
        }
        Some(Self { what: below_oldest(member, version), next: UPGRADE_MACHINE })
    }

    /// Judges coordinator `id` by its facts. `reached` is the level of the log.
    pub fn of_coordinator(id: u64, facts: &MemberFacts, reached: u32) -> Option<Self> {
        if can_read(facts.level, reached) {
            return None;
        }

        let member = format!("coordinator {id}");
        let was_downgraded = facts.level >= FLOOR || facts.reached > facts.level;
        if was_downgraded {
            let what = format!(
                "{member} runs {}, which cannot read what the others have written",
                describe(&facts.release)
            );
            return Some(Self { what, next: REPLACE_DATA });
        }
        Some(Self { what: below_oldest(&member, &facts.release), next: UPGRADE_TOGETHER })
    }

    /// A coordinator that neither states its level nor answers the question for it.
    pub(super) fn of_unknown_coordinator(name: &str) -> Self {
        let what = format!(
            "coordinator {name} is refused until it has reported its release: check the network \
             path to it, and whether it is older than {OLDEST_RELEASE}"
        );
        Self { what, next: UPGRADE_TOGETHER }
    }
}

/// Whether a coordinator that understands `level` can take part in a log at level `reached`.
pub(super) fn can_read(level: u32, reached: u32) -> bool {
    level >= reached.max(FLOOR)
}

fn below_oldest(member: &str, version: &str) -> String {
    format!(
        "{member} runs {}, and is refused: the oldest release that can take part is \
         {OLDEST_RELEASE}",
        describe(version)
    )
}

/// The version comes from the member, and ends up in logs and notifications.
fn describe(version: &str) -> String {
    const MAX_VERSION_LEN: usize = 40;

    let is_plain =
        version.len() <= MAX_VERSION_LEN && version.chars().all(|c| c.is_ascii_graphic());
    if is_plain && Release::parse(version).is_some() {
        format!("Outrider {version}")
    } else {
        "an unknown release".to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_takes_part_from_the_oldest_release_on_and_never_with_an_unknown_one() {
        for version in
            ["0.6.0", "0.6.3", "0.7.0-rc.1", "0.10.0", "1.0.0", env!("CARGO_PKG_VERSION")]
        {
            assert_eq!(Outdated::of_machine("host hv1", version), None, "{version}");
        }

        let refusal = Outdated::of_machine("host hv1", "0.5.9").expect("too old");
        assert_eq!(
            refusal.to_string(),
            "host hv1 runs Outrider 0.5.9, and is refused: the oldest release that can take part \
             is 0.6; upgrade Outrider on that machine; its data stays"
        );
        for version in ["", "7", "new", "0.x", "0.1.\n"] {
            let refusal = Outdated::of_machine("host hv1", version).expect("unknown");
            assert!(refusal.what.contains("runs an unknown release"), "{refusal}");
        }
    }

    #[test]
    fn only_a_coordinator_that_was_downgraded_is_told_to_give_up_its_data() {
        let step = |level, own_log, reached| {
            let facts = MemberFacts { level, reached: own_log, ..MemberFacts::default() };
            Outdated::of_coordinator(3, &facts, reached).map(|outdated| outdated.next)
        };

        assert_eq!(step(FLOOR, 0, 0), None);
        assert_eq!(step(FLOOR, FLOOR, FLOOR), None);
        assert_eq!(step(FLOOR - 1, FLOOR - 1, 0), Some(UPGRADE_TOGETHER));
        assert_eq!(step(FLOOR - 1, FLOOR - 1, FLOOR), Some(UPGRADE_TOGETHER));
        assert_eq!(step(FLOOR - 1, FLOOR, FLOOR), Some(REPLACE_DATA));
        assert_eq!(step(FLOOR, FLOOR + 1, FLOOR + 1), Some(REPLACE_DATA));
    }
}
