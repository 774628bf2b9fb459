//! The `warren` command line, with one module per subcommand.
//!
//! `start` runs a node, and `dev` runs nodes as child processes. The other subcommands are clients:
//! `health` uses HTTP, `perf` (a separate crate) uses AMQP, and the rest use the admin API.

mod admin;
mod audit;
mod auth;
mod backup;
mod client;
mod cluster;
mod connection;
mod definitions;
mod dev;
mod doctor;
pub mod error_chain;
mod examples;
mod exchange;
mod facts;
mod groups;
mod health;
mod help;
mod import;
mod link;
mod message;
mod migrate;
mod mqtt;
mod node;
mod output;
mod parameter;
mod pause;
mod policy;
mod policy_preview;
mod problem;
mod process_list;
mod queue;
mod quota;
mod rabbitmq;
mod recover;
mod roles;
mod search;
mod shard;
mod start;
mod statistics;
mod stream;
mod stream_copy;
mod suggestions;
mod tables;
mod tls;
mod top;
mod user;
mod vhost;
mod waiting;

use std::io::Write as _;

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

pub use self::start::Server;

#[derive(Parser)]
#[command(
    name = "warren",
    version,
    about = "A replicated message broker that is compatible with RabbitMQ clients"
)]
struct CommandLine {
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand)]
enum Command {
    /// Run a node. This is the default command.
    Start(start::Arguments),
    /// Show cluster status and events, manage join tokens, rebalance and recover.
    Cluster(cluster::Arguments),
    /// Add, drain, resume, remove and replace nodes.
    Node(node::Arguments),
    /// List, move and recover shards, the Raft groups that store queues.
    Shard(shard::Arguments),
    /// Run a development cluster on this machine.
    Dev(dev::Arguments),
    /// Issue, list and revoke administrator certificates.
    Admin(admin::Arguments),
    /// Manage users and their permissions.
    User(user::Arguments),
    /// Explain why a token or a login is allowed or refused.
    Auth(auth::Arguments),
    /// Manage virtual hosts.
    Vhost(vhost::Arguments),
    /// Show how much of their quotas vhosts and users are using.
    Quota(quota::Arguments),
    /// Manage policies for queues and exchanges.
    Policy(policy::Arguments),
    /// Manage global parameters.
    Parameter(parameter::Arguments),
    /// Manage shovels and federation.
    Link(link::Arguments),
    /// Inspect, purge and delete queues.
    Queue(queue::Arguments),
    /// Inspect exchanges.
    Exchange(exchange::Arguments<exchange::Exchanges>),
    /// Inspect bindings.
    Binding(exchange::Arguments<exchange::Bindings>),
    /// Inspect and close client connections on all nodes.
    Connection(connection::Arguments<connection::Connections>),
    /// Inspect channels.
    Channel(connection::Arguments<connection::Channels>),
    /// Inspect consumers.
    Consumer(connection::Arguments<connection::Consumers>),
    /// Manage MQTT clients, their sessions and retained messages.
    Mqtt(mqtt::Arguments),
    /// Watch nodes, queues and connections.
    Top(top::Arguments),
    /// Publish, get and move messages.
    Message(message::Arguments),
    /// Export, import and compare definitions files.
    Definitions(definitions::Arguments),
    /// Move definitions and messages from RabbitMQ or another cluster into this one.
    Migrate(migrate::Arguments),
    /// Create, verify and restore backups of definitions and messages.
    Backup(backup::Arguments),
    /// Search the audit log of changes and login attempts.
    Audit(audit::Arguments),
    /// Inspect and reload the TLS certificates of a node's listeners.
    Tls(tls::Arguments),
    /// List the problems of the cluster, its queues and its links, and mute them.
    Problem(problem::Arguments),
    /// Check that the local node responds.
    Health(health::Arguments),
    /// Check the cluster and its hosts against the production checklist. Exits with 3 on errors.
    Doctor(doctor::Arguments),
    /// Run a load test against any AMQP 0-9-1, AMQP 1.0, MQTT or STOMP broker.
    Perf(warren_perf::Arguments),
    /// Print a shell completion script.
    Completions(help::Completions),
    /// Write man pages.
    Man(help::Man),
    /// Run a node with RabbitMQ's configuration files, environment variables and defaults.
    RabbitmqServer(rabbitmq::server::Arguments),
    /// Run RabbitMQ's CLI commands. A symlink to `warren` with one of these names also works.
    #[command(visible_aliases = [
        "rabbitmq-diagnostics",
        "rabbitmq-plugins",
        "rabbitmq-queues",
        "rabbitmq-streams",
        "rabbitmq-upgrade",
    ])]
    Rabbitmqctl(rabbitmq::Arguments),
}

/// Runs the command line's subcommand and returns the exit code.
pub fn run(server: &Server) -> i32 {
    let mut words = rabbitmq::with_verb(std::env::args_os().collect());
    if words.len() == 1 {
        // clap reads a subcommand's environment variables only if the subcommand is named.
        words.push("start".into());
    }
    let parsed = command_line()
        .try_get_matches_from(&words)
        .and_then(|matches| CommandLine::from_arg_matches(&matches))
        .map_err(|error| suggestions::with_nested_commands(error, &command_line(), &words));
    let command = match parsed.map_err(|error| process_list::without_secrets(error, &words)) {
        Ok(line) => line.command,
        Err(error) if error.use_stderr() && rabbitmq::is_meant(&words) => {
            return rabbitmq::misused(&error);
        }
        Err(error) => error.exit(),
    };
    // If the system does not allow this, the secrets stay visible, as the flags' help warns.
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
        Some(Command::Auth(arguments)) => auth::run(arguments),
        Some(Command::Vhost(arguments)) => vhost::run(arguments),
        Some(Command::Quota(arguments)) => quota::run(arguments),
        Some(Command::Policy(arguments)) => policy::run(arguments),
        Some(Command::Parameter(arguments)) => parameter::run(arguments),
        Some(Command::Link(arguments)) => link::run(arguments),
        Some(Command::Queue(arguments)) => queue::run(arguments),
        Some(Command::Exchange(arguments)) => exchange::run(arguments),
        Some(Command::Binding(arguments)) => exchange::run_bindings(arguments),
        Some(Command::Connection(arguments)) => connection::run(arguments),
        Some(Command::Channel(arguments)) => connection::run_channels(arguments),
        Some(Command::Consumer(arguments)) => connection::run_consumers(arguments),
        Some(Command::Mqtt(arguments)) => mqtt::run(arguments),
        Some(Command::Top(arguments)) => top::run(&arguments),
        Some(Command::Message(arguments)) => message::run(arguments),
        Some(Command::Completions(it)) => help::completions(&it, command_line()),
        Some(Command::Man(arguments)) => help::man(&arguments, command_line()),
        Some(Command::Definitions(arguments)) => definitions::run(arguments),
        Some(Command::Migrate(arguments)) => migrate::run(arguments),
        Some(Command::Backup(arguments)) => backup::run(arguments),
        Some(Command::Audit(arguments)) => audit::run(&arguments),
        Some(Command::Tls(arguments)) => tls::run(arguments),
        Some(Command::RabbitmqServer(arguments)) => {
            rabbitmq::server::run(&arguments, &words, server)
        }
        Some(Command::Rabbitmqctl(arguments)) => rabbitmq::run(arguments),
        Some(Command::Problem(arguments)) => problem::run(arguments),
        Some(Command::Health(arguments)) => health::run(&arguments),
        Some(Command::Doctor(arguments)) => doctor::run(&arguments),
        Some(Command::Perf(arguments)) => warren_perf::run(&arguments),
    };
    match result {
        Ok(code) => code,
        // The reader of the output, such as `head`, has read enough.
        Err(error) if is_broken_pipe(&error) => 0,
        Err(error) => {
            // If standard error is closed, the exit code still reports the failure.
            let _ = writeln!(std::io::stderr(), "warren: {}", output::error(&error));
            1
        }
    }
}

/// The definition of the command line, including its examples.
fn command_line() -> clap::Command {
    help::group_commands(examples::attach(CommandLine::command()))
}

fn is_broken_pipe(error: &anyhow::Error) -> bool {
    let io = error.downcast_ref::<std::io::Error>();
    io.is_some_and(|error| error.kind() == std::io::ErrorKind::BrokenPipe)
}
