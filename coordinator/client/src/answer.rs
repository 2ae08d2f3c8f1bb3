//! The answer to a call, and the status for one that has failed.

use outrider_api::{Advice, ErrorAnswer, ErrorDetails};
use outrider_proto::error_code::{self, BAD_REQUEST, MIXED_RELEASES};
use outrider_proto::rpc::ErrorDetail;
use outrider_proto::status::{detailed, status};
use tonic::Status;

const OWN_RELEASE: &str = env!("CARGO_PKG_VERSION");

pub(crate) struct Answer {
    /// Of HTTP.
    pub(crate) status: u32,
    /// Of the coordinator, if it names it.
    pub(crate) release: Option<String>,
    pub(crate) body: Vec<u8>,
}

impl Answer {
    pub(crate) fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }

    pub(crate) fn checked(self, has_coded_objections: bool) -> Result<Self, Status> {
        if self.is_success() { Ok(self) } else { Err(self.failure(has_coded_objections)) }
    }

    /// The error that the body reports.
    pub(crate) fn failure(&self, has_coded_objections: bool) -> Status {
        let ErrorDetails { message, hint, code, remedies, .. } =
            match serde_json::from_slice(&self.body) {
                Ok(ErrorAnswer { error }) => error,
                Err(error) => return self.unreadable(&error),
            };

        // An operation's own objection has no code, and its message has the advice.
        let is_objection = code == BAD_REQUEST.code && hint.is_empty();

        Advice { text: message, remedies }.into_status(|message| match self.status {
            _ if !is_objection => self.refusal(message, hint, &code),
            _ if has_coded_objections => status(&BAD_REQUEST, message),
            404 => Status::not_found(message),
            409 => Status::failed_precondition(message),
            _ => Status::invalid_argument(message),
        })
    }

    fn refusal(&self, message: String, hint: String, code: &str) -> Status {
        if code == BAD_REQUEST.code && self.is_of_other_release() {
            return self
                .mixed_releases(&format!("does not understand a call of this command: {message}"));
        }

        match error_code::find(code) {
            Some(code) => detailed(code, ErrorDetail { message, hint, ..ErrorDetail::default() }),
            None => Status::internal(format!("{message} ({code})")),
        }
    }

    /// The body is not the JSON of this call.
    pub(crate) fn unreadable(&self, error: &serde_json::Error) -> Status {
        // The call may be a preview, or one of several that its command makes.
        let event = format!(
            "has sent an answer that cannot be read ({error}); `outrider audit` shows whether this \
             command has changed anything"
        );

        match self.is_of_other_release() {
            true => self.mixed_releases(&event),
            false => Status::internal(format!("the leading coordinator {event}")),
        }
    }

    fn is_of_other_release(&self) -> bool {
        self.release.as_deref() != Some(OWN_RELEASE)
    }

    fn mixed_releases(&self, event: &str) -> Status {
        let release = self.release.as_deref().unwrap_or("an earlier release");
        let detail = ErrorDetail {
            message: format!(
                "the leading coordinator runs {release}, and this command line is {OWN_RELEASE}; \
                 the coordinator {event}"
            ),
            hint: "Finish the upgrade, or use the command line of the coordinator's release."
                .into(),
            ..ErrorDetail::default()
        };

        detailed(&MIXED_RELEASES, detail)
    }
}

#[cfg(test)]
mod tests {
    use outrider_proto::status::detail;
    use serde_json::json;
    use tonic::Code;

    use super::*;

    fn refusal(release: Option<&str>, status: u32, hint: &str, code: &str) -> Status {
        let body = json!({"error": {"message": "no", "hint": hint, "code": code}});
        let release = release.map(str::to_owned);

        Answer { status, release, body: body.to_string().into() }.failure(false)
    }

    #[test]
    fn a_refusal_keeps_its_sentence_its_advice_and_its_code() {
        let detail = detail(&refusal(Some(OWN_RELEASE), 403, "do this", "OUT-C-0061")).unwrap();

        assert_eq!([detail.message, detail.hint, detail.code], ["no", "do this", "OUT-C-0061"]);
    }

    #[test]
    fn a_refusal_keeps_its_remedies() {
        let remedies = json!([{"action": "confirm_clock"}]);
        let error =
            json!({"message": "no", "hint": "", "code": "OUT-C-0065", "remedies": remedies});
        let body = json!({ "error": error }).to_string().into();

        let failure = Answer { status: 409, release: None, body }.failure(false);
        assert_eq!(Advice::from(&failure).remedies, [outrider_api::Remedy::ConfirmClock]);
    }

    #[test]
    fn an_objection_without_a_code_gets_none() {
        let objection = refusal(None, 409, "", BAD_REQUEST.code);

        assert_eq!((objection.code(), objection.message()), (Code::FailedPrecondition, "no"));
        assert_eq!(detail(&objection), None);
    }

    #[test]
    fn a_call_with_coded_objections_gives_them_the_general_code() {
        let body = json!({"error": {"message": "no", "hint": "", "code": BAD_REQUEST.code}});
        let answer = Answer { status: 404, release: None, body: body.to_string().into() };

        let detail = detail(&answer.failure(true)).unwrap();
        assert_eq!([detail.message, detail.code], ["no", BAD_REQUEST.code]);
    }

    #[test]
    fn a_request_that_another_release_does_not_understand_names_both_releases() {
        let failure = refusal(Some("0.9.0"), 404, BAD_REQUEST.remedy, BAD_REQUEST.code);

        assert_eq!(detail(&failure).unwrap().code, MIXED_RELEASES.code);
        assert!(failure.message().contains("0.9.0") && failure.message().contains(OWN_RELEASE));
    }
}
