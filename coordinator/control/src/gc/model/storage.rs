//! The steps of the storage nodes, of moves, and of recoveries in the model.

use super::*;

impl World {
    /// A node does what the leader has ordered.
    pub(super) fn collect(&self, at: usize, rules: Rules, next: &mut Vec<Self>) {
        let ordered = match self.led {
            ModelStage::Idle => 0,
            ModelStage::Marking => MARK,
            ModelStage::Condemning | ModelStage::Waiting(_) => CONDEMN,
            ModelStage::Sweeping => SWEEP,
        };
        let mut world = *self;
        let node = &mut world.nodes[at];
        let begins = node.collection != self.number;
        match (begins, ordered) {
            // What was condemned is pardoned.
            (_, 0) => node.reached = 0,
            (true, MARK) => node.mark(self, at, MARK),
            // Without the rule, the node continues after a restart as if nothing had happened.
            (true, _) if !rules.restart_ends_it => node.mark(self, at, CONDEMN),
            (false, _) if node.reached < ordered && node.reached == MARK => node.reached = CONDEMN,
            (false, SWEEP) if node.reached == CONDEMN => {
                if node.epoch != self.epoch && rules.layout_ends_it {
                    return;
                }
                if rules.marks_again && !node.foreign {
                    node.marks |= self.marks(at);
                }
                node.before &= node.marks;
                node.reached = SWEEP;
            }
            _ => return,
        }
        if world != *self {
            next.push(world);
        }
    }

    /// Restarts a node, which then answers `yes` for all of its synced records again.
    pub(super) fn restart(&self, at: usize, rules: Rules, next: &mut Vec<Self>) {
        if self.left.restarts == 0 {
            return;
        }
        let mut world = *self;
        world.left.restarts -= 1;
        let node = &mut world.nodes[at];
        (node.collection, node.reached, node.unsynced) = (0, 0, 0);
        if rules.restart_voids_receipts {
            for backup in &mut world.backups {
                if let Backup::Running { sent, .. } = backup {
                    *sent = 0;
                }
            }
        }
        next.push(world);
    }

    /// A node fetches records that it lacks and for which the other node answers `yes`, including
    /// root records.
    pub(super) fn copy_records(&self, at: usize, rules: Rules, next: &mut Vec<Self>) {
        let mut world = *self;
        let other = self.nodes[1 - at];
        let node = &mut world.nodes[at];
        let comes = self.moving.is_some_and(|moving| moving.to == 1 << at);
        if self.keeps(at) || comes {
            node.take(other.answers(rules), rules, false);
        }
        node.roots |= other.roots & !node.removed;
        if let Some(moving) = world.moving.as_mut().filter(|_| comes) {
            moving.copied = true;
        }
        if world != *self {
            next.push(world);
        }
    }

    /// Takes the next step of moving the data to the other node. The leader takes none while it
    /// collects garbage.
    pub(super) fn move_data(&self, rules: Rules, next: &mut Vec<Self>) {
        let hides = |node: &Store| [MARK, CONDEMN].contains(&node.reached);
        let waits = self.led != ModelStage::Idle
            || rules.moves_wait_for_nodes && self.nodes.iter().any(hides);
        let mut world = *self;
        world.epoch += 1;
        match self.moving {
            None if self.left.moves > 0 => {
                world.left.moves -= 1;
                let (from, to) = (self.keeps, 3 & !self.keeps);
                world.moving = Some(ModelMove { from, to, switched: false, copied: false });
            }
            Some(moving) if moving.copied && !(waits && rules.layout_ends_it) => {
                if moving.switched {
                    world.moving = None;
                } else {
                    world.moving = Some(ModelMove { switched: true, copied: false, ..moving });
                    (world.keeps, world.since) = (moving.to, world.epoch);
                    if rules.layout_voids_receipts {
                        world.backups.iter_mut().for_each(|backup| backup.ask_again(world.since));
                    }
                }
            }
            _ => return,
        }
        next.push(world);
    }

    /// The coordinators copy their state, lose it, and are recovered from the copy and the root
    /// records.
    pub(super) fn recover(&self, rules: Rules, next: &mut Vec<Self>) {
        if self.left.recoveries == 0 {
            return;
        }
        let Some((catalogue, deleted)) = self.copy else {
            next.push(Self { copy: Some((self.catalogue, self.deleted)), ..*self });
            return;
        };
        let mut world = *self;
        world.left.recoveries -= 1;
        let gone = match rules.removals_count {
            true => self.nodes[0].removed | self.nodes[1].removed,
            false => 0,
        };
        let roots = self.nodes[0].roots | self.nodes[1].roots;
        world.deleted = deleted & !gone;
        world.catalogue = (catalogue | roots) & !gone & !deleted;
        world.led = ModelStage::Idle;
        for backup in &mut world.backups {
            if let Backup::Running { known, .. } = backup {
                *known = false;
                if rules.recovery_ends_leases {
                    *backup = Backup::Ended;
                }
            }
        }
        next.push(world);
    }
}

impl Store {
    fn mark(&mut self, world: &World, at: usize, reached: u8) {
        self.sync();
        self.before |= std::mem::take(&mut self.since);
        self.foreign = !world.keeps(at);
        self.marks = if self.foreign { 0 } else { world.marks(at) };
        (self.collection, self.reached, self.epoch) = (world.number, reached, world.epoch);
    }
}
