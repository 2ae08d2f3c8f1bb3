//! After a start, a member asks the others and takes part again step by step: see
//! [`crate::admission`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use outrider_process::identity::Identity;
use outrider_proto::rpc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::admission::{Known, Standing, Verdict, forgotten, judge};
use crate::member::{Member, StartError};
use crate::network;
use crate::network::VERSION;

/// Interval between two rounds of questions, and between two checks of what was applied.
const PAUSE: Duration = Duration::from_millis(200);
/// Time limit for an answer. A silent member is asked again in the next round.
const PATIENCE: Duration = Duration::from_secs(2);
/// How long a member with a whole database waits for answers whether it was set back. Some members
/// may be gone for good.
const ASKING: Duration = Duration::from_secs(2);
/// How long to wait for a leader before standing for election.
const HEARTBEATS: Duration = Duration::from_secs(1);
/// Interval between two log lines about silent members.
const COMPLAIN: Duration = Duration::from_secs(10);
/// How old the saved record of others' acknowledgements may be after a crash.
const REMEMBER: Duration = Duration::from_secs(1);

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
                tokio::time::sleep(REMEMBER).await;
                alone(member, own).await
            } => alone?,
        }
        remember(member).await;
    }
}

/// Checks that no other process runs as this member at the member's address.
async fn alone(member: &Member, address: Option<&String>) -> Result<(), StartError> {
    match address {
        Some(address) if member.has_twin(address).await => {
            Err(StartError::Twin { id: member.id(), address: address.clone() })
        }
        _ => Ok(()),
    }
}

/// Records what others have acknowledged, in case one of them loses that knowledge.
async fn remember(member: &Member) {
    member.admission().memory().note(&member.raft().metrics().borrow());
    let member = member.clone();
    let saved = tokio::task::spawn_blocking(move || member.admission().save_memory()).await;
    if let Ok(Err(error)) = saved {
        tracing::warn!(%error, "cannot keep what other coordinators acknowledged");
    }
}

struct Inquiry<'a> {
    member: &'a Member,
    identity: &'a Identity,
    others: Vec<(&'a u64, &'a String)>,
    /// The last answer of each member that has settled.
    answers: BTreeMap<u64, Known>,
}

impl Inquiry<'_> {
    /// Returns when this member takes part without bounds.
    async fn take_part(&mut self, members: &BTreeMap<u64, String>) -> Result<(), StartError> {
        let admission = self.member.admission();
        let mut applied = self.member.replica().changes();
        // One member creates a new fabric. The others hear of it from that member once it leads.
        let mut begins = members.keys().next() == Some(&self.member.id());
        loop {
            match admission.standing() {
                Standing::Full => return Ok(()),
                Standing::Asking => self.look_back().await?,
                Standing::Empty => self.hear_all(true).await?,
                Standing::SetBack => self.hear_all(false).await?,
                Standing::Contradicted => return Err(StartError::Contradicted),
                Standing::Returning(bounds) => {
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
                        () = tokio::time::sleep(PAUSE) => {}
                    }
                }
            }
        }
    }

    /// Asks whether this member was set back. Does not wait for silent members, which may be gone
    /// for good.
    async fn look_back(&mut self) -> Result<(), StartError> {
        let admission = self.member.admission();
        let holds = admission.holds();
        let deadline = Instant::now() + ASKING;
        loop {
            let reported = tokio::time::timeout_at(deadline, self.ask()).await.unwrap_or_default();
            let reported: Vec<Known> = reported.into_values().collect();
            if let Some(known) = forgotten(self.member.id(), &holds, &reported) {
                tracing::error!(
                    ?holds, acknowledged = ?known,
                    "this coordinator's database is older than what it acknowledged: its disk or its machine was set back to a copy. \
                     It asks all other coordinators before it takes part"
                );
                return admission.set_back().await.map_err(StartError::Mark);
            }
            if reported.len() == self.others.len() || Instant::now() >= deadline {
                admission.settled();
                if !self.others.is_empty() {
                    // This member has refused its leader until now, and would mistake that for
                    // silence.
                    tokio::time::sleep(HEARTBEATS).await;
                }
                self.member.stand();
                return Ok(());
            }
            tokio::time::sleep_until(deadline.min(Instant::now() + PAUSE)).await;
        }
    }

    /// Waits for an answer of every other member, then starts the return.
    async fn hear_all(&mut self, empty: bool) -> Result<(), StartError> {
        let mut complain = Instant::now() + COMPLAIN;
        loop {
            for (id, known) in self.ask().await {
                // A member that does not know yet whether it was set back cannot vouch for what it
                // remembers.
                if known.settled {
                    self.answers.insert(id, known);
                }
            }
            let complete = self.answers.len() == self.others.len();
            if complete {
                let reported: Vec<Known> = self.answers.values().cloned().collect();
                if let Verdict::Return(bounds) = judge(empty, &reported) {
                    tracing::info!(?bounds, empty, "the other coordinators answered");
                    let begun = self.member.admission().begin(bounds).await;
                    return begun.map_err(StartError::Mark);
                }
            }
            if Instant::now() >= complain {
                if complete {
                    return Err(StartError::TooMuchLost);
                }
                complain = Instant::now() + COMPLAIN;
                self.complain();
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn ask(&self) -> BTreeMap<u64, Known> {
        let asked = self
            .others
            .iter()
            .map(async |(id, address)| Some((**id, ask(self.identity, address).await?)));
        futures::future::join_all(asked).await.into_iter().flatten().collect()
    }

    fn complain(&self) {
        let silent = self.others.iter().filter(|(id, _)| !self.answers.contains_key(id));
        let silent: Vec<&str> = silent.map(|(_, address)| address.as_str()).collect();
        tracing::warn!(
            silent = silent.join(", "),
            "this coordinator does not know what it acknowledged, because its database is empty or was set back: before it takes \
             part it has to hear from every other member; start those that are silent. If they are gone for good, `outrider \
             coordinator force-new` on a member that is whole continues without them, and `outrider coordinator recover --kit \
             FILE` rebuilds the fabric from its storage nodes"
        );
    }
}

async fn ask(identity: &Identity, address: &str) -> Option<Known> {
    let mut client = network::client(identity, address).ok()?;
    let mut question = tonic::Request::new(rpc::RaftMessage { version: VERSION, body: Vec::new() });
    question.set_timeout(PATIENCE);
    match tokio::time::timeout(PATIENCE, client.standing(question)).await {
        Ok(Ok(answer)) => serde_json::from_slice(&answer.into_inner().body).ok(),
        Ok(Err(status)) => {
            tracing::debug!(address, %status, "a member did not report its state");
            None
        }
        Err(_) => None,
    }
}
