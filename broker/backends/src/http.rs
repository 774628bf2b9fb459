//! The HTTP backend, with RabbitMQ's requests and responses (decision 0142).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, OnceLock};

use bytes::Bytes;
use futures_util::future::join_all;
use warren_broker_model::auth::access::{Access, Resource};
use warren_broker_model::auth::external::{
    Authority, Authorizer, Deciding, Decision, ExternalUser, Question,
};
use warren_broker_model::auth::need::{Need, OwnedNeed};
use warren_config::auth::{Auth, http::Http};
use warren_outbound::http::StatusCode;
use warren_outbound::{Client, Error, Request, Response};

use crate::Attempt;
use crate::cache::{Cache, Cached, Key};
use crate::form::Form;
use crate::outcome::{Failure, check_name};
use crate::provider::{Provider, TlsLoader, lock};
use crate::queue::Priority;
use crate::redirect::{self, Follow};

/// The limit leaves room for an error page, whose status is then reported.
const RESPONSE_BYTES_MAX: usize = 256 << 10;
const TAG_BYTES_MAX: usize = 1024;
/// The statuses with which services refuse a login. Others, such as 404, suggest a wrong URL.
/// Any client can cause 413, 414 and 431 with long credentials, so they are no outage.
const LOGIN_REFUSALS: [u16; 8] = [400, 401, 403, 413, 414, 422, 423, 431];
/// The statuses with which services respond to a POST if they have only a route for GET.
const METHOD_REFUSALS: [u16; 2] = [404, 405];
/// The user, queue and routing key in the requests that test the URLs.
const PROBE_NAME: &str = "warren-health-check";

#[derive(Clone)]
enum Verdict {
    /// With the tags after `allow`.
    Allow(Box<str>),
    Deny,
    /// The service runs, but does not serve this request.
    Rejected(StatusCode),
}

pub(crate) struct Service {
    pub(crate) provider: Arc<Provider>,
    config: Http,
    caches_refusals: bool,
    client: Client,
    cache: Cache<Verdict>,
    /// Whether logins use GET. Unless the settings decide that, the service's responses do.
    logs_in_with_get: OnceLock<bool>,
    /// The keys of the URLs that have allowed or denied a request since they last rejected one.
    verified: Mutex<BTreeSet<&'static str>>,
    /// The test request of each URL that has ever passed its test.
    passed_tests: Mutex<BTreeMap<&'static str, Arc<Form>>>,
}

/// Asks the service for the permissions of one user.
struct Permissions {
    service: Arc<Service>,
    user: Arc<str>,
    tags: String,
    address: IpAddr,
}

impl Service {
    pub(crate) fn new(auth: &Auth, tls: TlsLoader) -> Result<Arc<Self>, String> {
        let config = auth.http.clone();
        let logs_in_with_get = match config.uses_get {
            true => config.allows_password_in_url,
            false => Some(false),
        };
        Ok(Arc::new(Self {
            provider: Provider::new("http".to_owned(), config.timeout, config.requests_max),
            caches_refusals: auth.caches_refusals,
            client: Client::with_tls(
                tls(&config.tls)?,
                config.tls.server_name(),
                config.timeout,
                config.requests_max,
            )
            .with_response_limit(RESPONSE_BYTES_MAX),
            cache: Cache::new(auth.cache_ttl, auth.cache_entries_max),
            logs_in_with_get: logs_in_with_get.map(OnceLock::from).unwrap_or_default(),
            verified: Mutex::default(),
            passed_tests: Mutex::default(),
            config,
        }))
    }

    /// If another backend has authenticated the user, its `tags` replace those of the response.
    pub(crate) async fn log_in(
        self: &Arc<Self>,
        name: &str,
        tags: Option<&[String]>,
        attempt: Attempt<'_>,
    ) -> Result<ExternalUser, Failure> {
        check_name(name)?;
        let (config, password) = (&self.config, attempt.password());
        let mut form = Form::default()
            .with("username", name)
            .with_some("password", password);
        if let Some((vhost, client_id)) = &attempt.request.client {
            form = form
                .with("vhost", vhost)
                .with_some("client_id", client_id.as_deref());
        }
        let verdict = self
            .ask(
                ("user_path", config.user_url.as_deref().unwrap_or_default()),
                &form,
                attempt.priority,
            )
            .await?;
        let granted = match verdict.value {
            Verdict::Allow(tags) => tags,
            Verdict::Deny => return Err(Failure::refused("user_path responded with deny")),
            Verdict::Rejected(status) if LOGIN_REFUSALS.contains(&status.as_u16()) => {
                return Err(Failure::Refused(rejected("user_path", status)));
            }
            Verdict::Rejected(status) => {
                return Err(Failure::Unavailable(rejected("user_path", status)));
            }
        };
        let tags: Vec<String> = tags.map_or_else(
            || granted.split_whitespace().map(String::from).collect(),
            Vec::from,
        );
        let permissions = Permissions {
            service: Arc::clone(self),
            user: name.into(),
            tags: tags.join(" "),
            address: attempt.address.to_canonical(),
        };
        Ok(ExternalUser {
            tags,
            ..ExternalUser::new("http", name, Authority::Remote(Arc::new(permissions)))
        })
    }

    fn key(&self, url: &str, form: &Form) -> Key {
        self.cache.key(&[url.as_bytes(), form.as_bytes()])
    }

    async fn ask(
        self: &Arc<Self>,
        (key, url): (&'static str, &str),
        form: &Form,
        priority: Priority,
    ) -> Result<Cached<Verdict>, Failure> {
        let digest = self.key(url, form);
        let service = Arc::clone(self);
        let url = url.to_owned();
        let form = form.clone();
        let sending = async move {
            // The inner box keeps a request small while it waits for its permit.
            let verdict = Box::pin(service.send((key, &url), &form)).await?;
            // One user's input can cause this, so a probe decides whether the URL still works.
            if let Verdict::Rejected(_) = verdict {
                lock(&service.verified).remove(key);
                service.provider.request_probe();
            }
            Ok(verdict)
        };
        let caches_refusals = self.caches_refusals;
        let is_kept = move |it: &Verdict| match it {
            Verdict::Allow(_) => true,
            Verdict::Deny => caches_refusals,
            Verdict::Rejected(_) => false,
        };
        let admission = self.provider.admit(priority, Box::pin(sending));
        self.cache.fetch(digest, admission, is_kept).await
    }

    /// Whether logins use GET only because the service accepts no POST.
    pub(crate) fn needs_passwords_in_urls(&self) -> bool {
        self.config.allows_password_in_url.is_none() && self.logs_in_with_get.get() == Some(&true)
    }

    /// A real password appears in a URL only after the service has refused POST, and has accepted
    /// a test login with GET.
    async fn send(&self, target: (&'static str, &str), form: &Form) -> Result<Verdict, String> {
        if !form.has("password") {
            return self.send_with(target, form, self.config.uses_get).await;
        }
        if let Some(uses_get) = self.logs_in_with_get.get() {
            return self.send_with(target, form, *uses_get).await;
        }
        let verdict = self.send_with(target, form, false).await?;
        let Verdict::Rejected(status) = verdict else {
            _ = self.logs_in_with_get.set(false);
            return Ok(verdict);
        };
        if !METHOD_REFUSALS.contains(&status.as_u16()) {
            return Ok(verdict);
        }
        match self.send_with(target, &self.test_login(), true).await? {
            Verdict::Rejected(it) if !LOGIN_REFUSALS.contains(&it.as_u16()) => Ok(verdict),
            _ => {
                let uses_get = *self.logs_in_with_get.get_or_init(|| true);
                self.send_with(target, form, uses_get).await
            }
        }
    }

    /// The password is secret, because a service may create an account at its first login.
    fn test_login(&self) -> Form {
        let password = u128::from_le_bytes(self.cache.key(&[])).to_string();
        Form::default()
            .with("username", PROBE_NAME)
            .with("password", password)
    }

    async fn send_with(
        &self,
        (key, url): (&'static str, &str),
        form: &Form,
        uses_get: bool,
    ) -> Result<Verdict, String> {
        let build = || {
            if uses_get {
                form.get(url)
            } else {
                form.post(url)
            }
        };
        let response = match redirect::send(&self.client, build()?, Follow::SameOrigin).await {
            // The service may have closed an idle connection. It may also have counted the request,
            // so a password is not sent again.
            Err(Error::Interrupted { .. }) if !form.has("password") => {
                redirect::send(&self.client, build()?, Follow::SameOrigin).await
            }
            response => response,
        };
        let result = response
            .map_err(|it| it.to_string())
            .and_then(|it| verdict(&it));
        if matches!(result, Ok(Verdict::Allow(_) | Verdict::Deny)) {
            lock(&self.verified).insert(key);
        }
        result.map_err(|it| format!("{it} (auth_http.{key})"))
    }

    pub(crate) async fn maintain(self: &Arc<Self>) {
        self.cache.sweep();
        let probe = async {
            self.ping().await?;
            Ok::<_, String>(self.verify_urls().await)
        };
        self.provider.probe(Box::pin(probe)).await;
    }

    /// Any response shows that the service runs, except for the errors of a proxy in front of it.
    async fn ping(&self) -> Result<(), String> {
        let request = Request::options(self.config.user_url.as_deref().unwrap_or_default())
            .body(Bytes::new())
            .map_err(|it| it.to_string())?;
        let response = self
            .client
            .send(request)
            .await
            .map_err(|it| it.to_string())?;
        match response.status().as_u16() {
            502..=504 => verdict(&response).map(drop),
            _ => Ok(()),
        }
    }

    /// Sends a complete request to each URL that is not verified. `OPTIONS` cannot reveal a wrong
    /// path, because many frameworks respond to it in the same way for all paths.
    async fn verify_urls(self: &Arc<Self>) -> Result<(), String> {
        let config = &self.config;
        let user = Permissions {
            service: Arc::clone(self),
            user: PROBE_NAME.into(),
            tags: String::new(),
            address: IpAddr::from([127, 0, 0, 1]),
        };
        let mut checks =
            vec![self.verify_url(("user_path", config.user_url.as_deref(), self.test_login()))];
        let (access, key) = (Access::Read, PROBE_NAME.as_bytes());
        let queue = Need::Resource(access, Resource::Queue(key));
        let topic = Need::Topic {
            access,
            exchange: b"amq.topic",
            key,
        };
        for need in [None, Some(queue), Some(topic)] {
            let question = Question::new(&"/".into(), need.map(OwnedNeed::from));
            checks.push(self.verify_url(user.request(&question)));
        }
        let results = join_all(checks).await;
        results.into_iter().collect()
    }

    async fn verify_url(
        &self,
        (key, url, form): (&'static str, Option<&str>, Form),
    ) -> Result<(), String> {
        let Some(url) = url.filter(|_| !lock(&self.verified).contains(key)) else {
            return Ok(());
        };
        let advise = |cause: String| {
            format!("{cause}; the URL must respond with deny for the user '{PROBE_NAME}'")
        };
        let verdict = self.send((key, url), &form).await.map_err(advise)?;
        let Verdict::Rejected(status) = verdict else {
            lock(&self.passed_tests).insert(key, Arc::new(form));
            return Ok(());
        };
        // If the service used to respond with `deny`, this status probably comes from a proxy.
        let is_denial = key == "user_path"
            && matches!(status.as_u16(), 401 | 403)
            && !lock(&self.passed_tests).contains_key(key);
        if !is_denial {
            return Err(advise(rejected(key, status)));
        }
        lock(&self.verified).insert(key);
        Ok(())
    }

    /// Fails if a permission's URL no longer passes a test that it has passed before, for example
    /// because a proxy has lost its route to the service.
    async fn repeat_test(&self, (key, url): (&'static str, &str)) -> Result<(), String> {
        let Some(form) = lock(&self.passed_tests).get(key).cloned() else {
            return Ok(());
        };
        let sending = async {
            match self.send((key, url), &form).await? {
                Verdict::Rejected(status) => Err(rejected(key, status)),
                Verdict::Allow(_) | Verdict::Deny => Ok(()),
            }
        };
        self.provider.request(Box::pin(sending)).await
    }
}

fn rejected(key: &str, status: StatusCode) -> String {
    let remedy = match status {
        StatusCode::METHOD_NOT_ALLOWED => {
            "; if it accepts only GET, set auth_http.http_method = get, and do not set \
             warren.auth_http.allow_password_in_url to false"
        }
        _ => "",
    };
    format!("the service rejected the request with status {status} (auth_http.{key}){remedy}")
}

/// The error does not quote the body, which may repeat the password.
fn verdict(response: &Response<Bytes>) -> Result<Verdict, String> {
    let status = response.status();
    match status.as_u16() {
        200 | 201 => {}
        code @ 400..=499 if code != 408 && code != 429 => {
            return Ok(Verdict::Rejected(status));
        }
        _ => return Err(format!("the service responded with status {status}")),
    }
    let body = String::from_utf8_lossy(response.body())
        .trim()
        .to_lowercase();
    match body.split_once(char::is_whitespace).unwrap_or((&body, "")) {
        ("allow", tags) if tags.len() <= TAG_BYTES_MAX => Ok(Verdict::Allow(tags.into())),
        ("allow", _) => Err(format!(
            "the response has more than {TAG_BYTES_MAX} bytes of tags"
        )),
        ("deny", _) => Ok(Verdict::Deny),
        _ => Err("the service responded with neither allow nor deny".to_owned()),
    }
}

fn decision(verdict: &Cached<Verdict>) -> Decision {
    Decision {
        is_allowed: matches!(verdict.value, Verdict::Allow(_)),
        valid_ms: verdict.valid_ms(),
    }
}

impl Permissions {
    /// The name of the URL's key, the URL, and the parameters.
    fn request(&self, question: &Question) -> (&'static str, Option<&str>, Form) {
        let (config, vhost, client_id) = (
            &self.service.config,
            &*question.vhost,
            question.client_id.as_deref(),
        );
        let form = Form::default()
            .with("username", &*self.user)
            .with("vhost", vhost);
        let Some((access, resource, key)) = question.need.as_ref().map(|it| it.get().parts())
        else {
            let form = form
                .with("ip", self.address.to_string())
                .with("tags", &self.tags);
            return (
                "vhost_path",
                config.vhost_url.as_deref(),
                form.with_some("client_id", client_id),
            );
        };
        let form = form
            .with(
                "resource",
                if key.is_some() {
                    "topic"
                } else {
                    resource.kind()
                },
            )
            .with("name", resource.name())
            .with("permission", access.name())
            .with("tags", &self.tags);
        let Some(key) = key else {
            return (
                "resource_path",
                config.resource_url.as_deref(),
                form.with_some("client_id", client_id),
            );
        };
        let form = form
            .with("routing_key", key)
            .with_some("variable_map.client_id", client_id)
            .with("variable_map.username", &*self.user)
            .with("variable_map.vhost", vhost);
        ("topic_path", config.topic_url.as_deref(), form)
    }
}

impl Authorizer for Permissions {
    fn cached(&self, question: &Question) -> Option<Decision> {
        let (_, url, form) = self.request(question);
        self.service
            .cache
            .get(&self.service.key(url?, &form))
            .as_ref()
            .map(decision)
    }

    fn decide<'a>(&'a self, question: &'a Question) -> Deciding<'a> {
        Box::pin(async move {
            let (key, url, form) = self.request(question);
            let Some(url) = url else {
                let denied = Decision {
                    is_allowed: false,
                    valid_ms: u64::MAX,
                };
                return Ok((denied, format!("auth_http.{key} is not set")));
            };
            let service = &self.service;
            let asking = service.ask((key, url), &form, Priority::Open);
            let verdict = asking.await.map_err(Failure::into_cause)?;
            let word = match verdict.value {
                Verdict::Allow(_) => "allow",
                Verdict::Deny => "deny",
                // Permissions outlast an outage, but many services respond like this for a user
                // that was removed.
                Verdict::Rejected(status) => {
                    service.repeat_test((key, url)).await?;
                    return Ok((decision(&verdict), rejected(key, status)));
                }
            };
            Ok((
                decision(&verdict),
                format!("{} responded with {word}", form.url(key)),
            ))
        })
    }
}

impl fmt::Debug for Permissions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("http")
    }
}
