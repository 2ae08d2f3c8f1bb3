//! After a start, a member asks the others and takes part again step by step: see
//! [`crate::admission`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use outrider_process::identity::Identity;
use outrider_process::runtime::blocking;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::admission::{AdmissionVerdict, MemberKnowledge, Participation, forgotten, judge};
use crate::member::{Member, StartError};
use crate::network;
use crate::store::decode;

/// Interval between two rounds of questions, and between two checks of what was applied.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time limit for an answer. An unreachable member is asked again in the next round.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a member with an intact database waits for answers whether it was rolled back. Some members
/// may be gone for good.
const ROLLBACK_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for a leader before standing for election.
const LEADER_WAIT: Duration = Duration::from_secs(1);
/// Interval between two log lines about unreachable members.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// How old the saved record of others' acknowledgements may be after a crash.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// Brings this member to take part without bounds, and records what others acknowledge until `stop`
/// is cancelled. `members` maps the ids of all members to their addresses.
///
/// # Errors
/// [`StartError`].
pub(crate) async fn settle(
    member: &Member,
    identity: &Arc<Identity>,
    members: &BTreeMap<u64, String>,
    stop: CancellationToken,
) -> Result<(), StartError> {
    let own = members.get(&member.id());
    tokio::select! {
        () = stop.cancelled() => return Ok(()),
        alone = alone(member, own) => alone?,
    }
    let others = members.iter().filter(|(id, _)| **id != member.id()).collect();
    let mut inquiry = Inquiry { member, identity, others, answers: BTreeMap::new() };
    tokio::select! {
        () = stop.cancelled() => return Ok(()),
        settled = inquiry.take_part(members) => settled?,
    }
    let mut full = member.takes_part();
    loop {
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            _ = full.wait_for(|full| !full) => return Err(StartError::Contradicted),
            alone = async {
                tokio::time::sleep(SAVE_INTERVAL).await;
                alone(member, own).await
            } => alone?,
        }
        remember(member).await;
    }
}

/// Checks that no other process runs as this member at the member's address.
async fn alone(member: &Member, address: Option<&String>) -> Result<(), StartError> {
    match address {
        Some(address) if member.has_clone(address).await => {
            Err(StartError::DuplicateMember { id: member.id(), address: address.clone() })
        }
        _ => Ok(()),
    }
}

/// Records what others have acknowledged, in case one of them loses that knowledge.
async fn remember(member: &Member) {
    member.admission().memory().note(&member.raft().metrics().borrow());
    let member = member.clone();
    let saved = blocking::spawn(move || member.admission().save_memory()).await;
    if let Ok(Err(error)) = saved {
        tracing::warn!(%error, "cannot keep what other coordinators acknowledged");
    }
}

struct Inquiry<'a> {
    member: &'a Member,
    identity: &'a Identity,
    others: Vec<(&'a u64, &'a String)>,
    /// The last answer of each member that has settled.
    answers: BTreeMap<u64, MemberKnowledge>,
}

impl Inquiry<'_> {
    /// Returns when this member takes part without bounds.
    async fn take_part(&mut self, members: &BTreeMap<u64, String>) -> Result<(), StartError> {
        let admission = self.member.admission();
        let mut applied = self.member.replica().changes();
        // One member creates a new fabric. The others hear of it from that member once it leads.
        let mut begins = members.keys().next() == Some(&self.member.id());
        loop {
            // The process is stopping, and no step would have an effect.
            if admission.is_closed() {
                return std::future::pending().await;
            }
            match admission.participation() {
                Participation::Full => return Ok(()),
                Participation::Asking => self.check_for_rollback().await?,
                Participation::Empty => self.await_all_answers(true).await?,
                Participation::SetBack => self.await_all_answers(false).await?,
                Participation::Contradicted => return Err(StartError::Contradicted),
                Participation::Returning(bounds) => {
                    if bounds.last_log.is_none() && std::mem::take(&mut begins) {
                        self.member.bootstrap(members).await?;
                    }
                    let index = *applied.borrow_and_update();
                    if admission.applied(index).await.map_err(StartError::Mark)? {
                        self.member.stand();
                        tracing::info!(index, "this member takes part without bounds");
                        continue;
                    }
                    tokio::select! {
                        _ = applied.changed() => {}
                        () = tokio::time::sleep(POLL_INTERVAL) => {}
                    }
                }
            }
        }
    }

    /// Asks whether this member was rolled back. Does not wait for unreachable members, which may be gone
    /// for good.
    async fn check_for_rollback(&mut self) -> Result<(), StartError> {
        let admission = self.member.admission();
        let holds = admission.holds();
        let deadline = Instant::now() + ROLLBACK_CHECK_TIMEOUT;
        loop {
            let reported = tokio::time::timeout_at(deadline, self.ask()).await.unwrap_or_default();
            let reported: Vec<MemberKnowledge> = reported.into_values().collect();
            if let Some(known) = forgotten(self.member.id(), &holds, &reported) {
                tracing::error!(
                    ?holds, acknowledged = ?known,
                    "this coordinator's database is older than what it acknowledged: its disk or its machine was rolled back to a copy. \
                     It asks all other coordinators before it takes part"
                );
                return admission.set_back().await.map_err(StartError::Mark);
            }
            if reported.len() == self.others.len() || Instant::now() >= deadline {
                admission.settled();
                if !self.others.is_empty() {
                    // This member has refused its leader until now, and would mistake that for
                    // silence.
                    tokio::time::sleep(LEADER_WAIT).await;
                }
                self.member.stand();
                return Ok(());
            }
            tokio::time::sleep_until(deadline.min(Instant::now() + POLL_INTERVAL)).await;
        }
    }

    /// Waits for an answer of every other member, then starts the return.
    async fn await_all_answers(&mut self, empty: bool) -> Result<(), StartError> {
        let mut next_warning = Instant::now() + LOG_INTERVAL;
        loop {
            for (id, known) in self.ask().await {
                // A member that does not know yet whether it was rolled back cannot vouch for what it
                // remembers.
                if known.settled {
                    self.answers.insert(id, known);
                }
            }
            let complete = self.answers.len() == self.others.len();
            if complete {
                let reported: Vec<MemberKnowledge> = self.answers.values().cloned().collect();
                if let AdmissionVerdict::Return(bounds) = judge(empty, &reported) {
                    tracing::info!(?bounds, empty, "the other coordinators answered");
                    let begun = self.member.admission().begin(bounds).await;
                    return begun.map_err(StartError::Mark);
                }
            }
            if Instant::now() >= next_warning {
                if complete {
                    return Err(StartError::TooMuchLost);
                }
                next_warning = Instant::now() + LOG_INTERVAL;
                self.log_unreachable();
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn ask(&self) -> BTreeMap<u64, MemberKnowledge> {
        let asked = self.others.iter().map(async |(id, address)| {
            let address = self.member.network().addresses().resolve(**id, address);
            Some((**id, ask(self.identity, &address).await?))
        });
        futures::future::join_all(asked).await.into_iter().flatten().collect()
    }

    fn log_unreachable(&self) {
        let unreachable = self.others.iter().filter(|(id, _)| !self.answers.contains_key(id));
        let unreachable: Vec<&str> = unreachable.map(|(_, address)| address.as_str()).collect();
        tracing::warn!(
            unreachable = unreachable.join(", "),
            "this coordinator does not know what it acknowledged, because its database is empty or was rolled back: before it takes \
             part it has to hear from every other member; start those that are unreachable. If they are gone for good, `outrider \
             coordinator force-new` on a member that is intact continues without them, and `outrider coordinator recover --kit \
             FILE` rebuilds the fabric from its storage nodes"
        );
    }
}

async fn ask(identity: &Identity, address: &str) -> Option<MemberKnowledge> {
    let mut client = network::client(identity, address).ok()?;
    let mut question = network::request(Vec::new());
    question.set_timeout(RESPONSE_TIMEOUT);
    match tokio::time::timeout(RESPONSE_TIMEOUT, client.standing(question)).await {
        Ok(Ok(answer)) => decode(&answer.into_inner().body).ok(),
        Ok(Err(status)) => {
            tracing::debug!(address, %status, "a member did not report its state");
            None
        }
        Err(_) => None,
    }
}
