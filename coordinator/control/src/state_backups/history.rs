//! Decides how a state backup on a storage node relates to a state.

use std::cmp::Reverse;

use outrider_proto::state_backup::StateBackupName;
use outrider_state::State;
use outrider_state::coordinators::state_backups::BackupPosition;

use super::holdings::{StateBackupHead, keys_digest};

/// How a state backup relates to a state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackupRelation {
    /// The state contains everything that the backup does.
    Included,
    /// The backup descends from the state, and replaces it.
    Newer,
    /// Both went on separately. The state prevails, and the backup is merged into it.
    Diverged,
    /// The backup is from after a recovery that left the state behind.
    Recovered,
    /// The backup has other first keys and prevails: the state was begun by mistake.
    Foreign,
}

/// Whether the head of a backup proves that the state, which is at `position` in its log, includes
/// the backup. If not, [`judge`] decides by its content.
pub fn includes(
    state: &State,
    position: BackupPosition,
    name: &StateBackupName,
    head: &StateBackupHead,
) -> bool {
    match head.stamp {
        Some(stamp) => state.state_backups.includes(stamp),
        None => {
            BackupPosition::of(name) <= position.max(state.state_backups.floor)
                && head.layout <= state.storage.layout.epoch.0
                && state.keys.as_ref().is_some_and(|keys| keys_digest(keys) == head.keys)
        }
    }
}

/// Compares a state, which is at `position` in its log, with the content of a backup.
pub fn judge(
    state: &State,
    position: BackupPosition,
    name: &StateBackupName,
    backup: &State,
) -> BackupRelation {
    let is_included = match backup.state_backups.latest {
        Some(stamp) => state.state_backups.includes(stamp),
        // Backups of 0.1 have no stamp.
        None => {
            let mut domains = backup.keys.iter().flat_map(|keys| keys.domains.keys());
            BackupPosition::of(name) <= position.max(state.state_backups.floor)
                && backup.storage.layout.epoch <= state.storage.layout.epoch
                && domains.all(|id| state.has_domain(id))
        }
    };
    if is_included {
        return BackupRelation::Included;
    }
    if backup.generation > state.generation {
        return BackupRelation::Recovered;
    }
    if !state.has_origin_of(backup) {
        // A blank state does not prevail by its age alone: its clock may be wrong.
        let prevails = rank(state) > rank(backup)
            && (!state.is_blank() || state.generation > backup.generation);
        return if prevails { BackupRelation::Diverged } else { BackupRelation::Foreign };
    }
    let descends = match state.state_backups.latest {
        Some(stamp) => backup.state_backups.includes(stamp),
        None => state.points.values().all(|point| point.committed_ms <= name.at_unix_ms),
    };
    if descends { BackupRelation::Newer } else { BackupRelation::Diverged }
}

/// Of two histories, the one with the higher rank prevails: the one that an operator recovered
/// last, and otherwise the one that began first. The recovery of a blank state does not count: its
/// operator has not reached the nodes with the backups.
pub fn rank(state: &State) -> (u64, Reverse<u64>) {
    let generation = if state.is_blank() { 0 } else { state.generation };
    (generation, Reverse(state.state_backups.first_ms))
}

#[cfg(test)]
mod tests {
    use outrider_state::Change;
    use outrider_state::testing::World;

    use super::*;

    /// A fabric with first keys of its own, and without a numbered backup.
    fn begun(now: u64) -> World {
        let mut world = World { now, ..World::new() };
        let keys = outrider_state::testing::keys();
        world.apply(Change::CreateKeys(Box::new(keys)));
        world
    }

    fn back_up(world: &mut World, writer: u64) -> State {
        world.apply(Change::BeginStateBackup { writer });
        world.state.clone()
    }

    /// The verdict for a state at log index 10 and a backup at `index`.
    fn verdict(state: &State, backup: &State, index: u64) -> BackupRelation {
        let position = BackupPosition { generation: state.generation, term: 1, index: 10 };
        let name =
            StateBackupName { generation: backup.generation, term: 1, index, at_unix_ms: 5000 };
        judge(state, position, &name, backup)
    }

    #[test]
    fn positions_in_the_log_do_not_decide_which_of_two_numbered_states_is_newer() {
        let mut original = begun(1000);
        let early = back_up(&mut original, 1);
        let late = back_up(&mut original, 1);
        let mut put_back = World { state: early.clone(), now: 9000 };
        for index in [5, 15] {
            assert_eq!(verdict(&late, &early, index), BackupRelation::Included);
            assert_eq!(verdict(&early, &late, index), BackupRelation::Newer);
        }
        put_back.state.recover(77, 0, 0);
        assert_eq!(verdict(&put_back.state, &late, 5), BackupRelation::Newer, "after force-new");
        let forked = back_up(&mut put_back, 2);
        assert_eq!(verdict(&forked, &late, 15), BackupRelation::Diverged);
        assert_eq!(verdict(&late, &forked, 5), BackupRelation::Recovered);
    }

    #[test]
    fn a_state_that_was_begun_by_mistake_gives_way_until_an_operator_recovers_it() {
        let mut original = begun(1000);
        let vm = original.vm(1, "hv1");
        original.group_with("g", &vm);
        let unnumbered = original.state.clone();
        let original = back_up(&mut original, 1);
        let mut mistake = begun(2000);
        mistake.vm(1, "hv1");
        mistake.group_with("g", &vm);
        let mut mistake = back_up(&mut mistake, 2);
        assert_eq!(verdict(&mistake, &original, 5), BackupRelation::Foreign);
        assert_eq!(verdict(&mistake, &unnumbered, 5), BackupRelation::Foreign);
        assert_eq!(verdict(&original, &mistake, 15), BackupRelation::Diverged);
        let early_clock = back_up(&mut begun(1), 3);
        assert_eq!(verdict(&early_clock, &original, 5), BackupRelation::Foreign);
        let mut blank = back_up(&mut begun(2000), 4);
        blank.recover(77, 0, 0);
        assert_eq!(verdict(&blank, &original, 5), BackupRelation::Foreign);
        mistake.recover(77, 0, 0);
        assert_eq!(verdict(&mistake, &original, 5), BackupRelation::Diverged);
    }

    #[test]
    fn a_backup_of_an_older_release_is_judged_by_its_position_keys_and_layout() {
        let mut world = begun(1000);
        let old = world.state.clone();
        let (mut more_keys, mut later_layout) = (old.clone(), old.clone());
        more_keys.add_domains(begun(0).state.keys.expect("made").domains);
        later_layout.storage.layout.epoch = old.storage.layout.epoch.next();
        assert_eq!(verdict(&more_keys, &old, 5), BackupRelation::Included);
        assert_eq!(verdict(&old, &old, 15), BackupRelation::Newer);
        assert_eq!(verdict(&old, &more_keys, 5), BackupRelation::Newer);
        assert_eq!(verdict(&old, &later_layout, 5), BackupRelation::Newer);

        world.now = 9000;
        let vm = world.vm(1, "hv1");
        let (job, epoch) = world.leased(&vm, "hv1");
        world.commit(job, epoch);
        assert_eq!(
            verdict(&world.state, &more_keys, 5),
            BackupRelation::Diverged,
            "it has worked since"
        );
    }
}
