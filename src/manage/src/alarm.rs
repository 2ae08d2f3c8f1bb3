//! `outrider alarm`

use std::process::ExitCode;

use clap::{Args, Subcommand};
use outrider_api as api;
use outrider_api::call::Endpoint;
use outrider_client::Operator;
use outrider_terminal::{CommandError, CommandResult, output};

use super::connect::Connection;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List the active alarms
    List(Connection),
    /// Show alarms in full, with what to do
    Show(AlarmSelection),
    /// Mark alarms as known until they end. They stay active, and `outrider status --check` still reports them
    Acknowledge {
        #[command(flatten)]
        selection: AlarmSelection,
        /// A note for other operators
        #[arg(long, default_value = "", hide_default_value = true, value_name = "TEXT")]
        note: String,
        /// Withdraw the acknowledgement
        #[arg(long, conflicts_with = "note")]
        undo: bool,
    },
    /// Carry out what another operator has asked for, as its alarm approval-pending shows it
    Approve(RequestChoice),
    /// End a request for approval without carrying it out
    Reject(RequestChoice),
}

#[derive(Debug, Args)]
pub(super) struct RequestChoice {
    /// The id of the request, which the object of its alarm has
    request: String,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Args)]
pub(super) struct AlarmSelection {
    /// The code, such as host-down
    code: String,
    /// The object, such as host/hv1; without it, all alarms with this code
    object: Option<String>,
    #[command(flatten)]
    connection: Connection,
}

pub(super) async fn run(command: Command, json: bool) -> CommandResult {
    match command {
        Command::List(connection) => {
            let alarms = active(&connection.open()?).await?;
            print(alarms, json, list);
        }
        Command::Show(selection) => {
            print(selection.select(&selection.connection.open()?).await?, json, show);
        }
        Command::Acknowledge { selection, note, undo } => {
            let operator = selection.connection.open()?;
            for alarm in selection.select(&operator).await?.alarms {
                let (code, object) = (alarm.code, alarm.object);
                let request = api::AcknowledgeRequest { code, object, note: note.clone(), undo };
                operator.call_raw(api::alert_calls::acknowledge(), &request).await?;
            }
            let mut found = active(&operator).await?;
            found.alarms.retain(|alarm| selection.matches(alarm));
            print(found, json, list);
        }
        Command::Approve(choice) => {
            choice.end(api::approval_calls::approve(), "approved and done", json).await?;
        }
        Command::Reject(choice) => {
            choice.end(api::approval_calls::reject(), "rejected", json).await?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

impl RequestChoice {
    async fn end(
        &self,
        call: Endpoint<api::Empty, api::PendingApproval>,
        result: &str,
        json: bool,
    ) -> Result<(), CommandError> {
        let request = self.connection.open()?.call(call.of(&self.request), &api::Empty {}).await?;

        if json {
            output::result(true, &request);
        } else {
            println!("the request of {} is {result} ({})", request.asked_by, request.what);
        }
        Ok(())
    }
}

/// The coordinator's alarms, and those that only this command can detect.
async fn active(operator: &Operator) -> Result<api::AlarmList, CommandError> {
    let status = operator.status().await?;
    Ok(api::AlarmList { alarms: super::status::alarms(operator, &status), stale: status.stale })
}

impl AlarmSelection {
    fn matches(&self, alarm: &api::Alarm) -> bool {
        alarm.code == self.code && self.object.as_ref().is_none_or(|object| *object == alarm.object)
    }

    async fn select(&self, operator: &Operator) -> Result<api::AlarmList, CommandError> {
        let mut found = active(operator).await?;
        found.alarms.retain(|alarm| self.matches(alarm));
        if found.alarms.is_empty() {
            let of =
                self.object.as_ref().map(|object| format!(" for {object:?}")).unwrap_or_default();
            return Err(CommandError::refused(format!("no alarm {:?} is active{of}", self.code))
                .hint("List the active ones with `outrider alarm list`."));
        }
        Ok(found)
    }
}

fn print(found: api::AlarmList, json: bool, text: fn(Vec<api::Alarm>)) {
    if json {
        output::result(true, &found);
    } else {
        text(found.alarms);
    }
}

fn list(alarms: Vec<api::Alarm>) {
    if alarms.is_empty() {
        return eprintln!("no alarm is active");
    }
    let rows = alarms.into_iter().map(|alarm| {
        let by = output::or_dash(&alarm.acknowledged.unwrap_or_default().by);
        [alarm.code, alarm.object, by, alarm.what]
    });
    output::table(["code", "object", "acknowledged by", "what"], rows.collect()).print();
}

fn show(alarms: Vec<api::Alarm>) {
    for alarm in alarms {
        let mut fields = vec![
            ("alarm", alarm.code),
            ("object", alarm.object),
            ("what", alarm.what),
            ("next", alarm.next),
        ];
        if let Some(api::AlarmAcknowledgement { by, unix_ms, note }) = alarm.acknowledged {
            fields.extend([
                ("acknowledged", format!("{} by {by}", output::time(unix_ms))),
                ("note", note),
            ]);
        }
        output::fields(fields);
        println!();
    }
}
