//! Sends notifications when alarms begin and when they end.
//!
//! The state records what was sent to each receiver, so a new leader continues where the previous
//! one stopped. If a leader dies after sending a notification and before recording it, the
//! notification is sent twice. None is lost.
//!
//! | file | purpose |
//! | --- | --- |
//! | `news` | determines which alarms a receiver has not been sent yet, and writes the text; pure |
//! | `receiver` | the receivers: each mail address and each webhook |
//! | `restores` | reports restores that have ended |
//! | `payload` | the JSON that webhooks receive |
//! | `mail`, `webhook` | deliver the notifications |

#[cfg(test)]
mod failures;
mod mail;
mod news;
mod payload;
mod receiver;
mod restores;
mod webhook;

use std::sync::Arc;
use std::time::Duration;

use news::{AlarmHistory, Coverage, Message};
use outrider_control::alarm::{Alarm, AlarmCode};
use outrider_process::runtime::backoff::Backoff;
use outrider_proto::rpc;
use outrider_state::coordinators::notifications::SentNotification;
use outrider_state::jobs::{Job, Jobs};
use outrider_state::{Change, State};
pub use receiver::all as receivers;
use receiver::{DeliveryError, Receiver};
use tokio_util::sync::CancellationToken;

use crate::config::pace::NotificationTimes;
use crate::config::{AlertsConfig, ProxyConfig};
use crate::leader::{JobOutlook, Leader};

/// Interval between two checks of the alarms.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// First and longest pause after a notification that could not be sent.
const MIN_RETRY_INTERVAL: Duration = Duration::from_secs(10);
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(600);
/// Time limit for a test message. A member that forwards the console's call waits a little longer.
const TEST_TIMEOUT: Duration = Duration::from_secs(15);

/// Sends notifications while this member leads.
pub(crate) struct Notifier {
    pub(crate) leader: Arc<Leader>,
    pub(crate) config: AlertsConfig,
    pub(crate) proxy: ProxyConfig,
    /// Describes a job as the API does.
    pub(crate) describe_job: fn(&State, &JobOutlook, &Job) -> rpc::Job,
}

struct ReceiverState {
    receiver: Receiver,
    backoff: Backoff,
    not_before: Duration,
    /// When the last notification was accepted.
    sent: Option<Duration>,
    failure: Option<Alarm>,
    /// The jobs when the receiver was last up to date about restores.
    jobs: Jobs,
}

impl Notifier {
    /// Runs until the token is cancelled.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let mut lines: Vec<ReceiverState> = receivers(&self.config)
            .into_iter()
            .map(|receiver| ReceiverState {
                receiver,
                backoff: Backoff::new(MIN_RETRY_INTERVAL, MAX_RETRY_INTERVAL, Backoff::any_seed()),
                not_before: Duration::ZERO,
                sent: None,
                failure: None,
                jobs: Jobs::default(),
            })
            .collect();
        if lines.is_empty() {
            return stop.cancelled().await;
        }
        // The configuration was checked when the coordinator started.
        let Ok(pace) = NotificationTimes::new(&self.config) else { return stop.cancelled().await };
        let mut standing = AlarmHistory::new(self.config.after);
        let began_ms = self.leader.member().clock().unix_millis();
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
            if self.leader.member().leads().is_none() {
                standing = AlarmHistory::new(self.config.after);
                self.leader.board.set("alerts", Vec::new());
                continue;
            }
            standing.update(
                crate::alarms::active(&self.leader),
                self.leader.member().clock().monotonic(),
            );
            // Receivers are served at the same time, so that one that hangs does not delay the others.
            let rounds: Vec<_> =
                lines.iter_mut().map(|line| self.serve(line, &standing, &pace, began_ms)).collect();
            tokio::select! {
                () = stop.cancelled() => return,
                _ = futures::future::join_all(rounds) => {}
            }
            let failures = lines.iter().filter_map(|line| line.failure.clone()).collect();
            self.leader.board.set("alerts", failures);
        }
    }

    async fn serve(
        &self,
        line: &mut ReceiverState,
        standing: &AlarmHistory,
        pace: &NotificationTimes,
        began_ms: u64,
    ) {
        self.send(line, standing, pace).await;
        self.report(line, pace, began_ms).await;
        self.report_restores(line, began_ms).await;
    }

    /// Sends the regular report if it is due. The state records when it was sent last.
    async fn report(&self, line: &mut ReceiverState, pace: &NotificationTimes, began_ms: u64) {
        let clock = self.leader.member().clock();
        let record = format!("report for {}", line.receiver.name());
        let last = self.sent_until(&record);
        let now_ms = clock.unix_millis();
        let waits = clock.monotonic() < line.not_before;
        if waits || !pace.reports(last.unwrap_or(began_ms), now_ms) {
            return;
        }
        let overview = self.leader.protection();
        let vms = self.leader.member().replica().read(|state| Coverage::of(state, &overview));
        let fabric = self.leader.settings().fabric.to_string();
        let message = Message::report(&crate::alarms::active(&self.leader), &vms, &fabric);
        self.deliver(line, &message, until(record, now_ms)).await;
    }

    /// The time that [`until`] has recorded, Unix milliseconds.
    fn sent_until(&self, record: &str) -> Option<u64> {
        self.leader
            .member()
            .replica()
            .read(|state| state.alerts.get(record)?.get("sent")?.parse().ok())
    }

    /// Sends a message and records `sent` in the state. Returns whether the receiver accepted it.
    async fn deliver(
        &self,
        line: &mut ReceiverState,
        message: &Message,
        sent: SentNotification,
    ) -> bool {
        if let Err(failure) = line.receiver.send(message, &self.proxy).await {
            self.failed(line, &failure);
            return false;
        }
        line.backoff = Backoff::new(MIN_RETRY_INTERVAL, MAX_RETRY_INTERVAL, Backoff::any_seed());
        line.failure = None;
        if let Err(error) = self.leader.propose(Change::AlertSent(Box::new(sent))).await {
            tracing::warn!(%error, receiver = line.receiver.name(), "a message may be sent again");
            line.not_before = self.leader.member().clock().monotonic() + MIN_RETRY_INTERVAL;
        }
        true
    }

    fn failed(&self, line: &mut ReceiverState, failure: &DeliveryError) {
        let (name, reason) = (line.receiver.name(), failure.to_string());
        let pause = failure.retry_after.unwrap_or_else(|| line.backoff.next_wait());
        tracing::warn!(reason, receiver = name, "a message about alarms was not sent");
        line.not_before = self.leader.member().clock().monotonic() + pause;
        line.failure = Some(Alarm::new(
            AlarmCode::AlertsFailing,
            format!("receiver/{name}"),
            format!("messages about alarms do not reach {name}: {reason}"),
            "correct [alerts] in coordinator.toml and try it with `outrider coordinator test-alerts --config FILE`",
        ));
    }

    async fn send(
        &self,
        line: &mut ReceiverState,
        standing: &AlarmHistory,
        pace: &NotificationTimes,
    ) {
        let clock = self.leader.member().clock();
        if clock.monotonic() < line.not_before {
            return;
        }
        let name = line.receiver.name();
        let known = self
            .leader
            .member()
            .replica()
            .read(|state| state.alerts.get(name).cloned().unwrap_or_default());
        let wanted = |alarm: &Alarm| line.receiver.wants(alarm.code.as_str());
        let Some(news) = standing.news_for(&known, wanted) else { return };
        let urgent = news.began.iter().any(|alarm| alarm.code.is_urgent());
        let since_last = line.sent.map(|at| clock.monotonic().saturating_sub(at));
        if pace.waits(urgent, clock.unix_millis(), since_last) {
            return;
        }
        let message = Message::about(&news, &self.leader.settings().fabric.to_string());
        let sent = SentNotification {
            receiver: name.to_owned(),
            began: news.began.iter().map(|a| (news::key(a), a.what.clone())).collect(),
            ended: news.ended.keys().cloned().collect(),
        };
        if self.deliver(line, &message, sent).await {
            line.sent = Some(clock.monotonic());
        }
    }
}

/// Records under a name that everything up to a time was sent.
fn until(record: String, unix_ms: u64) -> SentNotification {
    SentNotification {
        receiver: record,
        began: [("sent".to_owned(), unix_ms.to_string())].into(),
        ended: Vec::new(),
    }
}

/// Sends a test notification to each receiver. Returns the receivers' names, with the error if it
/// failed.
pub async fn test(
    config: &AlertsConfig,
    proxy: &ProxyConfig,
    fabric: &str,
) -> Vec<(String, Result<(), String>)> {
    let message = &Message::test(fabric);
    let results = receivers(config).into_iter().map(|receiver| async move {
        let sent = tokio::time::timeout(TEST_TIMEOUT, receiver.send(message, proxy)).await;
        let sent = sent.map(|sent| sent.map_err(|failure| failure.to_string()));
        let sent =
            sent.unwrap_or_else(|_| Err(format!("no answer within {} s", TEST_TIMEOUT.as_secs())));
        (receiver.name().to_owned(), sent)
    });
    futures::future::join_all(results).await
}
