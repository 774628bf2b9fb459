//! `Debug` output for the parts of the configuration that contain passwords and tokens.

use std::fmt;

use super::Config;
use super::tls::TlsOptions;

impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Config")
            .field("node_name", &self.node_name)
            .field("data_dir", &self.data_dir)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for TlsOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsOptions")
            .field("section", &self.section)
            .field("certfile", &self.certfile)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use warren_api::admin_v1::AddUserRequest;

    #[test]
    fn debug_output_contains_no_secret() {
        let secret = || "Pl4nted".to_owned();
        let mut config = Config {
            default_pass: Some(secret()),
            join_token: Some(secret()),
            ..Config::default()
        };
        config.tls.amqp.password = Some(secret());
        let request = AddUserRequest {
            password: secret(),
            ..AddUserRequest::default()
        };
        let shown = format!("{config:?} {:?} {request:?}", config.tls.amqp);
        assert!(!shown.contains(&secret()), "{shown}");
    }
}
