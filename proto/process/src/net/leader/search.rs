//! Searches for the leader. Questions overlap, so a coordinator that hangs delays only its own.

use std::collections::{HashSet, VecDeque};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use outrider_proto::rpc::FindLeaderReply;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

/// The head start of each coordinator over the next one, and the pause before it is asked again.
const STAGGER: Duration = Duration::from_millis(200);
/// How long to wait for coordinators that no other names as the leader, once one has answered.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct SearchPlan {
    pub(super) addresses: Vec<String>,
    /// The presumed leader, which is asked first.
    pub(super) named: Option<String>,
    /// Where the last call failed. It is asked last, and needs another's word that it leads.
    pub(super) failed: Option<String>,
}

/// The address of the leader with its connection, or else those of any coordinator that answers.
/// `probe` must have a time limit.
pub(super) async fn find<C, Fut>(
    plan: SearchPlan,
    probe: impl Fn(String) -> Fut,
) -> Result<(String, C), Status>
where
    Fut: Future<Output = Result<(C, Option<FindLeaderReply>), Status>>,
{
    let SearchPlan { mut addresses, mut named, failed } = plan;
    let after_failed = addresses.iter().position(|it| Some(it) == failed.as_ref());
    addresses.rotate_left(after_failed.map_or(0, |place| place + 1));
    let mut queue: VecDeque<String> = named.iter().cloned().chain(addresses).collect();
    let probe = &probe;
    let ask = |address: String, is_repeat: bool| async move {
        if is_repeat {
            sleep(STAGGER).await;
        }
        (address.clone(), probe(address).await)
    };
    let mut questions = FuturesUnordered::new();
    let (mut asked, mut awaited) = (HashSet::new(), HashSet::new());
    let (mut fallback, mut first_answer) = (None, None::<Instant>);
    let mut failure = Status::invalid_argument("no address of a coordinator is configured");
    loop {
        queue.retain(|address| !asked.contains(address));
        if let Some(address) = queue.pop_front() {
            asked.insert(address.clone());
            awaited.insert(address.clone());
            questions.push(ask(address, false));
        } else if awaited.is_empty()
            || (first_answer.is_some_and(|at| at.elapsed() >= STRAGGLER_TIMEOUT)
                && named.as_ref().is_none_or(|named| !awaited.contains(named)))
        {
            return fallback.ok_or(failure);
        }
        let Ok(Some((address, answer))) = timeout(STAGGER, questions.next()).await else {
            continue;
        };
        awaited.remove(&address);
        let (connection, reply) = match answer {
            Ok(answer) => answer,
            Err(error) => {
                failure = error;
                continue;
            }
        };
        let is_named = Some(&address) == named.as_ref();
        let leads = reply.as_ref().map_or(is_named, |reply| reply.leads);
        if leads && (is_named || Some(&address) != failed.as_ref()) {
            return Ok((address, connection));
        }
        if let Some(reply) = reply.filter(|_| !leads) {
            queue.extend(reply.coordinators.into_iter().map(|it| it.address));
            named = Some(reply.leader).filter(|leader| !leader.is_empty());
            if let Some(leader) = &named {
                queue.push_front(leader.clone());
            }
            questions.push(ask(address.clone(), true));
        }
        first_answer.get_or_insert_with(Instant::now);
        if leads || fallback.is_none() {
            fallback = Some((address, connection));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HUNG: u64 = 12_000;

    /// Searches among a, b and c. `world` gives, for an address and a time, the milliseconds until
    /// it answers and the leader that it names; `None` if it refuses the call.
    async fn search(
        plan: SearchPlan,
        world: impl Fn(&str, u128) -> (u64, Option<&'static str>),
    ) -> (Option<String>, u128) {
        let began = Instant::now();
        let probe = |address: String| {
            let (delay, leader) = world(&address, began.elapsed().as_millis());
            async move {
                sleep(Duration::from_millis(delay)).await;
                let reply = leader.map(|leader| FindLeaderReply {
                    leads: leader == address,
                    leader: leader.to_owned(),
                    ..FindLeaderReply::default()
                });
                if delay == HUNG { Err(Status::unavailable("hung")) } else { Ok(((), reply)) }
            }
        };
        let addresses = ["a", "b", "c"].map(String::from).to_vec();
        let found = find(SearchPlan { addresses, ..plan }, probe).await;
        (found.ok().map(|(address, ())| address), began.elapsed().as_millis())
    }

    #[tokio::test(start_paused = true)]
    async fn a_hung_coordinator_delays_the_search_only_while_it_leads() {
        for (elected_at, successor) in [(0, "c"), (0, "unlisted"), (3_000, "b")] {
            let (found, ms) = search(SearchPlan::default(), |address, now| match address {
                "a" => (HUNG, None),
                _ => (1, Some(if now < elected_at { "a" } else { successor })),
            })
            .await;
            assert_eq!(found.as_deref(), Some(successor));
            assert!(ms < elected_at + 250, "{ms}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_distant_leader_is_awaited_even_if_it_refuses_the_call() {
        for reply in [Some("c"), None] {
            let plan = SearchPlan { named: Some("c".into()), ..SearchPlan::default() };
            let found = search(plan, |address, _| (if address == "c" { 6_000 } else { 1 }, reply));
            assert_eq!(found.await.0.as_deref(), Some("c"));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn without_a_leader_any_coordinator_that_answers_is_taken() {
        let one = |address: &str, _| (if address == "b" { 1 } else { HUNG }, Some(""));
        let (found, ms) = search(SearchPlan::default(), one).await;
        assert!(found.as_deref() == Some("b") && ms < 1_500, "{found:?} after {ms} ms");
        assert_eq!(search(SearchPlan::default(), |_, _| (HUNG, None)).await.0, None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_that_refused_does_not_hide_a_slower_one() {
        let plan = SearchPlan { failed: Some("a".into()), ..SearchPlan::default() };
        let two = |address: &str, _| if address == "a" { (1, Some("a")) } else { (900, Some("c")) };
        assert_eq!(search(plan, two).await.0.as_deref(), Some("c"));
    }
}
