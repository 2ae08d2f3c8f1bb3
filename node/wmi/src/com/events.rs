//! A subscription: one thread that waits for events, and a bounded queue to the reader.

use std::time::{Duration, Instant};

use tokio::sync::{mpsc, oneshot};

use super::apartment::Com;
use super::failure::ComError;
use super::overflow::Overflow;
use super::session::Session;
use super::status;
use crate::{EventStream, Object, WmiError};

/// Number of events that can wait for the reader. Further events are lost, and the reader gets
/// [`WmiError::EventsLost`].
const MAX_QUEUED_EVENTS: usize = 1024;

/// Starts the thread and waits until the subscription is active or was refused. The thread ends
/// within one time slice after the stream is dropped. It also ends when the provider fails, which
/// ends the stream.
pub(super) async fn subscribe(namespace: &str, wql: &str) -> Result<EventStream, WmiError> {
    let started = Instant::now();
    let operation = || status::Operation {
        namespace: namespace.to_owned(),
        what: wql.to_owned(),
        waited: started.elapsed(),
    };
    let (stands, standing) = oneshot::channel();
    let (sender, receiver) = mpsc::channel(MAX_QUEUED_EVENTS);
    let (space, query) = (namespace.to_owned(), wql.to_owned());
    std::thread::Builder::new()
        .name("wmi-events".into())
        .spawn(move || listen(&space, &query, stands, &sender))
        .map_err(|e| status::unreachable(format!("no thread: {e}"), operation()))?;
    match standing.await {
        Ok(Ok(())) => Ok(EventStream::new(receiver)),
        Ok(Err(ComError::Com { code, message })) => Err(status::error(code, &message, operation())),
        Ok(Err(_)) | Err(_) => Err(status::unreachable("the thread ended".into(), operation())),
    }
}

type Event = Result<Object, WmiError>;

fn listen(
    namespace: &str,
    wql: &str,
    stands: oneshot::Sender<Result<(), ComError>>,
    sender: &mpsc::Sender<Event>,
) {
    let opened = Com::enter().map_err(ComError::from).and_then(|com| {
        let session = Session::open(namespace)?;
        let events = session.listen(wql)?;
        Ok((events, session, com))
    });
    let (events, session, _com) = match opened {
        Ok(opened) => opened,
        Err(e) => {
            // The subscriber may have stopped waiting.
            let _ = stands.send(Err(e));
            return;
        }
    };
    if stands.send(Ok(())).is_err() {
        return;
    }
    let mut queue = Queue { sender, lost: false };
    let mut overflow = Overflow::default();
    while !sender.is_closed() {
        match session.next_event(&events) {
            Ok(Some(event)) => {
                overflow.works();
                queue.push(Ok(event));
            }
            Ok(None) => {
                overflow.works();
                queue.tell_lost();
            }
            // One event could not be read. The subscription continues.
            Err(ComError::Arguments(_)) => queue.lose(),
            Err(ComError::Com { code: QUOTA, message }) => {
                queue.lose();
                match overflow.failed() {
                    Some(pause) => rest(pause, sender),
                    None => {
                        return end(ComError::Com { code: QUOTA, message }, namespace, wql, sender);
                    }
                }
            }
            Err(e) => return end(e, namespace, wql, sender),
        }
    }
}

/// `WBEM_E_QUOTA_VIOLATION`: WMI's own queue overflowed.
const QUOTA: u32 = 0x8004_106C;
/// Interval at which a pause checks whether the reader still exists.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

fn rest(pause: Duration, sender: &mpsc::Sender<Event>) {
    let until = Instant::now() + pause;
    while !sender.is_closed() && Instant::now() < until {
        std::thread::sleep(POLL_INTERVAL.min(until.saturating_duration_since(Instant::now())));
    }
}

/// Sends the final error to the reader. Waits until its queue has room or is dropped.
fn end(failure: ComError, namespace: &str, wql: &str, sender: &mpsc::Sender<Event>) {
    tracing::warn!(%namespace, error = ?failure, "the subscription to WMI events ended");
    let operation = status::Operation {
        namespace: namespace.to_owned(),
        what: wql.to_owned(),
        waited: Duration::ZERO,
    };
    let error = match failure {
        ComError::Com { code, message } => status::error(code, &message, operation),
        other => status::unreachable(format!("the subscription ended: {other:?}"), operation),
    };
    // The reader may already be dropped.
    let _ = sender.blocking_send(Err(error));
}

/// The queue to the reader, and whether the reader must still be notified of lost events.
struct Queue<'a> {
    sender: &'a mpsc::Sender<Event>,
    lost: bool,
}

impl Queue<'_> {
    fn lose(&mut self) {
        self.lost = true;
        self.tell_lost();
    }

    fn push(&mut self, event: Event) {
        self.tell_lost();
        if !self.lost && self.sender.try_send(event).is_err() {
            self.lost = true;
        }
    }

    fn tell_lost(&mut self) {
        if self.lost && self.sender.try_send(Err(WmiError::EventsLost)).is_ok() {
            self.lost = false;
        }
    }
}
