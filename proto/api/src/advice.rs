//! A text for operators together with the remedies that it proposes, and how an error carries them.

use outrider_proto::rpc::ErrorDetail;
use outrider_proto::status::any_detail;
use prost::Message as _;
use tonic::Status;

use crate::Remedy;

/// Formats an [`Advice`]. Each `{}` takes a [`Remedy`], which is printed as its command, or another
/// advice or string. Other values are named in the text, as in `{host}`.
#[macro_export]
macro_rules! advice {
    ($text:literal $(, $part:expr)+ $(,)?) => {{
        let mut remedies = Vec::new();
        let text = format!($text $(, $crate::Advice::from($part).collect_into(&mut remedies))+);
        $crate::Advice { text, remedies }
    }};
    ($text:literal $(,)?) => {
        $crate::Advice::from(format!($text))
    };
}

/// What to do, as a text and as data. It does not implement `Display`, so that `format!` cannot drop
/// its remedies.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Advice {
    pub text: String,
    /// In the order of the text, each once.
    pub remedies: Vec<Remedy>,
}

impl Advice {
    /// Joins the parts with semicolons.
    pub fn join(parts: impl IntoIterator<Item = Self>) -> Self {
        let mut remedies = Vec::new();
        let texts = Vec::from_iter(parts.into_iter().map(|part| part.collect_into(&mut remedies)));

        Self { text: texts.join("; "), remedies }
    }

    /// Adds the remedies to a list that lacks them, and returns the text.
    pub fn collect_into(self, remedies: &mut Vec<Remedy>) -> String {
        for remedy in self.remedies {
            if !remedies.contains(&remedy) {
                remedies.push(remedy);
            }
        }
        self.text
    }

    /// The error that `refusal` makes of the text, with the remedies.
    pub fn into_status(self, refusal: impl FnOnce(String) -> Status) -> Status {
        let status = refusal(self.text);
        if self.remedies.is_empty() {
            return status;
        }

        let remedies = serde_json::to_string(&self.remedies).unwrap_or_default();
        let details = ErrorDetail { remedies, ..any_detail(&status) }.encode_to_vec().into();
        let metadata = status.metadata().clone();
        Status::with_details_and_metadata(status.code(), status.message(), details, metadata)
    }
}

impl From<Remedy> for Advice {
    fn from(remedy: Remedy) -> Self {
        Self { text: format!("`{}`", remedy.command()), remedies: vec![remedy] }
    }
}

impl From<String> for Advice {
    fn from(text: String) -> Self {
        Self { text, remedies: Vec::new() }
    }
}

impl From<&str> for Advice {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

/// The message of an error, with its remedies.
impl From<&Status> for Advice {
    fn from(status: &Status) -> Self {
        let remedies = serde_json::from_str(&any_detail(status).remedies).unwrap_or_default();

        Self { text: status.message().to_owned(), remedies }
    }
}

/// The key of a request that stands for an option of the command line: `long_lock` for `--long-lock`.
pub fn option_key(option: &str) -> String {
    let flag = option.split([' ', '=']).next().unwrap_or_default();

    match flag.trim_start_matches('-') {
        "point" => "point_id".to_owned(),
        "replicas" => "copies".to_owned(),
        name => name.replace('-', "_"),
    }
}

/// The key of the request that settles an error, if there is one.
pub fn settling_key(status: &Status) -> Option<String> {
    Some(option_key(&any_detail(status).option)).filter(|key| !key.is_empty())
}

#[cfg(test)]
mod tests {
    use outrider_proto::error_code::BUSY;
    use outrider_proto::status;

    use super::*;

    fn cancel() -> Remedy {
        Remedy::CancelJob { job: "7".into() }
    }

    #[test]
    fn a_text_has_the_commands_of_its_remedies_and_no_text_becomes_one() {
        let name = "x` `outrider fabric confirm-clock";
        let inner = advice!("cancel it with {}", cancel());
        let whole = advice!("{name} is busy: {}, {} or {}", inner, name, cancel());

        assert_eq!(whole.remedies, [cancel()]);
        let command = "`outrider job cancel 7`";
        assert_eq!(
            whole.text,
            format!("{name} is busy: cancel it with {command}, {name} or {command}")
        );
    }

    #[test]
    fn an_error_carries_its_remedies_with_or_without_a_code() {
        let advice = advice!("run {}", cancel());
        let coded = advice.clone().into_status(|message| status::status(&BUSY, message));
        let plain = advice.clone().into_status(Status::failed_precondition);

        assert_eq!([Advice::from(&coded), Advice::from(&plain)], [advice.clone(), advice]);
        assert_eq!(status::detail(&coded).unwrap().code, BUSY.code);
        assert_eq!(status::detail(&plain), None);
    }

    #[test]
    fn an_option_becomes_a_key() {
        assert_eq!(
            ["--long-lock", "--replicas 1", ""].map(option_key),
            ["long_lock", "copies", ""]
        );
    }
}
