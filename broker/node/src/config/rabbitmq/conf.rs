//! The format of `rabbitmq.conf`: `key = value` a line, `#` for comments, `$(NAME)` for variables.

use super::{Environment, Error, Setting};

pub(super) fn settings(
    text: &str,
    file: &str,
    environment: &Environment,
) -> Result<Vec<Setting>, Error> {
    let lines = (1..).zip(text.lines().map(str::trim));
    let lines = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
    let settings = lines.map(|(number, line)| {
        let place = format!("{file}, line {number}");
        match pair(line, environment) {
            Ok((key, value)) => Ok(Setting { place, key, value }),
            Err(cause) => Err(Error::Malformed { place, cause }),
        }
    });
    settings.collect()
}

fn pair(line: &str, environment: &Environment) -> Result<(String, String), String> {
    let pair = line
        .split_once('=')
        .map(|(key, value)| (key.trim(), value.trim()));
    let pair = pair.filter(|(key, _)| !key.is_empty() && !key.contains(char::is_whitespace));
    let (key, value) = pair.ok_or("`key = value` is expected")?;
    let quoted = value
        .strip_prefix('\'')
        .and_then(|rest| rest.split_once('\''));
    let value = match quoted {
        Some((value, rest)) if rest.is_empty() || rest.trim_start().starts_with('#') => value,
        _ => value.split('#').next().unwrap_or_default().trim_end(),
    };
    if value.starts_with("encrypted:") {
        return Err(
            "encrypted values cannot be read: take it from a variable, as $(NAME)".to_owned(),
        );
    }
    Ok((key.to_owned(), expanded(value, environment)?))
}

fn expanded(mut rest: &str, environment: &Environment) -> Result<String, String> {
    let mut value = String::new();
    while let Some((before, after)) = rest.split_once("$(")
        && let Some((name, after)) = after.split_once(')')
    {
        let found = environment
            .get(name)
            .ok_or_else(|| format!("the variable {name} is not set"))?;
        value.extend([before, found]);
        rest = after;
    }
    Ok(value + rest)
}
