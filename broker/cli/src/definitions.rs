//! `warren definitions`: exports, imports and compares RabbitMQ's JSON definitions files.

use std::io::{self, BufWriter, Read, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use bytes::Bytes;
use clap::Subcommand;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;
use warren_cluster::files::NewFile;

use super::client::{self, Connection, Target, open, refused};
use super::import;
use super::output::{self, EXIT_NO};
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::definitions_client::DefinitionsClient;
use warren_api::admin_v1::{diff_request, export_response, import_request};

/// The size of one uploaded chunk of a file, and the number of chunks that may be queued.
const CHUNK_BYTES: usize = 1 << 20;
const WAITING_LIMIT: usize = 4;

/// Definitions files, in RabbitMQ's JSON.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    target: Target,
    #[command(subcommand)]
    verb: Action,
}

#[derive(Subcommand)]
enum Action {
    /// Export definitions in RabbitMQ's JSON format.
    Export {
        /// Export only this vhost.
        #[arg(long, value_name = "NAME")]
        vhost: Option<String>,
        /// The file to write (default: standard output).
        #[arg(long, short, value_name = "FILE")]
        output: Option<PathBuf>,
        /// Include internal exchanges.
        #[arg(long)]
        internal: bool,
    },
    /// Import a definitions file. Objects that cannot be imported are skipped and listed with the
    /// reason, and the command then exits with 3.
    Import {
        /// The definitions file, or - for standard input.
        file: PathBuf,
        /// The target vhost for a single-vhost file.
        #[arg(long, value_name = "NAME")]
        vhost: Option<String>,
        /// Show the planned changes without applying them.
        #[arg(long)]
        dry_run: bool,
        /// Delete objects in the file's scope that it does not list, including queues and their
        /// messages.
        #[arg(long)]
        prune: bool,
        /// Import each unit completely or not at all. One vhost's contents are a unit; users,
        /// vhosts and permissions are another. Vhosts with more than about 10,000 objects are
        /// applied in parts.
        #[arg(long)]
        strict: bool,
    },
    /// Compare a file with the broker's definitions. Exits with 3 if they differ.
    Diff {
        /// The definitions file, or - for standard input.
        file: PathBuf,
        /// The target vhost for a single-vhost file.
        #[arg(long, value_name = "NAME")]
        vhost: Option<String>,
    },
}

/// Runs the subcommand and returns the exit code.
pub(crate) fn run(arguments: Arguments) -> anyhow::Result<i32> {
    let Arguments { target, verb } = arguments;
    client::run(async {
        match verb {
            Action::Export {
                vhost,
                output,
                internal,
            } => {
                let request = proto::ExportRequest {
                    vhost: vhost.unwrap_or_default(),
                    internal_exchanges: internal,
                };
                export(&target, request, output.as_deref()).await
            }
            Action::Import {
                file,
                vhost,
                dry_run,
                prune,
                strict,
            } => {
                let options = proto::ImportOptions {
                    dry_run,
                    prune,
                    strict,
                    vhost: vhost.unwrap_or_default(),
                    keep_sessions_in_use: false,
                };
                import(&target, &file, options).await
            }
            Action::Diff { file, vhost } => {
                let vhost = vhost.unwrap_or_default();
                diff(&target, &file, proto::DiffOptions { vhost }).await
            }
        }
    })
}

async fn connect(target: &Target) -> anyhow::Result<DefinitionsClient<Connection>> {
    Ok(DefinitionsClient::new(target.connect().await?)
        .max_decoding_message_size(client::ANSWER_BYTES_MAX))
}

pub(super) async fn export(
    target: &Target,
    request: proto::ExportRequest,
    output: Option<&Path>,
) -> anyhow::Result<i32> {
    let mut definitions = connect(target).await?;
    let response = definitions.export(request).await;
    let mut stream = response.map_err(refused)?.into_inner();
    let mut file = Output::open(output)?;
    loop {
        let Some(message) = stream.message().await.map_err(refused)? else {
            bail!("the response ended before the export was complete");
        };
        match message.part {
            Some(export_response::Part::Chunk(bytes)) => {
                // A chunk consists of whole objects, so it never splits a character.
                let text = String::from_utf8(bytes.into()).context("the export is not UTF-8")?;
                file.write(output::printable_json(text).as_bytes())?;
            }
            Some(export_response::Part::Done(done)) => {
                file.finish()?;
                for note in done.notes {
                    eprintln!("note: {}", output::printable(&note));
                }
                return Ok(0);
            }
            None => {}
        }
    }
}

/// The destination of an export. A file gets its final name only when it is complete.
pub(super) enum Output {
    Stdout(BufWriter<io::Stdout>),
    File(PathBuf, BufWriter<NewFile>),
}

impl Output {
    pub(super) fn open(path: Option<&Path>) -> anyhow::Result<Self> {
        let Some(path) = path else {
            return Ok(Self::Stdout(BufWriter::new(io::stdout())));
        };
        let file = NewFile::create(path);
        let file = file.with_context(|| format!("cannot write {}", path.display()))?;
        Ok(Self::File(path.to_owned(), BufWriter::new(file)))
    }

    pub(super) fn write(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        Ok(match self {
            Self::Stdout(out) => out.write_all(bytes),
            Self::File(_, file) => file.write_all(bytes),
        }?)
    }

    pub(super) fn finish(self) -> anyhow::Result<()> {
        match self {
            Self::Stdout(mut out) => Ok(out.flush()?),
            Self::File(path, file) => {
                let file = file.into_inner().map_err(io::IntoInnerError::into_error);
                let published = file.and_then(NewFile::publish);
                published.with_context(|| format!("cannot write {}", path.display()))
            }
        }
    }
}

pub(super) async fn import(
    target: &Target,
    file: &Path,
    options: proto::ImportOptions,
) -> anyhow::Result<i32> {
    import_from(target, open(file)?, options).await
}

pub(super) async fn import_from(
    target: &Target,
    source: Box<dyn Read + Send>,
    options: proto::ImportOptions,
) -> anyhow::Result<i32> {
    let mut definitions = connect(target).await?;
    let dry_run = options.dry_run;
    let message = |part| proto::ImportRequest { part: Some(part) };
    let first = message(import_request::Part::Options(options));
    let chunk = move |chunk| message(import_request::Part::Chunk(chunk));
    let (stream, read) = upload(source, first, chunk);
    let response = definitions.import(stream).await;
    require_complete_read(&read)?;
    import::show("import", response, dry_run, target.json).await
}

async fn diff(target: &Target, file: &Path, options: proto::DiffOptions) -> anyhow::Result<i32> {
    let source = open(file)?;
    let mut definitions = connect(target).await?;
    let message = |part| proto::DiffRequest { part: Some(part) };
    let first = message(diff_request::Part::Options(options));
    let chunk = move |chunk| message(diff_request::Part::Chunk(chunk));
    let (stream, read) = upload(source, first, chunk);
    let response = definitions.diff(stream).await;
    require_complete_read(&read)?;
    let mut stream = response.map_err(refused)?.into_inner();
    let mut differences = Vec::new();
    while let Some(message) = stream.message().await.map_err(refused)? {
        differences.extend(message.differences);
    }
    let code = if differences.is_empty() { 0 } else { EXIT_NO };
    if target.json {
        output::json(&differences.iter().map(as_json).collect())?;
    } else {
        print(&differences)?;
    }
    Ok(code)
}

/// Streams `first` and then the file's chunks. The second result receives an error from reading the
/// file.
fn upload<T: Send + 'static>(
    mut source: Box<dyn Read + Send>,
    first: T,
    chunk: impl Fn(Bytes) -> T + Send + 'static,
) -> (ReceiverStream<T>, std::sync::mpsc::Receiver<io::Error>) {
    let (sender, receiver) = mpsc::channel(WAITING_LIMIT);
    let (fault, faults) = std::sync::mpsc::channel();
    tokio::task::spawn_blocking(move || {
        let mut next = Ok(Some(first));
        // The loop also ends if the node stops reading.
        while let Ok(Some(message)) = next {
            if sender.blocking_send(message).is_err() {
                return;
            }
            next = read_chunk(&mut source).map(|bytes| bytes.map(&chunk));
        }
        if let Err(error) = next {
            let _ = fault.send(error);
        }
    });
    (ReceiverStream::new(receiver), faults)
}

/// The next chunk, or `None` at the end of the file.
fn read_chunk(source: &mut dyn Read) -> io::Result<Option<Bytes>> {
    let mut bytes = Vec::new();
    let count = source.take(CHUNK_BYTES as u64).read_to_end(&mut bytes)?;
    Ok((count > 0).then(|| bytes.into()))
}

/// Fails if the file could not be read to its end. The part that was sent is incomplete JSON, so
/// the node has not applied it.
fn require_complete_read(faults: &std::sync::mpsc::Receiver<io::Error>) -> anyhow::Result<()> {
    match faults.try_recv() {
        Ok(error) => Err(error).context("cannot read the file"),
        Err(_) => Ok(()),
    }
}

fn sign(change: proto::Change) -> (&'static str, &'static str) {
    match change {
        proto::Change::Added => ("+", "added"),
        proto::Change::Removed => ("-", "removed"),
        proto::Change::Changed => ("~", "changed"),
        proto::Change::Unspecified => ("?", "?"),
    }
}

fn print(differences: &[proto::Difference]) -> io::Result<()> {
    let mut out = BufWriter::new(io::stdout().lock());
    for difference in differences {
        let (sign, _) = sign(difference.change());
        let kind = &difference.kind;
        let name = import::named(kind, &difference.vhost, &difference.name);
        write!(out, "{sign} {kind} {name}")?;
        if !difference.fields.is_empty() {
            write!(out, ": {}", difference.fields.join(", "))?;
        }
        writeln!(out)?;
    }
    out.flush()
}

fn as_json(difference: &proto::Difference) -> Value {
    json!({
        "change": sign(difference.change()).1,
        "kind": difference.kind,
        "vhost": difference.vhost,
        "name": difference.name,
        "fields": difference.fields,
    })
}
