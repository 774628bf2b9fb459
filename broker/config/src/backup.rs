//! The keys of backups. Those of the S3 bucket are in `s3`.

use super::keys::{Key, put};
use super::values::{boolean, integer, size, text, time_of_day};

/// An encryption key is not stretched like a password, so it must be long and random.
const KEY_CHARACTERS_MIN: usize = 32;

pub(super) const KEYS: &[Key] = &[
    Key {
        name: "warren.backup.folder",
        set: |c, v| put(text(v).map(|path| Some(path.into())), &mut c.backup.folder),
    },
    Key {
        name: "warren.backup.time",
        set: |c, v| put(time_of_day(v), &mut c.backup.time),
    },
    Key {
        name: "warren.backup.keep_days",
        set: |c, v| {
            put(
                integer(v, 1, 36_500).map(|n| n as u32),
                &mut c.backup.keep_days,
            )
        },
    },
    Key {
        name: "warren.backup.messages",
        set: |c, v| put(boolean(v), &mut c.backup.messages),
    },
    Key {
        name: "warren.backup.rate",
        set: |c, v| put(size(v), &mut c.backup.rate),
    },
    Key {
        name: "warren.backup.encryption_key",
        set: |c, v| put(encryption_keys(v), &mut c.backup.encryption_keys),
    },
];

/// The error does not repeat the value, because it is a secret.
fn encryption_keys(value: &toml::Value) -> Result<Vec<String>, String> {
    let text = value.as_str().ok_or("expected a string")?;
    let keys = Vec::from_iter(text.split_whitespace().map(str::to_owned));
    match !keys.is_empty() && keys.iter().all(|it| it.len() >= KEY_CHARACTERS_MIN) {
        true => Ok(keys),
        false => Err(format!(
            "each key needs at least {KEY_CHARACTERS_MIN} characters and no spaces; generate one \
             with `openssl rand -base64 32`"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encryption_keys_are_separated_by_white_space_and_a_short_one_is_not_repeated() {
        let (new, old) = ("n".repeat(32), "o".repeat(44));
        let keys = encryption_keys(&format!("{new}\r\n {old}\n").into());
        assert_eq!(keys, Ok(vec![new, old]));
        assert!(
            encryption_keys(&" ".into()).is_err(),
            "it would disable encryption"
        );
        let error = encryption_keys(&"hunter2".into()).expect_err("is too short");
        assert!(error.contains("at least 32") && !error.contains("hunter2"));
    }
}
