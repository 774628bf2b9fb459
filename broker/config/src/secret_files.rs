//! Reads a setting from a file: `KEY_file` in the configuration, or `VARIABLE_FILE`.
//!
//! This works for every key, so that no list of secrets can miss one. A key whose own name ends in
//! `_file` keeps its meaning. Errors never quote the file's contents.

use std::path::Path;

use super::keys::{self, Key};
use super::rabbitmq::Environment;
use super::{Config, text};

const FILE_BYTES_MAX: usize = 64 << 10;

/// The key whose value is in the file that the setting `name` names.
pub(super) fn key_of(name: &str) -> Option<&'static Key> {
    keys::find(name.strip_suffix("_file")?).filter(|_| keys::find(name).is_none())
}

/// The value of the variable `name`, or the text of the file that `NAME_FILE` names.
///
/// # Errors
/// Both variables are set, or the file cannot be read or is empty.
pub fn variable(environment: &Environment, name: &str) -> Result<Option<String>, String> {
    let (value, file) = (environment.get(name), format!("{name}_FILE"));
    match environment.get(&file).filter(|it| !it.is_empty()) {
        None => Ok(value.cloned()),
        Some(_) if value.is_some_and(|it| !it.is_empty()) => Err(format!(
            "{name} and {file} are both set; use only one of them"
        )),
        Some(path) => read(path.as_ref())
            .map(Some)
            .map_err(|it| format!("{file}: {it}")),
    }
}

/// The file's text without the line breaks at its end.
fn read(path: &Path) -> Result<String, String> {
    let text = text::read(path, FILE_BYTES_MAX);
    let text = text.map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    match text.trim_end_matches('\n') {
        "" => Err(format!("{} is empty", path.display())),
        value => Ok(value.to_owned()),
    }
}

impl Key {
    pub(super) fn set_from_file(&self, config: &mut Config, path: &Path) -> Result<(), String> {
        self.set(config, &read(path)?.into())?;
        let files = &mut config.sources.secret_files;
        files.insert(self.name, path.to_owned());
        Ok(())
    }
}

impl Config {
    /// A copy in which the keys that begin with `prefix` have the current contents of their files.
    ///
    /// # Errors
    /// One of these files can no longer be read, or its value is invalid.
    pub fn with_current_files(&self, prefix: &str) -> Result<Self, String> {
        let mut config = self.clone();
        for (name, path) in &self.sources.secret_files {
            if let Some(key) = keys::find(name).filter(|_| name.starts_with(prefix)) {
                let set = key.set_from_file(&mut config, path);
                set.map_err(|cause| format!("{name}: {cause}"))?;
            }
        }
        Ok(config)
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;
    use crate::Error;

    /// A temporary directory with the file `secret`.
    struct Files(PathBuf);

    impl Files {
        fn new(test: &str, secret: &str) -> Self {
            let name = format!("warren-secret-{test}-{}", std::process::id());
            let files = Self(std::env::temp_dir().join(name));
            std::fs::create_dir_all(&files.0).expect("creates");
            files.write("secret", secret);
            files
        }

        fn write(&self, name: &str, text: &str) -> PathBuf {
            std::fs::write(self.0.join(name), self.expand(text)).expect("writes");
            self.0.join(name)
        }

        fn expand(&self, text: &str) -> String {
            text.replace("PATH", &self.0.join("secret").to_string_lossy())
        }

        fn load(&self, file: (&str, &str), variables: &[(&str, &str)]) -> Result<Config, Error> {
            let variables = variables.iter().map(|it| (it.0.into(), self.expand(it.1)));
            Config::default().load(Some(&self.write(file.0, file.1)), &variables.collect())
        }
    }

    impl Drop for Files {
        fn drop(&mut self) {
            let _ = std::fs::remove_dir_all(&self.0);
        }
    }

    const EMPTY: (&str, &str) = ("a.toml", "");
    const FROM_FILE: (&str, &str) = ("WARREN_DEFAULT_PASS_FILE", "PATH");

    #[test]
    fn variable_and_both_file_formats_can_name_a_secret_file() {
        let files = Files::new("sources", "\u{feff} pass#word \r\n");
        for loaded in [
            files.load(EMPTY, &[FROM_FILE]),
            files.load(EMPTY, &[FROM_FILE, ("WARREN_DEFAULT_PASS", "")]),
            files.load(("a.toml", "default_pass_file = 'PATH'"), &[]),
            files.load(("a.conf", "default_pass_file = PATH"), &[]),
        ] {
            let config = loaded.expect("loads");
            assert_eq!(config.default_pass.as_deref(), Some(" pass#word "));
            assert_eq!(config.notes, [""; 0]);
        }
        let config = files.load(EMPTY, &[("WARREN_JOIN_TOKEN_FILE", "PATH")]);
        let config = config.expect("loads");
        assert!(config.join_token.is_none() && config.join_token_file.is_some());
    }

    #[test]
    fn unusable_or_ambiguous_secret_file_is_an_error() {
        let files = Files::new("errors", "\n");
        let error = |variables: &[_]| files.load(EMPTY, variables).expect_err("fails").to_string();
        assert!(error(&[FROM_FILE]).ends_with("secret is empty"));
        assert!(error(&[(FROM_FILE.0, "PATH.missing")]).contains("secret.missing"));
        assert!(error(&[(FROM_FILE.0, "/dev/zero")]).contains("larger than"));
        let both = error(&[FROM_FILE, ("WARREN_DEFAULT_PASS", "hunter2")]);
        assert!(
            both.contains("only one") && !both.contains("hunter2"),
            "{both}"
        );
    }

    #[test]
    fn replaced_file_is_read_again_unless_a_later_source_overrides_it() {
        let files = Files::new("rotation", "old");
        let file = ("a.toml", "default_pass_file = 'PATH'");
        let from_file = files.load(file, &[]).expect("loads");
        let overridden = files.load(file, &[("WARREN_DEFAULT_PASS", "variable")]);
        files.write("secret", "new");
        let current = |config: &Config| {
            let config = config.with_current_files("default_").expect("reads");
            config.default_pass.expect("is set")
        };
        assert_eq!(current(&from_file), "new");
        assert_eq!(current(&overridden.expect("loads")), "variable");
    }
}
