//! The command line. One file a verb; only `start` runs a node, the others are clients: `health`
//! of a node's HTTP, `perf` (a package of its own) of AMQP, the rest of the admin API. `dev` runs
//! nodes as its children.

mod admin;
mod audit;
mod backup;
mod client;
mod cluster;
mod connection;
mod definitions;
mod dev;
pub mod error_chain;
mod exchange;
mod health;
mod help;
mod import;
mod message;
mod node;
mod output;
mod parameter;
mod policy;
mod process_list;
mod queue;
mod rabbitmq;
mod recover;
mod shard;
mod start;
mod statistics;
mod tables;
mod tls;
mod top;
mod user;
mod vhost;

use std::io::Write as _;

use clap::{CommandFactory as _, Parser, Subcommand};

pub use self::start::Server;

#[derive(Parser)]
#[command(
    name = "warren",
    version,
    about = "A message broker that RabbitMQ's clients work with unchanged"
)]
struct CommandLine {
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand)]
enum Command {
    /// Run a node (what `warren` does when it is given no command).
    Start(start::Arguments),
    /// The cluster as a whole: status, events, join tokens, balance.
    Cluster(cluster::Arguments),
    /// Nodes: add, drain, resume, remove, replace.
    Node(node::Arguments),
    /// Shards: list, move a replica, transfer a lead, recover.
    Shard(shard::Arguments),
    /// Run a cluster of nodes on this machine, to try things out.
    Dev(dev::Arguments),
    /// People with an administrator's certificate: add, list, revoke.
    Admin(admin::Arguments),
    /// Users and what they may do.
    User(user::Arguments),
    /// Vhosts: add, set, delete, limits, trace, list.
    Vhost(vhost::Arguments),
    /// Policies: set, clear, list.
    Policy(policy::Arguments),
    /// Parameters of the whole cluster: set, clear, list.
    Parameter(parameter::Arguments),
    /// Queues: list, show, messages, discard, purge, delete.
    Queue(queue::Arguments),
    /// Exchanges: list, show.
    Exchange(exchange::Arguments<exchange::Exchanges>),
    /// Bindings: list, show.
    Binding(exchange::Arguments<exchange::Bindings>),
    /// Clients' connections at all nodes: list, show, close.
    Connection(connection::Arguments<connection::Connections>),
    /// Channels: list, show.
    Channel(connection::Arguments<connection::Channels>),
    /// Consumers: list, show.
    Consumer(connection::Arguments<connection::Consumers>),
    /// Watch nodes, queues and connections.
    Top(top::Arguments),
    /// Messages: publish, get, move.
    Message(message::Arguments),
    /// Definitions files: write, read in, compare.
    Definitions(definitions::Arguments),
    /// Backups of all definitions: make, list, verify, restore.
    Backup(backup::Arguments),
    /// The audit log: who has changed what, and who has tried to log in.
    Audit(audit::Arguments),
    /// Certificates for clients: status, reload.
    Tls(tls::Arguments),
    /// Say whether the node on this machine answers.
    Health(health::Arguments),
    /// Put load on a broker and measure what it does.
    Perf(warren_perf::Arguments),
    /// Print completions for a shell.
    Completions(help::Completions),
    /// Write man pages.
    Man(help::Man),
    /// Run a node by RabbitMQ's files, variables and defaults.
    RabbitmqServer(rabbitmq::server::Arguments),
    /// RabbitMQ's commands. A link to this program by the name of one of them is that command.
    #[command(visible_aliases = ["rabbitmq-diagnostics", "rabbitmq-plugins", "rabbitmq-queues"])]
    Rabbitmqctl(rabbitmq::Arguments),
}

/// Runs what the command line asks for; gives the exit code.
pub fn run(server: &Server) -> i32 {
    let mut words = rabbitmq::with_verb(std::env::args_os().collect());
    if words.len() == 1 {
        // The parser reads the variables of a verb only where the verb is given.
        words.push("start".into());
    }
    let parsed = CommandLine::try_parse_from(&words);
    let command = match parsed.map_err(|error| process_list::without_secrets(error, &words)) {
        Ok(line) => line.command,
        Err(error) if error.use_stderr() && rabbitmq::is_meant(&words) => {
            return rabbitmq::misused(&error);
        }
        Err(error) => error.exit(),
    };
    // Where the system does not allow it, they stay: the flags' help says so.
    let _ = process_list::hide_secrets();
    let result = match command {
        None => start::run(&start::Arguments::default(), server),
        Some(Command::Start(arguments)) => start::run(&arguments, server),
        Some(Command::Cluster(arguments)) => cluster::run(arguments),
        Some(Command::Node(arguments)) => node::run(arguments),
        Some(Command::Shard(arguments)) => shard::run(arguments),
        Some(Command::Dev(arguments)) => dev::run(&arguments),
        Some(Command::Admin(arguments)) => admin::run(arguments),
        Some(Command::User(arguments)) => user::run(arguments),
        Some(Command::Vhost(arguments)) => vhost::run(arguments),
        Some(Command::Policy(arguments)) => policy::run(arguments),
        Some(Command::Parameter(arguments)) => parameter::run(arguments),
        Some(Command::Queue(arguments)) => queue::run(arguments),
        Some(Command::Exchange(arguments)) => exchange::run(arguments),
        Some(Command::Binding(arguments)) => exchange::run_bindings(arguments),
        Some(Command::Connection(arguments)) => connection::run(arguments),
        Some(Command::Channel(arguments)) => connection::run_channels(arguments),
        Some(Command::Consumer(arguments)) => connection::run_consumers(arguments),
        Some(Command::Top(arguments)) => top::run(&arguments),
        Some(Command::Message(arguments)) => message::run(arguments),
        Some(Command::Completions(it)) => help::completions(&it, CommandLine::command()),
        Some(Command::Man(arguments)) => help::man(&arguments, CommandLine::command()),
        Some(Command::Definitions(arguments)) => definitions::run(arguments),
        Some(Command::Backup(arguments)) => backup::run(arguments),
        Some(Command::Audit(arguments)) => audit::run(&arguments),
        Some(Command::Tls(arguments)) => tls::run(arguments),
        Some(Command::RabbitmqServer(arguments)) => {
            rabbitmq::server::run(&arguments, &words, server)
        }
        Some(Command::Rabbitmqctl(arguments)) => rabbitmq::run(arguments),
        Some(Command::Health(arguments)) => health::run(&arguments),
        Some(Command::Perf(arguments)) => warren_perf::run(&arguments),
    };
    match result {
        Ok(code) => code,
        // Whoever read what we print has read enough.
        Err(error) if is_broken_pipe(&error) => 0,
        Err(error) => {
            // The exit code says it, too, where nothing can be written.
            let _ = writeln!(std::io::stderr(), "warren: {}", output::error(&error));
            1
        }
    }
}

fn is_broken_pipe(error: &anyhow::Error) -> bool {
    let io = error.downcast_ref::<std::io::Error>();
    io.is_some_and(|error| error.kind() == std::io::ErrorKind::BrokenPipe)
}
