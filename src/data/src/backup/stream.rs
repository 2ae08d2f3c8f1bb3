//! `outrider backup stream`

use std::ffi::OsString;
use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::ExitCode;

use outrider_node::stream::client::AgentStream;
use outrider_node::stream::{DEFAULT_SOCKET, StoredStream};
use outrider_process::io::stdin;
use outrider_proto::risk::Risk;
use outrider_terminal::{CommandError, CommandResult, output};

#[derive(Debug, clap::Args)]
pub(crate) struct StreamArgs {
    #[command(flatten)]
    stream: LocalStream,
    /// Read a pipe, although a program that fails before it leaves an incomplete recovery point
    #[arg(long, conflicts_with = "command")]
    stdin: bool,
    /// A recovery point is made only if it exits with 0. Without it, a file on standard input is read
    #[arg(last = true)]
    command: Vec<OsString>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct LocalStream {
    /// The stream, which is listed like a VM
    #[arg(long)]
    name: String,
    /// The `socket` of the agent's configuration; without it that of an installed agent
    #[arg(long, env = "OUTRIDER_AGENT", value_name = "SOCKET", default_value = DEFAULT_SOCKET, hide_default_value = true)]
    agent: PathBuf,
}

impl LocalStream {
    pub(crate) fn at_agent(&self) -> AgentStream<'_> {
        AgentStream { socket: &self.agent, name: &self.name }
    }
}

pub(super) async fn run(args: StreamArgs, json: bool) -> CommandResult {
    let stream = args.stream.at_agent();
    let stored = match args.command.split_first() {
        Some((program, arguments)) => stream.back_up_command(program, arguments).await,
        None if std::io::stdin().is_terminal() => {
            return Err(CommandError::usage("there is nothing to back up")
                .hint("Add `-- COMMAND`, or redirect standard input."));
        }
        None => {
            if stdin::is_pipe() {
                let harm = "if the program before this pipe fails, its incomplete output becomes \
                            the latest recovery point. Let Outrider run it with `-- COMMAND`";
                output::accept(Risk::new(harm, "--stdin"), args.stdin)?;
            }
            stream.back_up(std::io::stdin()).await
        }
    };
    let stored = stored.map_err(|error| {
        CommandError::from(error).during(format!("cannot back up stream {:?}", stream.name))
    })?;
    let StoredStream { point_id, read_bytes, sent_bytes, .. } = &stored;
    if json {
        output::result(true, &stored);
    } else {
        println!(
            "{}: recovery point {point_id}, {} read, {} sent",
            stream.name,
            output::bytes(*read_bytes),
            output::bytes(*sent_bytes)
        );
    }
    Ok(ExitCode::SUCCESS)
}
