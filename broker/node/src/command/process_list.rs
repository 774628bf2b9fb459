//! The command line as other accounts see it: `--token` and passwords in URIs are written over.
//!
//! They are in the process list until then, and in a shell's history for good: files and variables
//! are the better way.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;

use clap::error::{ContextKind, ContextValue};

/// The field of `/proc/self/stat` that says where the arguments are, counted from behind the name.
const ARGUMENTS_FIELD: usize = 45;
/// What join tokens begin with.
const TOKEN: &str = "warren1.";

/// Once the arguments are parsed: whoever asks for them later gets what others see.
pub(super) fn hide_secrets() -> io::Result<()> {
    if !cfg!(target_os = "linux") {
        return Ok(());
    }
    let line = fs::read("/proc/self/cmdline")?;
    let masked = masked(&line);
    if masked == line {
        return Ok(());
    }
    let stat = fs::read_to_string("/proc/self/stat")?;
    let fields = stat.rsplit(") ").next().unwrap_or_default();
    let address = fields
        .split(' ')
        .nth(ARGUMENTS_FIELD)
        .and_then(|it| it.parse().ok());
    let address = address.ok_or(io::ErrorKind::Unsupported)?;
    let memory = File::options()
        .read(true)
        .write(true)
        .open("/proc/self/mem")?;
    let mut found = vec![0; line.len()];
    memory.read_exact_at(&mut found, address)?;
    if found != line {
        return Err(io::ErrorKind::Unsupported.into());
    }
    memory.write_all_at(&masked, address)
}

/// The error without a password in the value that it repeats.
pub(super) fn without_secrets(mut error: clap::Error) -> clap::Error {
    for kind in [ContextKind::InvalidValue, ContextKind::InvalidArg] {
        if let Some(ContextValue::String(value)) = error.get(kind) {
            // What is wrong with it may hide where its secret is.
            let begin = value
                .find("://")
                .map(|at| at + 3)
                .or_else(|| value.starts_with(TOKEN).then_some(TOKEN.len()));
            let shown = begin.map_or_else(|| value.clone(), |at| format!("{}***", &value[..at]));
            error.insert(kind, ContextValue::String(shown));
        }
    }
    error
}

fn masked(line: &[u8]) -> Vec<u8> {
    let mut line = line.to_vec();
    let (mut is_token, mut is_login) = (false, false);
    for word in line.split_mut(|byte| *byte == 0) {
        if is_token || is_login {
            word.fill(b'*');
        } else if word.starts_with(b"--token=") {
            word["--token=".len()..].fill(b'*');
        } else {
            let uris = word.split_mut(|byte| *byte == b',');
            uris.filter_map(password).for_each(|it| it.fill(b'*'));
        }
        is_token = word == b"--token";
        // Behind these commands of `rabbitmqctl`.
        is_login |= matches!(
            &*word,
            b"add_user" | b"change_password" | b"authenticate_user"
        );
    }
    line
}

fn password(uri: &mut [u8]) -> Option<&mut [u8]> {
    let user = uri.windows(3).position(|it| it == b"://")? + 3;
    let colon = user + uri[user..].iter().position(|byte| *byte == b':')?;
    let at = uri.iter().rposition(|byte| *byte == b'@')?;
    uri.get_mut(colon + 1..at)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_and_passwords_are_masked_and_nothing_else() {
        for (given, seen) in [
            (
                "start\0--token\0abc\0--zone\0a",
                "start\0--token\0***\0--zone\0a",
            ),
            (
                "--token=abc\0--token-file\0f",
                "--token=***\0--token-file\0f",
            ),
            (
                "--uri=amqp://a:p@w@h:1,amqp://b:q@i",
                "--uri=amqp://a:***@h:1,amqp://b:*@i",
            ),
            ("amqp://a@h:1\0amqp://h:1", "amqp://a@h:1\0amqp://h:1"),
        ] {
            assert_eq!(masked(given.as_bytes()), seen.as_bytes(), "{given:?}");
        }
    }
}
