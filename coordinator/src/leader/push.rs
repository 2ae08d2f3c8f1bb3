//! Pushes changes to sessions: compares the state with what each session has received, and sends
//! the difference.

use std::time::Duration;

use outrider_control::schedule::backup_window::Gates;
use outrider_control::schedule::churn;
use outrider_control::wire;
use outrider_proto::layout::Layout;
use outrider_proto::rpc::agent_down::What;
use outrider_proto::rpc::job_lease::Work as WireWork;
use outrider_proto::rpc::{self, storage_down};
use outrider_state::State;
use outrider_state::groups::Policy;
use outrider_state::jobs::{Job, Lease, Restore, RestoreKind, Work};

use super::sessions::{Agent, Offered, Storage};
use super::{Leader, LeaderTerm};
use crate::keys::OpenDomain;
use crate::lease::Held;

/// Reads of this size reach a disk's full speed.
const READ_BYTES: u32 = 4 << 20;

impl Leader {
    /// Updates all sessions. A session whose queue is full is closed, and its member attaches
    /// again.
    pub(super) fn update_sessions(&self, term: u64) {
        let layout = wire_layout(&self.layout());
        let (generation, refused) =
            self.member.replica().read(|state| (state.generation, wire_refused(state)));
        // A storage node that holds data of a lost fabric must continue to verify that fabric's
        // tickets.
        let lost = !self.holders_of_lost_data().is_empty();
        let slow = self.with_term(|leader_term| {
            if leader_term.term != term {
                return Vec::new();
            }
            let LeaderTerm { agents, storage, .. } = leader_term;
            let mut slow = Vec::new();
            self.member.replica().read(|state| {
                for (host, agent) in agents.iter_mut() {
                    if self.push_to_agent(host, agent, state, layout.as_ref(), term).is_none() {
                        slow.push(host.clone());
                    }
                }
            });
            for host in &slow {
                agents.remove(host);
            }
            if !lost {
                storage.retain(|_, session| {
                    self.push_to_storage(session, layout.as_ref(), generation, &refused).is_some()
                });
                self.push_damage(leader_term);
            }
            slow
        });
        for host in slow.unwrap_or_default() {
            tracing::warn!(host, "the agent does not read its stream; it was cut off");
        }
    }

    fn push_to_agent(
        &self,
        host: &str,
        agent: &mut Agent,
        state: &State,
        layout: Option<&rpc::Layout>,
        term: u64,
    ) -> Option<()> {
        let keys = self.keys()?;
        let down = agent.down.clone();
        let send = |what: What| down.try_send(Ok(rpc::AgentDown { what: Some(what) })).ok();
        let (boot_id, beat) = (agent.boot_id(), agent.beat);
        let renews_tickets = agent.renews_tickets;
        let sent = &mut agent.sent;
        if !sent.welcome {
            let welcome = self.welcome(layout.cloned(), keys.ticket_public(), term);
            send(What::Welcome(rpc::Welcome { generation: state.generation, ..welcome }))?;
            sent.welcome = true;
        } else if let Some(layout) = layout
            && sent.layout.as_ref() != Some(layout)
        {
            send(What::Layout(layout.clone()))?;
        }
        sent.layout = layout.cloned();
        for (job, lease) in state.jobs.running().filter(|(_, lease)| lease.host == host) {
            let held = (job.id, lease.epoch);
            if sent.leases.contains_key(&held) || lease.boot_id != boot_id {
                continue;
            }
            let domain = match keys.domain(state.keys.as_ref(), job.domain) {
                Ok(domain) => domain,
                Err(error) => {
                    tracing::error!(job_id = %job.id, %error, "the job cannot be handed to its host");
                    continue;
                }
            };
            let issued = self.ticket(keys, state, job, lease, renews_tickets);
            let offer = self.lease_offer(&domain, state, job, lease, issued.ticket);
            let offered = Offered { waits: offer.predecessor_open, ticket_ends_ms: issued.ends_ms };
            send(What::Lease(rpc::JobLease { layout: layout.cloned(), beat, ..offer }))?;
            sent.leases.insert(held, offered);
        }
        let mut ended: Vec<Held> = Vec::new();
        for (held, offered) in &mut sent.leases {
            let job = state.jobs.get(held.0);
            match job.filter(|job| job.current(held.1).is_some()) {
                Some(job) if offered.waits && !state.jobs.has_open_predecessor(job) => {
                    send(What::OldHostClosed(rpc::SourcesClosed {
                        job_id: held.0.to_string(),
                        lease_epoch: held.1.0,
                    }))?;
                    offered.waits = false;
                }
                Some(_) => {}
                None => {
                    let open = state.jobs.open().any(|(j, a)| (j.id, a.epoch) == *held);
                    if open {
                        send(What::Ended(rpc::LeaseEnded {
                            job_id: held.0.to_string(),
                            lease_epoch: held.1.0,
                            reason: job.map(|job| job.superseded(held.1)).unwrap_or_default(),
                            cancelled: job.is_some_and(Job::is_cancelled),
                        }))?;
                    }
                    ended.push(*held);
                }
            }
        }
        for held in ended {
            sent.leases.remove(&held);
        }
        Some(())
    }

    fn push_to_storage(
        &self,
        session: &mut Storage,
        layout: Option<&rpc::Layout>,
        generation: u64,
        refused: &rpc::RefusedCertificates,
    ) -> Option<()> {
        let down = session.down.clone();
        let send = |what| down.try_send(Ok(rpc::StorageDown { what: Some(what) })).ok();
        if !session.facts
            && let Some(keys) = self.keys()
        {
            send(storage_down::What::Facts(rpc::FabricFacts {
                fabric: self.settings.fabric.to_string(),
                ticket_key: keys.ticket_public(),
                generation,
            }))?;
            session.facts = true;
        }
        if let Some(layout) = layout
            && session.layout.as_ref() != Some(layout)
        {
            send(storage_down::What::Layout(layout.clone()))?;
            session.layout = Some(layout.clone());
        }
        if session.refused.as_ref() != Some(refused) {
            send(storage_down::What::Refused(refused.clone()))?;
            session.refused = Some(refused.clone());
        }
        Some(())
    }

    fn welcome(&self, layout: Option<rpc::Layout>, ticket_key: Vec<u8>, term: u64) -> rpc::Welcome {
        let millis = |d: Duration| u64::try_from(d.as_millis()).unwrap_or(u64::MAX);
        let lease = &self.settings.lease;
        rpc::Welcome {
            fabric: self.settings.fabric.to_string(),
            lease_ms: millis(lease.duration),
            cutoff_ms: millis(lease.cutoff),
            renew_ms: millis(lease.renew),
            layout,
            ticket_key,
            leader_term: term,
            ..rpc::Welcome::default()
        }
    }

    /// The offer of a lease, with everything that the agent needs to work. The layout and the beat
    /// belong to the session and are still empty.
    fn lease_offer(
        &self,
        domain: &OpenDomain,
        state: &State,
        job: &Job,
        lease: &Lease,
        ticket: Vec<u8>,
    ) -> rpc::JobLease {
        let policy = state.policy_of(&job.vm).cloned().unwrap_or_default();
        let mut work = work(&job.work, &policy);
        if let WireWork::Backup(backup) = &mut work {
            backup.images =
                state.vms.get(&job.vm).map(|vm| vm.traits.images.paths()).unwrap_or_default();
            let group = state.group_of(&job.vm).filter(|(_, group)| group.paused.is_none());
            let next_run_ms = group.and_then(|(_, group)| group.next_run_ms).unwrap_or(0);
            backup.next_run_in_ms = next_run_ms.saturating_sub(self.member.clock().unix_millis());
        }
        rpc::JobLease {
            job_id: job.id.to_string(),
            attempt: job.attempts.last().map_or(0, |a| a.number),
            lease_epoch: lease.epoch.0,
            vm: Some((&job.vm).into()),
            vm_name: state
                .vms
                .get(&job.vm)
                .map_or_else(|| job.vm_name.clone(), |vm| vm.name.clone()),
            placement_epoch: lease.placement.0,
            incarnation: lease.incarnation.0,
            ticket,
            keys: Some(domain.keys.as_ref().into()),
            traceparent: job.traceparent.clone(),
            chunk_size: if policy.chunk_size == 0 { domain.chunk_size } else { policy.chunk_size },
            predecessor_open: state.jobs.has_open_predecessor(job),
            duties: state.open_duties(&job.vm).map(wire::duty).collect(),
            binding: state.bases.get(&job.vm).map(|base| (&base.binding).into()),
            no_base: state.unbased.get(&job.vm).cloned().unwrap_or_default(),
            expected_change: churn::expected(state, &job.vm),
            work: Some(work),
            stop_after_ms: Gates::new(state).time_left(job, self.member.clock().unix_millis()),
            layout: None,
            beat: 0,
        }
    }
}

/// The layout in wire format. `None` if there is no layout yet.
pub(crate) fn wire_layout(layout: &Layout) -> Option<rpc::Layout> {
    (!layout.pgs.is_empty()).then(|| layout.into())
}

fn work(work: &Work, policy: &Policy) -> WireWork {
    match work {
        Work::Backup { kind, why, point } => WireWork::Backup(rpc::BackupWork {
            kind: wire::backup_kind(*kind).into(),
            why: why.clone(),
            wanted: wire::consistency(policy.wanted).into(),
            minimum: wire::consistency(policy.minimum).into(),
            point_id: point.to_string(),
            read_bytes: READ_BYTES,
            ..(&policy.options).into()
        }),
        Work::Restore(r) => match (&r.kind, r.rollback.is_some()) {
            (RestoreKind::Files(files), undo) => WireWork::RestoreFiles(rpc::FilesWork {
                manifest_id: r.manifest.to_string(),
                files: Some(rpc::WantedFiles {
                    paths: files.paths.clone(),
                    disk: files.disk,
                    volume: files.volume.clone(),
                }),
                folder: r.folder.clone(),
                into_vm: files.into_vm,
                undo,
            }),
            (RestoreKind::Test(_), _) => WireWork::TestRestore(restore(r)),
            (RestoreKind::Instant, true) => WireWork::DiscardRestore(restore(r)),
            (RestoreKind::Vm, true) => WireWork::UndoRestore(restore(r)),
            (RestoreKind::Vm | RestoreKind::Instant, false) => WireWork::Restore(restore(r)),
        },
        Work::Cleanup { why } => WireWork::Cleanup(rpc::CleanupWork { why: why.clone() }),
    }
}

fn restore(r: &Restore) -> rpc::RestoreWork {
    rpc::RestoreWork {
        point_id: r.point.to_string(),
        manifest_id: r.manifest.to_string(),
        target_name: r.name.clone(),
        target_folder: r.folder.clone(),
        keep_guid: r.options.keep_guid,
        overwrite: r.options.overwrite,
        power_on: r.options.power_on,
        highly_available: r.options.highly_available,
        switches: r
            .options
            .switches
            .iter()
            .map(|(from, to)| rpc::SwitchChoice { from: from.clone(), to: to.clone() })
            .collect(),
        disconnect: r.options.disconnect,
        discard_saved_state: r.options.discard_saved_state,
        with_checkpoints: r.options.with_checkpoints,
        checkpoint: r.options.checkpoint.clone(),
        keep_replaced: r.options.keep_replaced,
        boot_check: r.options.boot_check.as_ref().map(|check| rpc::BootCheck {
            patience_ms: check.patience_ms,
            text: check.text.clone(),
            screen: check.screen,
            port: check.port.clone(),
        }),
        instant: r.kind == RestoreKind::Instant,
        replace: r.options.replace.clone(),
        discard: matches!(r.kind, RestoreKind::Test(_)),
        discard_only: r.only_discards(),
        volume: r.options.volume.clone(),
    }
}

/// All revoked certificates, for storage nodes.
fn wire_refused(state: &State) -> rpc::RefusedCertificates {
    let mut all = rpc::RefusedCertificates::default();
    for (entry, revoked) in &state.enrolment.revoked {
        if *entry == revoked.member {
            all.members.push(entry.clone());
        } else {
            all.keys.extend(hex::decode(entry).ok().filter(|key| key.len() == 32));
        }
    }
    all
}
