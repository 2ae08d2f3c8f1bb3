//! Sends the report on each month that has ended.

use outrider_process::runtime::blocking;

use super::news::{Attachment, Message};
use super::payload::Notification;
use super::{Notifier, ReceiverState, until};
use crate::reports::{document, monthly};

impl Notifier {
    /// A new receiver begins with the newest report.
    pub(super) async fn send_monthly_report(&self, line: &mut ReceiverState) {
        let now = self.leader.now();
        if !line.receiver.config.monthly_report || now.monotonic < line.not_before {
            return;
        }
        let record = format!("monthly report for {}", line.receiver.name);
        let sent_ms = self.sent_until(&record).filter(|sent_ms| *sent_ms <= now.unix_ms);
        let next = self.read(|state| {
            let mut kept =
                monthly::kept(state, now.unix_ms).filter(|(_, it)| it.created_ms <= now.unix_ms);
            let next = match sent_ms {
                Some(sent_ms) => kept.find(|(_, report)| report.created_ms > sent_ms),
                None => kept.next_back(),
            };
            next.map(|(month, report)| (month, report.clone()))
        });
        let Some((month, packed)) = next else { return };
        let sent = until(record, packed.created_ms);
        let compose = move || {
            let report = monthly::unpack(&packed)?;
            let text = format!(
                "{}\nThe whole report: `outrider report --month {month} --html`\n",
                document::summary(&report).join("\n")
            );
            let file = Attachment {
                name: document::file_name(&report),
                media_type: document::MEDIA_TYPE,
                content: document::render(&report).into(),
            };
            let subject = format!("Outrider: backup report for {month}");
            Some(Message {
                attachments: vec![file],
                ..Message::new(subject, text, &report.installation.fabric, Notification::default())
            })
        };
        if let Ok(Some(message)) = blocking::spawn(compose).await {
            self.deliver(line, &message, sent).await;
        }
    }
}
