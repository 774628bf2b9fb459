//! The settings of the HTTP API that concern browsers, with their keys.

use std::collections::BTreeMap;

use super::Config;
use super::keys::{Key, put};
use super::values::{integer, list, text};

const MINUTES_PER_YEAR: u64 = 365 * 24 * 60;

#[derive(Clone, Debug)]
pub struct Browser {
    pub session_minutes: u64,
    /// Further host names under which `loopback_users` may log in.
    pub loopback_hosts: Vec<String>,
    /// Response headers by lower-case name. They replace the defaults.
    pub headers: BTreeMap<&'static str, String>,
}

impl Default for Browser {
    fn default() -> Self {
        Self {
            session_minutes: 480,
            loopback_hosts: Vec::new(),
            headers: BTreeMap::new(),
        }
    }
}

pub(super) const KEYS: &[Key] = &[
    Key {
        name: "management.login_session_timeout",
        set: |c, v| {
            let minutes = integer(v, 0, u64::MAX).map(|it| it.clamp(1, MINUTES_PER_YEAR));
            put(minutes, &mut c.browser.session_minutes)
        },
    },
    Key {
        name: "warren.management.loopback_hosts",
        set: |c, v| put(list(v), &mut c.browser.loopback_hosts),
    },
    Key {
        name: "management.csp.policy",
        set: |c, v| header(c, "content-security-policy", v),
    },
    Key {
        name: "management.hsts.policy",
        set: |c, v| header(c, "strict-transport-security", v),
    },
    Key {
        name: "management.headers.frame_options",
        set: |c, v| header(c, "x-frame-options", v),
    },
];

fn header(config: &mut Config, name: &'static str, value: &toml::Value) -> Result<(), String> {
    let value = text(value)?;
    if value.contains(|it: char| it.is_control() && it != '\t') {
        return Err("an HTTP header must not contain control characters".to_owned());
    }
    config.browser.headers.insert(name, value);
    Ok(())
}
