//! `outrider fabric token`: tokens with which machines join the fabric.

use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::{Args, Subcommand, ValueEnum};
use outrider_api as api;
use outrider_process::identity::token::JoinToken;
use outrider_proto::source::guest_name;
use outrider_terminal::{CommandError, CommandResult, duration, output};

use crate::connect::Connection;
use crate::show;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Let one machine (or several) join; prints the token
    Create(Create),
    /// List join tokens and the machines that used them
    List(Connection),
    /// Show a join token, without its secret
    Show {
        /// The token's id, or its beginning
        id: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Revoke a token; machines that joined by it stay
    Revoke {
        /// The token's id, or its beginning
        id: String,
        #[command(flatten)]
        connection: Connection,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Create {
    /// What the machine becomes; a guest is trusted only with its own backups
    #[arg(long, value_enum)]
    role: Joining,
    /// The only name that may join by it; without it any name that is not taken
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// The VM that a guest runs in; also its name, without --name
    #[arg(long)]
    vm: Option<String>,
    /// The guest cluster that a guest is a node of; its nodes share their keys and their shared disks
    #[arg(long, value_name = "NAME")]
    cluster: Option<String>,
    /// How long it can be used
    #[arg(long, default_value = "24h", value_parser = duration, value_name = "TIME")]
    valid: Duration,
    /// How many machines may join by it
    #[arg(long, default_value_t = 1, value_name = "N", conflicts_with = "name")]
    uses: u32,
    /// The machine named takes the place of a member of that name
    #[arg(long, requires = "name")]
    replace: bool,
    /// Addresses under which joining machines reach the coordinators; those of --coordinators by default
    #[arg(long = "address", value_delimiter = ',', value_name = "A,B,C")]
    addresses: Vec<String>,
    #[command(flatten)]
    connection: Connection,
}

/// Roles that join by tokens.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum Joining {
    Node,
    Storage,
    Guest,
}

pub(crate) async fn run(command: Command, json: bool) -> CommandResult {
    match command {
        Command::Create(options) => create(options, json).await,
        Command::List(connection) => {
            let list = connection.open()?.call(api::enrolment_calls::list_tokens(), &()).await?;
            if json {
                output::result(true, &list);
            } else {
                output::table(HEADERS, list.tokens.into_iter().map(row).collect()).print();
            }
            Ok(ExitCode::SUCCESS)
        }
        Command::Show { id, connection } => {
            let list = connection.open()?.call(api::enrolment_calls::list_tokens(), &()).await?;
            let found =
                list.tokens.into_iter().filter(|token| outrider_client::begins(&token.id, &id));
            let token = show::one("fabric token", &id, found)?;
            show::print(json, ("token", &token), HEADERS.into_iter().zip(row(token.clone())));
            Ok(ExitCode::SUCCESS)
        }
        Command::Revoke { id, connection } => {
            let call = api::enrolment_calls::revoke_token().of(&id);
            let answer = connection.open()?.call(call, &()).await?;
            if json {
                output::result(true, &answer);
            } else {
                let id = answer.token.id;
                eprintln!("token {id} is revoked; no machine can join with it any more");
            }
            Ok(ExitCode::SUCCESS)
        }
    }
}

/// The addresses of the present coordinators. An operator who reaches them at other addresses, as
/// through a gateway, passes these on instead.
async fn current_addresses(
    operator: &outrider_client::Operator,
) -> Result<Vec<String>, CommandError> {
    let members = operator.coordinators().await?.into_iter().filter(|member| member.votes);
    let current = Vec::from_iter(members.map(|member| member.address));
    let is_direct = operator.members().iter().any(|address| current.contains(address));
    Ok(if is_direct { current } else { operator.members().to_vec() })
}

async fn create(mut options: Create, json: bool) -> CommandResult {
    if matches!(options.role, Joining::Guest) {
        let name = options
            .name
            .as_ref()
            .or(options.vm.as_ref())
            .ok_or_else(|| CommandError::usage("a guest needs --name or --vm"))?;
        options.name = Some(guest_name(options.cluster.as_deref(), name));
    } else if options.cluster.is_some() {
        return Err(CommandError::usage("--cluster is only for the role guest"));
    }
    let operator = options.connection.open()?;
    let identity = operator.identity();
    let role = match options.role {
        Joining::Node | Joining::Guest => api::JoiningRole::Node,
        Joining::Storage => api::JoiningRole::Storage,
    };
    let addresses = if options.addresses.is_empty() {
        current_addresses(&operator).await?
    } else {
        options.addresses
    };
    let expires = SystemTime::now() + options.valid;
    let expires_unix = expires.duration_since(UNIX_EPOCH).map_or(0, |t| t.as_secs());
    let token = JoinToken::new(
        identity.peer().fabric.clone(),
        role.into(),
        options.name.clone(),
        identity.ca_cert(),
        expires_unix,
        addresses.clone(),
    );
    let request = api::NewJoinToken {
        role,
        name: options.name,
        valid_ms: Some(u64::try_from(options.valid.as_millis()).unwrap_or(u64::MAX)),
        uses: Some(options.uses),
        replace: options.replace,
        addresses: Vec::new(),
        vm: options.vm.unwrap_or_default(),
        public_key: Some(hex::encode(token.public_key())),
    };
    let made = operator.call(api::enrolment_calls::create_token(), &request).await?.token;
    let text = token.to_text();
    if json {
        output::result(true, &api::CreatedJoinToken { join: text, token: made });
        return Ok(ExitCode::SUCCESS);
    }
    println!("{text}");
    let what = if role == api::JoiningRole::Node {
        "outrider node install --join"
    } else {
        "outrider fabric join"
    };
    eprintln!(
        "token {}, until {}; anyone who has it can join: treat it as a password. The machine runs `{what} TOKEN` \
         and speaks to {}",
        made.id,
        output::time(made.expires_unix_ms),
        addresses.join(", ")
    );
    Ok(ExitCode::SUCCESS)
}

const HEADERS: [&str; 8] = ["token", "role", "for", "state", "used", "joined", "ends", "made by"];

fn row(t: api::JoinToken) -> [String; 8] {
    let joined = t.used.iter().map(|u| u.name.clone()).collect::<Vec<_>>().join(", ");
    let name = match (t.name.as_str(), t.replace) {
        ("", _) => "any".to_owned(),
        (name, false) => name.to_owned(),
        (name, true) => format!("{name} (replaces)"),
    };
    let uses = format!("{} of {}", t.used.len(), t.uses);
    let state =
        if t.revoked_by.is_empty() { t.state } else { format!("revoked by {}", t.revoked_by) };
    let ends = output::time(t.expires_unix_ms);
    [t.id, t.role, name, state, uses, output::or_dash(&joined), ends, t.created_by]
}
