//! What a request is known to harm (promise 21).
//!
//! A *note* only informs, and is plain text. A [`Risk`] is a loss, wrong data, a leak or harm to
//! production. It cannot be printed: its text is only available as the error [`UnacceptedRisk`], so
//! whoever meets one either has the operator's consent or stops.

use tonic::Status;

use crate::error_code::RISK_NOT_ACCEPTED;
use crate::rpc::ErrorDetail;
use crate::status::detailed;

/// Harm that a request would do, with the one option that accepts it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use = "a risk stops the request, unless it is accepted"]
pub struct Risk {
    harm: String,
    option: &'static str,
}

impl Risk {
    /// `harm` says what would happen, to which object, and the safe way if there is one. `option` is
    /// spelled as on the command line, such as `--again`.
    pub fn new(harm: impl Into<String>, option: &'static str) -> Self {
        Self { harm: harm.into(), option }
    }

    /// Lets the request continue only if it has the risk's option.
    ///
    /// # Errors
    /// The risk is not accepted.
    pub fn unless(self, is_accepted: bool) -> Result<(), UnacceptedRisk> {
        if is_accepted { Ok(()) } else { Err(self.refusal()) }
    }

    /// Stops a request that is known to lack the risk's option.
    #[must_use]
    pub fn refusal(self) -> UnacceptedRisk {
        let harm = self.harm.trim_end_matches('.').to_owned();

        UnacceptedRisk { harm, option: self.option }
    }
}

/// The refusal of a request that would do harm. Nothing has changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{harm}; {option} accepts this")]
pub struct UnacceptedRisk {
    /// What would happen.
    pub harm: String,
    /// The option that accepts it.
    pub option: &'static str,
}

impl From<UnacceptedRisk> for Status {
    fn from(risk: UnacceptedRisk) -> Self {
        let detail = ErrorDetail {
            message: risk.to_string(),
            option: risk.option.to_owned(),
            harm: risk.harm,
            ..ErrorDetail::default()
        };

        detailed(&RISK_NOT_ACCEPTED, detail)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_risk_stops_a_request_without_its_option_and_names_that_option() {
        let risk = Risk::new("This discards the new work of VM \"web\".", "--again");
        assert_eq!(risk.clone().unless(true), Ok(()));

        let refusal = Status::from(risk.unless(false).unwrap_err());
        let detail = crate::status::detail(&refusal).unwrap();
        assert_eq!(detail.code, RISK_NOT_ACCEPTED.code);
        assert_eq!(
            detail.message,
            "This discards the new work of VM \"web\"; --again accepts this"
        );
    }
}
