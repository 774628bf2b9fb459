//! Decides how far the web page behind a WebSocket is trusted.
//!
//! Any page can make its visitor's browser connect to any address, including loopback. The browser
//! may add a client certificate or cached HTTP credentials. It always names the page in `Origin`.

use std::net::IpAddr;

/// Each level includes the rights of the one before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Trust {
    /// The page can send credentials itself, or be anonymous.
    Foreign,
    /// The page can also use the credentials that the browser adds.
    Known,
    /// The client is a page of this machine, or no page at all. It can also use `loopback_users`.
    Local,
}

pub(crate) struct Origins {
    /// An empty list allows all origins.
    pub(crate) allowed: Vec<String>,
    /// The names of this machine, in addition to `localhost`.
    pub(crate) local_hosts: Vec<String>,
}

impl Origins {
    /// Judges the `Origin` and `Host` headers. Returns `None` if the page may not connect.
    pub(crate) fn judge(&self, origin: Option<&str>, host: &str) -> Option<Trust> {
        let Some(origin) = origin else {
            return Some(Trust::Local);
        };
        let lists = |text: &str| self.allowed.iter().any(|it| it.eq_ignore_ascii_case(text));
        if !(self.allowed.is_empty() || lists("*") || lists(origin)) {
            return None;
        }
        // Any site can get the origin `null` from a sandboxed frame.
        Some(
            match origin.split_once("://").map(|it| without_port(it.1)) {
                None | Some("") => Trust::Foreign,
                Some(page) if self.is_local(page) => Trust::Local,
                // An equal `Host` is not local, because a site can point its own name at 127.0.0.1.
                Some(page) if lists(origin) || page.eq_ignore_ascii_case(without_port(host)) => {
                    Trust::Known
                }
                Some(_) => Trust::Foreign,
            },
        )
    }

    fn is_local(&self, host: &str) -> bool {
        let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
        let last_label = host.rsplit('.').next().unwrap_or_default();
        address.is_ok_and(|it| it.to_canonical().is_loopback())
            || last_label.eq_ignore_ascii_case("localhost")
            || self
                .local_hosts
                .iter()
                .any(|it| it.eq_ignore_ascii_case(host))
    }
}

fn without_port(authority: &str) -> &str {
    match authority.rsplit_once(':') {
        Some((host, port)) if port.parse::<u16>().is_ok() => host,
        _ => authority,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn judge(allowed: &[&str], origin: Option<&str>) -> Option<Trust> {
        let origins = Origins {
            allowed: allowed.iter().map(|it| (*it).to_owned()).collect(),
            local_hosts: vec!["dev.test".to_owned()],
        };
        origins.judge(origin, "mq.example:15675")
    }

    #[test]
    fn only_pages_of_this_machine_are_local() {
        for (origin, trust) in [
            ("http://localhost:3000", Trust::Local),
            ("https://app.localhost", Trust::Local),
            ("http://127.0.0.1", Trust::Local),
            ("http://[::1]", Trust::Local),
            ("http://[::1]:80", Trust::Local),
            ("http://dev.test", Trust::Local),
            ("http://mq.example:15675", Trust::Known),
            ("http://localhost.example", Trust::Foreign),
            ("http://127.0.0.1.example", Trust::Foreign),
            ("http://192.0.2.1", Trust::Foreign),
            ("file://", Trust::Foreign),
            ("null", Trust::Foreign),
            ("", Trust::Foreign),
        ] {
            assert_eq!(judge(&[], Some(origin)), Some(trust), "{origin}");
        }
    }

    #[test]
    fn list_refuses_other_pages_but_not_programs() {
        let shop = "https://shop.example";
        assert_eq!(judge(&[shop], Some(shop)), Some(Trust::Known));
        assert_eq!(judge(&[shop], Some("http://shop.example")), None);
        assert_eq!(judge(&[shop], Some("http://localhost")), None);
        assert_eq!(judge(&[shop], None), Some(Trust::Local));
        assert_eq!(judge(&["*"], Some(shop)), Some(Trust::Foreign));
    }
}
