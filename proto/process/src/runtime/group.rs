//! Runs several members of a fabric in one process, which start together and stop in order.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use futures::future::{LocalBoxFuture, try_join_all};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt, TryFutureExt};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

/// Addresses that members listen on, by name.
pub type Addresses = BTreeMap<String, SocketAddr>;

/// A member that runs until its token is cancelled, and reports once that it serves requests.
pub struct GroupMember<E> {
    stop: CancellationToken,
    ready: LocalBoxFuture<'static, Result<Addresses, oneshot::error::RecvError>>,
    running: LocalBoxFuture<'static, Result<(), E>>,
}

impl<E: 'static> GroupMember<E> {
    /// `addresses` translates the member's report.
    pub fn new<R: 'static, Cause: Into<E>, F: Future<Output = Result<(), Cause>> + 'static>(
        run: impl FnOnce(oneshot::Sender<R>, CancellationToken) -> F,
        addresses: impl FnOnce(R) -> Addresses + 'static,
    ) -> Self {
        let (stop, (report, ready)) = (CancellationToken::new(), oneshot::channel());
        let running = Box::pin(run(report, stop.clone())).err_into().boxed_local();
        Self { stop, ready: ready.map_ok(addresses).boxed_local(), running }
    }
}

/// Runs until the token is cancelled or a member ends by itself. Then all stop, one after the other.
///
/// # Errors
/// The first error of a member.
pub async fn run<E>(
    members: Vec<GroupMember<E>>,
    ready: oneshot::Sender<Addresses>,
    token: CancellationToken,
) -> Result<(), E> {
    let (mut stops, mut reports, mut running) =
        (BTreeMap::new(), Vec::new(), FuturesUnordered::new());
    for (index, member) in members.into_iter().enumerate() {
        stops.insert(index, member.stop);
        reports.push(member.ready);
        running.push(member.running.map(move |result| (index, result)));
    }
    let mut announce =
        try_join_all(reports).map_ok(|all| ready.send(all.into_iter().flatten().collect())).fuse();
    let (mut result, mut is_stopping) = (Ok(()), false);
    while let Some(next) = stops.values().next() {
        if is_stopping {
            next.cancel();
        }
        tokio::select! {
            () = token.cancelled(), if !is_stopping => is_stopping = true,
            _ = &mut announce, if !is_stopping => {}
            Some((index, ended)) = running.next() => {
                stops.remove(&index);
                (result, is_stopping) = (result.and(ended), true);
            }
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::rc::Rc;

    use super::*;

    type Log = Rc<RefCell<Vec<String>>>;

    fn member(name: &'static str, log: &Log) -> GroupMember<&'static str> {
        let log = log.clone();
        let run = move |ready: oneshot::Sender<SocketAddr>, stop: CancellationToken| async move {
            if name == "broken" {
                return Err(name);
            }
            ready.send(([127, 0, 0, 1], 1).into()).ok();
            stop.cancelled().await;
            log.borrow_mut().push(format!("{name} stops"));
            tokio::task::yield_now().await;
            log.borrow_mut().push(format!("{name} ended"));
            Ok(())
        };
        GroupMember::new(run, move |address| [(name.to_owned(), address)].into())
    }

    #[tokio::test]
    async fn members_are_ready_together_and_stop_in_order() {
        let (log, token, (ready, addresses)) =
            (Log::default(), CancellationToken::new(), oneshot::channel());
        let running = run(vec![member("b", &log), member("a", &log)], ready, token.clone());
        let (result, addresses) = tokio::join!(running, addresses.inspect(|_| token.cancel()));
        assert_eq!((result, addresses.map(|all| all.len())), (Ok(()), Ok(2)));
        assert_eq!(*log.borrow(), ["b stops", "b ended", "a stops", "a ended"]);
    }

    #[tokio::test]
    async fn a_member_that_cannot_start_stops_the_others_and_the_group_is_never_ready() {
        let (log, (ready, addresses)) = (Log::default(), oneshot::channel());
        let members = ["a", "broken", "b"].map(|name| member(name, &log)).into();
        assert_eq!(run(members, ready, CancellationToken::new()).await, Err("broken"));
        assert!(addresses.await.is_err());
        assert_eq!(*log.borrow(), ["a stops", "a ended", "b stops", "b ended"]);
    }
}
