//! Runs external commands for `xtask` and the measurements. Each command is first printed as a line
//! that can be pasted into a shell.

use std::ffi::OsString;
use std::fmt;
use std::io::{BufRead as _, BufReader, IsTerminal as _, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};

use anyhow::{Context as _, Result, bail};

/// A command line with its environment. Its standard input is always empty.
#[derive(Clone, Debug)]
pub struct Call {
    program: OsString,
    args: Vec<String>,
    env: Vec<(String, String)>,
    quiet: bool,
}

impl Call {
    pub fn new(program: impl AsRef<Path>) -> Self {
        let program = program.as_ref().as_os_str().to_owned();
        Self {
            program,
            args: Vec::new(),
            env: Vec::new(),
            quiet: false,
        }
    }

    /// `cargo SUBCOMMAND`, with the cargo that has started this program.
    pub fn cargo(subcommand: &str) -> Self {
        let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
        Self::new(Path::new(&cargo)).arg(subcommand)
    }

    pub fn arg(mut self, arg: impl Into<String>) -> Self {
        self.args.push(arg.into());
        self
    }

    pub fn args<T: Into<String>>(mut self, args: impl IntoIterator<Item = T>) -> Self {
        self.args.extend(args.into_iter().map(Into::into));
        self
    }

    pub fn env(mut self, name: &str, value: impl Into<String>) -> Self {
        self.env.push((name.to_owned(), value.into()));
        self
    }

    /// Prints neither the command nor its watched output. Use it for queries that change nothing.
    pub fn quiet(mut self) -> Self {
        self.quiet = true;
        self
    }

    /// Runs the command at the lowest CPU priority.
    pub fn niced(self) -> Self {
        self.wrapped("nice", &["-n", "19"])
    }

    /// Passes the command to another program, after that program's own arguments.
    pub fn wrapped(mut self, wrapper: impl AsRef<Path>, args: &[&str]) -> Self {
        let program = std::mem::replace(&mut self.program, wrapper.as_ref().into());
        self.args.insert(0, program.to_string_lossy().into_owned());
        self.args
            .splice(..0, args.iter().map(|it| (*it).to_owned()));
        self
    }

    fn command(&self) -> Command {
        if !self.quiet {
            println!("+ {self}");
            // If stdout is closed, the next `println!` reports that.
            let _ = std::io::stdout().flush();
        }
        let mut command = Command::new(&self.program);
        // `cargo run` describes xtask's own package in these variables. The build script of `ring`
        // watches them, so a nested cargo would rebuild `ring` and every crate that uses it.
        for (name, _) in std::env::vars_os() {
            let text = name.to_string_lossy();
            if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
                command.env_remove(name);
            }
        }
        command
            .args(&self.args)
            .envs(self.env.iter().map(|(name, value)| (name, value)));
        command.stdin(Stdio::null());
        command
    }

    /// Replaces this process with the command. It returns only if the command cannot be started.
    pub fn exec(&self) -> anyhow::Error {
        anyhow::Error::from(self.command().exec()).context(format!("cannot start `{self}`"))
    }

    /// Runs the command, which inherits stdout and stderr.
    ///
    /// # Errors
    /// If the command cannot be started.
    pub fn status(&self) -> Result<ExitStatus> {
        self.command()
            .status()
            .with_context(|| format!("cannot start `{self}`"))
    }

    /// Runs the command, which inherits stdout and stderr.
    ///
    /// # Errors
    /// If the command cannot be started or fails.
    pub fn run(&self) -> Result<()> {
        let status = self.status()?;
        if !status.success() {
            bail!("`{self}` failed: {status}");
        }
        Ok(())
    }

    /// Runs the command and returns its stdout. It inherits stderr.
    ///
    /// # Errors
    /// If the command cannot be started or fails, or its output is not UTF-8.
    pub fn output(&self) -> Result<String> {
        let output = self.command().stderr(Stdio::inherit()).output();
        let output = output.with_context(|| format!("cannot start `{self}`"))?;
        if !output.status.success() {
            bail!("`{self}` failed: {}", output.status);
        }
        String::from_utf8(output.stdout).with_context(|| format!("output of `{self}`"))
    }

    /// Starts the command in the background, with a pipe as its stdout.
    ///
    /// # Errors
    /// If the command cannot be started.
    pub fn spawn(&self) -> Result<Child> {
        let child = self.command().stdout(Stdio::piped()).spawn();
        child.with_context(|| format!("cannot start `{self}`"))
    }

    /// Runs the command. Each line of its stdout and stderr is printed and passed to `line`.
    ///
    /// # Errors
    /// If the command cannot be started.
    pub fn run_watched(&self, mut line: impl FnMut(&str)) -> Result<ExitStatus> {
        let (reader, writer) = std::io::pipe().context("cannot create a pipe")?;
        let mut command = self.command();
        if std::io::stderr().is_terminal() {
            command.env("CARGO_TERM_COLOR", "always");
        }
        command
            .stdout(writer.try_clone().context("cannot share a pipe")?)
            .stderr(writer);
        let mut child = command
            .spawn()
            .with_context(|| format!("cannot start `{self}`"))?;
        // `command` holds the writing ends of the pipe. The reader sees the end of the output only
        // after they are closed.
        drop(command);
        let mut reader = BufReader::new(reader);
        let mut bytes = Vec::new();
        while reader
            .read_until(b'\n', &mut bytes)
            .context("cannot read output")?
            > 0
        {
            if !self.quiet {
                // The command must be able to finish even if stdout is closed.
                let _ = std::io::stdout().write_all(&bytes);
            }
            line(String::from_utf8_lossy(&bytes).trim_end());
            bytes.clear();
        }
        child
            .wait()
            .with_context(|| format!("cannot wait for `{self}`"))
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, value) in &self.env {
            write!(f, "{name}={} ", quoted(value))?;
        }
        let program = self.program.to_string_lossy();
        let is_cargo = program.rsplit('/').next() == Some("cargo");
        f.write_str(&if is_cargo {
            "cargo".to_owned()
        } else {
            quoted(&program)
        })?;
        self.args
            .iter()
            .try_for_each(|arg| write!(f, " {}", quoted(arg)))
    }
}

/// Quotes `text` for a shell, if necessary.
fn quoted(text: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_./:=,@%+".contains(c);
    if !text.is_empty() && text.chars().all(plain) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn call_is_displayed_as_a_quoted_shell_line() {
        let call = Call::new("prog")
            .arg("a b")
            .arg("it's")
            .arg("")
            .env("X", "1 2");
        assert_eq!(call.to_string(), r"X='1 2' prog 'a b' 'it'\''s' ''");
    }

    #[test]
    fn watched_lines_come_from_both_streams_in_order() {
        let call = Call::new("sh")
            .args(["-c", "echo one; echo two >&2; printf three"])
            .quiet();
        let mut lines = Vec::new();
        call.run_watched(|line| lines.push(line.to_owned()))
            .unwrap();
        assert_eq!(lines, ["one", "two", "three"]);
    }

    #[test]
    fn package_variables_of_cargo_are_not_inherited() {
        let script = "printf %s $CARGO_PKG_NAME $CARGO_MANIFEST_DIR";
        let call = Call::new("sh").args(["-c", script]).quiet();
        assert_eq!(call.output().unwrap(), "");
    }

    #[test]
    fn failure_names_the_command() {
        let error = Call::new("sh")
            .args(["-c", "exit 3"])
            .quiet()
            .run()
            .unwrap_err();
        assert!(
            error.to_string().starts_with("`sh -c 'exit 3'` failed"),
            "{error}"
        );
        assert!(Call::new("no-such-program").quiet().run().is_err());
    }
}
