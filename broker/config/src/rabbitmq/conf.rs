//! The syntax of `rabbitmq.conf`, as cuttlefish 3.6 reads it: `key = value`, `#` comments, quoted
//! and multi-line values, `include`, `$(<FILE)`, and `$(NAME)` for other keys and variables.

use std::collections::BTreeMap;
use std::path::Path;

use super::{Environment, Error, FILE_BYTES_MAX, Setting, matching, read};

/// These limits also end cycles.
const INCLUDED_FILES_MAX: usize = 100;
const REFERENCES_PER_VALUE_MAX: usize = 100;

/// Parses the text of `file`. References remain until [`expand`] has seen all files.
pub(super) fn settings(text: &str, file: &Path) -> Result<Vec<Setting>, Error> {
    let mut parser = Parser::default();
    parser.parse(text, file)?;
    Ok(parser.settings)
}

#[derive(Default)]
struct Parser {
    settings: Vec<Setting>,
    included_files: usize,
}

impl Parser {
    fn parse(&mut self, text: &str, file: &Path) -> Result<(), Error> {
        let directory = file.parent().unwrap_or(file);
        let mut lines = (1..).zip(text.lines());
        while let Some((number, line)) = lines.next() {
            if is_blank(line) {
                continue;
            }
            let place = format!("{}, line {number}", file.display());
            let malformed = |cause: &str| Error::malformed(&place, cause);
            if let Some(("include", pattern)) = uncommented(line).split_once(char::is_whitespace)
                && !pattern.contains('=')
            {
                for path in matching(&directory.join(pattern.trim()))? {
                    self.included_files += 1;
                    if self.included_files > INCLUDED_FILES_MAX {
                        return Err(malformed("too many included files, or an include cycle"));
                    }
                    self.parse(&read(&path)?, &path)?;
                }
                continue;
            }
            let (key, value) = line
                .split_once('=')
                .map(|(key, value)| (key.trim().replace("\\.", "."), value.trim_start()))
                .filter(|(key, _)| !key.is_empty() && !key.contains(char::is_whitespace))
                .ok_or_else(|| malformed("expected `key = value`"))?;
            let value = unquoted(value, lines.by_ref().map(|it| it.1)).map_err(malformed)?;
            if value.starts_with("encrypted:") {
                return Err(malformed(
                    "encrypted values are not supported: use $(<FILE) or $(VARIABLE)",
                ));
            }
            let mut setting = Setting::new(&place, &key, &value);
            match value
                .strip_prefix("$(<")
                .and_then(|it| it.strip_suffix(')'))
            {
                Some(name) => setting.value = value_in(&directory.join(name.trim()), &setting)?,
                None => setting.is_conf_text = true,
            }
            self.settings.push(setting);
        }
        Ok(())
    }
}

fn uncommented(text: &str) -> &str {
    text.split('#').next().unwrap_or_default().trim()
}

fn is_blank(text: &str) -> bool {
    uncommented(text).is_empty()
}

/// Reads the value that begins with `first`. A value in triple quotes may continue in `more`.
fn unquoted<'a>(
    first: &'a str,
    more: impl Iterator<Item = &'a str>,
) -> Result<String, &'static str> {
    const TRAILING: &str = "text follows the closing quote; put a value that contains ' in '''";
    let Some(first) = first.strip_prefix("'''") else {
        return match first.strip_prefix('\'').and_then(|it| it.split_once('\'')) {
            Some((value, rest)) => is_blank(rest).then(|| value.to_owned()).ok_or(TRAILING),
            None => Ok(uncommented(first).to_owned()),
        };
    };
    let mut value = String::new();
    for line in [first].into_iter().chain(more) {
        if let Some((last, rest)) = line.split_once("'''") {
            let value = (value + last).trim_matches('\n').to_owned();
            return is_blank(rest).then_some(value).ok_or(TRAILING);
        }
        value.extend([line, "\n"]);
    }
    Err("the closing ''' is missing")
}

fn value_in(path: &Path, setting: &Setting) -> Result<String, Error> {
    match read(path) {
        Ok(text) => Ok(text.strip_suffix('\n').unwrap_or(&text).to_owned()),
        // The path is not shown, because it may be a password that only looks like a reference.
        Err(Error::Read { cause, .. }) => {
            Err(setting.refused(format!("cannot read the file in $(<...): {cause}")))
        }
        Err(other) => Err(other),
    }
}

/// Replaces each `$(NAME)` by the value of that key, or else of that environment variable.
pub(super) fn expand(
    settings: &[Setting],
    environment: &Environment,
) -> Result<Vec<Setting>, Error> {
    let mut expansion = Expansion {
        keys: settings.iter().map(|it| (&*it.key, it)).collect(),
        environment,
        references: 0,
        added_bytes: 0,
    };
    let expanded = settings.iter().map(|setting| {
        expansion.references = 0;
        let value = expansion.value_of(setting)?;
        Ok(Setting {
            value,
            ..setting.clone()
        })
    });
    expanded.collect()
}

struct Expansion<'a> {
    keys: BTreeMap<&'a str, &'a Setting>,
    environment: &'a Environment,
    references: usize,
    added_bytes: usize,
}

impl Expansion<'_> {
    fn value_of(&mut self, setting: &Setting) -> Result<String, Error> {
        let (mut value, mut rest) = (String::new(), &*setting.value);
        while setting.is_conf_text
            && let Some((before, after)) = rest.split_once("$(")
            && let Some((name, after)) = after.split_once(')')
        {
            self.references += 1;
            if self.references > REFERENCES_PER_VALUE_MAX || self.added_bytes > FILE_BYTES_MAX {
                return Err(setting.refused("its references are circular or too large".into()));
            }
            let name = name.trim();
            let other = self.keys.get(name).filter(|_| name != setting.key);
            let found = match (other.copied(), self.environment.get(name)) {
                (Some(other), _) => self.value_of(other)?,
                (None, Some(variable)) => variable.clone(),
                (None, None) => {
                    let name = if setting.is_secret() { "..." } else { name };
                    let cause = format!("$({name}) is neither a key nor an environment variable");
                    return Err(setting.refused(cause));
                }
            };
            self.added_bytes += found.len();
            value.extend([before, &found]);
            rest = after;
        }
        Ok(value + rest)
    }
}
