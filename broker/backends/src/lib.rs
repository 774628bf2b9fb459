//! The OAuth 2, LDAP and HTTP backends, and the console's single sign-on (decisions 0140 to 0144).
//!
//! Invariants:
//! - A provider that fails or is late admits no user, and its failure is reported.
//! - No error, trace or cache key contains a token or a password.

mod cache;
mod form;
mod http;
mod ldap;
mod oauth2;
mod outcome;
mod provider;
mod queue;
mod redirect;
pub mod sealed;
#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{OptionFuture, join3};
use warren_broker_model::auth::external::{Authority, ExternalUser};
use warren_broker_model::auth::variables::VariableRules;
use warren_broker_model::auth::{LoginKind, LoginRequest};
use warren_broker_model::topology::{Topology, User};
use warren_config::auth::{Auth, Backend, Entry};

use self::http::Service;
use self::ldap::Directory;
use self::oauth2::OAuth2;
pub use self::oauth2::sign_on::{SignOn, Tokens};
pub use self::outcome::{Failure, Trace};
use self::provider::Provider;
pub use self::provider::TlsLoader;
pub use self::queue::Priority;

/// How often keys are reloaded, idle providers are probed and outdated responses are freed.
pub const MAINTENANCE_PERIOD: Duration = Duration::from_secs(15);

/// The external backends of a node.
pub struct Backends {
    /// For messaging clients, and for the APIs.
    chains: [Vec<Entry>; 2],
    oauth2: Option<OAuth2>,
    ldap: Option<Arc<Directory>>,
    http: Option<Arc<Service>>,
}

/// A login, with the state of the node that it is checked against.
#[derive(Clone, Copy)]
pub struct Attempt<'a> {
    pub request: &'a LoginRequest,
    pub address: IpAddr,
    pub topology: &'a Topology,
    /// In milliseconds since 1970.
    pub now: u64,
    pub priority: Priority,
    /// If false, a congested provider refuses the login immediately, unless its result is cached.
    pub may_wait: bool,
}

impl Attempt<'_> {
    /// The size of the fields that the client has chosen.
    fn bytes(&self) -> usize {
        let LoginRequest { login, client, .. } = self.request;
        let names = client
            .as_ref()
            .map_or(0, |it| it.0.len() + it.1.as_deref().map_or(0, str::len));
        login.user.len() + login.password.len() + names
    }

    /// `None` for a login by certificate.
    fn password(&self) -> Option<&[u8]> {
        (self.request.kind != LoginKind::Certificate).then_some(&self.request.login.password)
    }
}

impl Backends {
    /// Reads the configured keys and certificates, and contacts no server. Returns `None` if only
    /// internal users can log in.
    ///
    /// # Errors
    /// A file is unusable.
    pub fn new(config: &Auth, tls: TlsLoader) -> Result<Option<Self>, String> {
        let chains = [false, true].map(|it| config.chain(it));
        if chains.iter().flatten().all(|it| *it == Entry::INTERNAL) {
            return Ok(None);
        }
        let oauth2 = config
            .uses(Backend::OAuth2)
            .then(|| OAuth2::new(config, tls));
        let ldap = config
            .uses(Backend::Ldap)
            .then(|| Directory::new(config, tls));
        let http = config
            .uses(Backend::Http)
            .then(|| Service::new(config, tls));
        Ok(Some(Self {
            chains,
            oauth2: oauth2
                .transpose()
                .map_err(|it| format!("auth_oauth2: {it}"))?,
            ldap: ldap.transpose().map_err(|it| format!("auth_ldap: {it}"))?,
            http: http.transpose().map_err(|it| format!("auth_http: {it}"))?,
        }))
    }

    pub fn chain(&self, is_for_api: bool) -> &[Entry] {
        &self.chains[usize::from(is_for_api)]
    }

    /// Whether the entry needs a server that has stopped responding.
    pub fn is_hanging(&self, entry: Entry) -> bool {
        [entry.authn, entry.authz]
            .into_iter()
            .any(|backend| match backend {
                Backend::Ldap => self.ldap.iter().any(|it| it.provider.is_hanging()),
                Backend::Http => self.http.iter().any(|it| it.provider.is_hanging()),
                Backend::OAuth2 | Backend::Internal => false,
            })
    }

    /// Whether the entry makes this backend check the client's own name and password.
    pub fn gets_password(&self, entry: Entry, backend: Backend, password: &[u8]) -> bool {
        let authorises = backend == entry.authz && entry.authn != Backend::OAuth2;
        match backend {
            _ if backend == entry.authn => true,
            Backend::Ldap => authorises && self.ldap.iter().any(|it| it.queries_need(password)),
            Backend::Http => authorises,
            Backend::OAuth2 | Backend::Internal => false,
        }
    }

    /// The choices on the console's login page.
    pub fn sign_ons(&self) -> &[SignOn] {
        self.oauth2.as_ref().map_or(&[], |it| &it.sign_ons)
    }

    /// Accepts a valid token, if this entry needs no request to a provider for that.
    pub fn accept_token(
        &self,
        entry: Entry,
        token: &[u8],
        topology: &Topology,
        now: u64,
    ) -> Option<ExternalUser> {
        let oauth2 = self
            .oauth2
            .as_ref()
            .filter(|_| entry.authn == Backend::OAuth2)?;
        let rules = VariableRules::of(topology);
        let verify = || oauth2.verify_with_known_keys(token, now, rules).ok();
        match entry.authz {
            Backend::OAuth2 => verify(),
            Backend::Internal => with_account(verify()?, topology).ok(),
            Backend::Ldap | Backend::Http => None,
        }
    }

    /// Checks a login with the `authn` backend of an entry. If that is the internal backend,
    /// `account` is the user that the caller has authenticated.
    pub async fn authenticate(
        &self,
        entry: Entry,
        account: Option<Arc<User>>,
        attempt: Attempt<'_>,
        trace: &mut Trace,
    ) -> Result<ExternalUser, Failure> {
        match account {
            Some(account) => Ok(ExternalUser {
                realm: None,
                tags: account.row.tags.clone(),
                account: Some(Arc::clone(&account)),
                ..ExternalUser::new("", &account.name, Authority::Internal)
            }),
            None => self.ask_or_shed(entry.authn, None, attempt, trace).await,
        }
    }

    /// Gives an authenticated user the permissions of the entry's `authz` backend.
    pub async fn authorise(
        &self,
        entry: Entry,
        mut user: ExternalUser,
        attempt: Attempt<'_>,
        trace: &mut Trace,
    ) -> Result<ExternalUser, Failure> {
        if entry.authz == entry.authn {
            return Ok(user);
        }
        if entry.authz == Backend::Internal {
            return with_account(user, attempt.topology);
        }
        let granted = self
            .ask_or_shed(entry.authz, Some(&user), attempt, trace)
            .await?;
        add_tags(&mut user, &granted.tags);
        user.expires = user.expires.or(granted.expires);
        user.authority = granted.authority;
        Ok(user)
    }

    async fn ask_or_shed(
        &self,
        backend: Backend,
        known: Option<&ExternalUser>,
        attempt: Attempt<'_>,
        trace: &mut Trace,
    ) -> Result<ExternalUser, Failure> {
        let is_limited = backend.is_remote() && attempt.priority == Priority::Login;
        let limited = self.providers().find(|it| is_limited && it.0 == backend);
        let _reserved = limited
            .map(|it| it.1.reserve(attempt.bytes()))
            .transpose()?;
        let asking = self.ask(backend, known, attempt, trace);
        let congested = self
            .providers()
            .find(|it| !attempt.may_wait && it.0 == backend && it.1.is_congested());
        match congested {
            Some((_, provider)) => provider.without_waiting(asking),
            None => asking.await,
        }
    }

    /// Authenticates a user, or finds the permissions of one that is `known` already.
    async fn ask(
        &self,
        backend: Backend,
        known: Option<&ExternalUser>,
        attempt: Attempt<'_>,
        trace: &mut Trace,
    ) -> Result<ExternalUser, Failure> {
        let name = known.map_or(attempt.request.login.user.as_str(), |it| &it.name);
        let rules = VariableRules::of(attempt.topology);
        match (backend, self) {
            (
                Backend::OAuth2,
                Self {
                    oauth2: Some(it), ..
                },
            ) => {
                it.verify(
                    attempt.password().unwrap_or_default(),
                    attempt.now,
                    rules,
                    trace,
                )
                .await
            }
            (Backend::Ldap, Self { ldap: Some(it), .. }) => {
                let password = attempt.password();
                let password = password.filter(|given| known.is_none() || it.queries_need(given));
                it.log_in(name, password, attempt.priority, rules, trace)
                    .await
            }
            (Backend::Http, Self { http: Some(it), .. }) => {
                it.log_in(name, known.map(|it| &*it.tags), attempt).await
            }
            _ => Err(Failure::refused("the backend is not configured")),
        }
    }

    /// Does the work of one [`MAINTENANCE_PERIOD`].
    pub async fn maintain(&self) {
        join3(
            OptionFuture::from(self.oauth2.as_ref().map(OAuth2::maintain)),
            OptionFuture::from(self.ldap.as_deref().map(Directory::maintain)),
            OptionFuture::from(self.http.as_ref().map(Service::maintain)),
        )
        .await;
    }

    /// One line per provider that is not known to work.
    pub fn problems(&self) -> Vec<String> {
        self.providers().filter_map(|it| it.1.problem()).collect()
    }

    /// Like [`Self::problems`], but without the providers that are only overloaded.
    pub fn outages(&self) -> Vec<String> {
        self.providers().filter_map(|it| it.1.outage()).collect()
    }

    /// The risks that the configuration alone does not show.
    #[must_use]
    pub fn risks(&self) -> Vec<String> {
        let text = "auth_http: passwords are sent in URLs, because the service accepts no POST";
        let exposed = self.http.iter().filter(|it| it.needs_passwords_in_urls());
        exposed.map(|_| text.to_owned()).collect()
    }

    fn providers(&self) -> impl Iterator<Item = (Backend, &Provider)> {
        let issuers = self.oauth2.iter().flat_map(OAuth2::providers);
        issuers
            .map(|it| (Backend::OAuth2, it))
            .chain(self.ldap.iter().map(|it| (Backend::Ldap, &*it.provider)))
            .chain(self.http.iter().map(|it| (Backend::Http, &*it.provider)))
    }
}

fn with_account(mut user: ExternalUser, topology: &Topology) -> Result<ExternalUser, Failure> {
    let missing = || {
        Failure::refused(format!(
            "there is no internal user {:?} with its permissions",
            user.name
        ))
    };
    let account = Arc::clone(topology.user(&user.name).ok_or_else(missing)?);
    add_tags(&mut user, &account.row.tags);
    (user.account, user.authority) = (Some(account), Authority::Internal);
    Ok(user)
}

fn add_tags(user: &mut ExternalUser, tags: &[String]) {
    user.tags.extend_from_slice(tags);
    user.tags.sort_unstable();
    user.tags.dedup();
}
