//! Reads a request from the command line.

use clap::{ArgMatches, Args, Command, Error, FromArgMatches};

/// The flags of a request. As with its JSON keys, none is required, and an omitted one has its
/// default.
#[derive(Debug)]
pub struct Flags<Request>(pub Request);

impl<Request: Args + Default> Args for Flags<Request> {
    fn augment_args(command: Command) -> Command {
        Request::augment_args_for_update(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Request::augment_args_for_update(command)
    }
}

impl<Request: FromArgMatches + Default> FromArgMatches for Flags<Request> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        let mut request = Request::default();
        request.update_from_arg_matches(matches)?;

        Ok(Self(request))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        self.0.update_from_arg_matches(matches)
    }
}
