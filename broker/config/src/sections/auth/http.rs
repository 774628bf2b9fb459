//! The keys of the HTTP backend.

use std::time::Duration;

use super::{Tls, timeout, url};
use crate::keys::{Section, key, put, put_some};
use crate::units::Unit;
use crate::values::{boolean, integer, one_of};

/// `auth_http.*`.
#[derive(Clone, PartialEq, Default)]
pub struct Http {
    pub user_url: Option<String>,
    pub vhost_url: Option<String>,
    pub resource_url: Option<String>,
    pub topic_url: Option<String>,
    pub uses_get: bool,
    /// `None` allows it only for a service that accepts no POST.
    pub allows_password_in_url: Option<bool>,
    pub timeout: Duration,
    pub requests_max: usize,
    pub tls: Tls,
}

pub(crate) const SECTION: Section = Section {
    title: Some("HTTP backend"),
    keys: &[
        key("auth_http.user_path")
            .about("The URL that [checks logins](../operate/http-backend.md).")
            .sets(|c, v| put_some(url(v), &mut c.auth.http.user_url)),
        key("auth_http.vhost_path")
            .about("The URL that decides access to vhosts.")
            .sets(|c, v| put_some(url(v), &mut c.auth.http.vhost_url)),
        key("auth_http.resource_path")
            .about("The URL that decides access to queues and exchanges.")
            .sets(|c, v| put_some(url(v), &mut c.auth.http.resource_url)),
        key("auth_http.topic_path")
            .about("The URL that decides access to topics. Without it, all topics are denied.")
            .sets(|c, v| put_some(url(v), &mut c.auth.http.topic_url)),
        key("auth_http.http_method")
            .default("post")
            .about("`post` or `get`. The next key decides about requests with a password.")
            .sets(|c, v| {
                put(
                    one_of(v, &[("post", false), ("get", true)]),
                    &mut c.auth.http.uses_get,
                )
            }),
        key("warren.auth_http.allow_password_in_url")
            .about(
                "With `get`, whether logins use GET too. If it is not set, they do so only if the \
                 service accepts no POST.",
            )
            .sets(|c, v| put_some(boolean(v), &mut c.auth.http.allows_password_in_url)),
        key("auth_http.request_timeout")
            .default("5s")
            .unit(Unit::Milliseconds)
            .about("The time limit of a request, including its connection. At most 20 s apply.")
            .sets(|c, v| put(timeout(v), &mut c.auth.http.timeout)),
        key("warren.auth_http.max_requests")
            .default("64")
            .about("The maximum number of concurrent requests per node.")
            .sets(|c, v| put(integer(v, 1, 4096), &mut c.auth.http.requests_max)),
        tls_row!("auth_http.ssl_options", http.tls),
    ],
};

impl Http {
    pub(super) fn check(&self, decides_permissions: bool) -> Result<(), String> {
        for (name, url, is_needed) in [
            ("user", &self.user_url, true),
            ("vhost", &self.vhost_url, decides_permissions),
            ("resource", &self.resource_url, decides_permissions),
        ] {
            if is_needed && url.is_none() {
                return Err(format!("the http backend needs auth_http.{name}_path"));
            }
        }
        Ok(())
    }
}
