//! One entry of the route table: method, path, required permission, schemas and handler.
//!
//! ```text
//! Route::get("/api/users/{user}", Administrator, "One user", user).gives(&USER)
//! ```

use std::pin::Pin;

use axum::http::{Method, StatusCode};
use warren_broker_core::auth::identity::Privilege;

use super::answer::Answer;
use super::call::Call;
use warren_runtime::broker::Broker;

/// The default size limit of a request's body.
const BODY_BYTES_LIMIT: usize = 1 << 20;

type Handler = Box<dyn Fn(Call) -> Pin<Box<dyn Future<Output = Answer> + Send>> + Send + Sync>;

/// The permission that a route requires. If its path has a `{vhost}`, the caller must also be able
/// to see that vhost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Needs {
    /// The route is public, and credentials are not checked.
    Nothing,
    Management,
    Monitoring,
    /// A policymaker with permissions in the `{vhost}`, or an administrator.
    Policymaker,
    Administrator,
    /// The `{user}` of the path, or any user with this permission.
    OwnOr(Privilege),
}

/// The schema of a JSON value, for the OpenAPI description.
#[derive(Debug)]
pub enum Schema {
    Any,
    Text,
    /// One of these strings.
    Choice(&'static [&'static str]),
    Integer,
    Boolean,
    /// An object with any keys.
    Map,
    List(&'static Self),
    /// A field that may be missing, or null.
    Optional(&'static Self),
    /// A named object that has at least these fields.
    Object(&'static str, &'static [(&'static str, Self)]),
}

/// The response of a route on success.
#[derive(Clone, Copy, Debug)]
pub enum Gives {
    /// No body, and one of these statuses.
    Status(&'static [StatusCode]),
    One(&'static Schema),
    /// A list, with `sort`, `sort_reverse` and `columns`.
    List(&'static Schema),
    /// Like `List`, but the query parameter `page` selects one page.
    Pages(&'static Schema),
}

/// One method of one path.
pub struct Route {
    pub method: Method,
    /// Variable segments are written as `{name}`.
    pub path: &'static str,
    pub needs: Needs,
    pub(super) summary: &'static str,
    pub(super) query: Vec<&'static (&'static str, Schema)>,
    pub(super) takes: Option<&'static Schema>,
    /// The body is a URL-encoded form instead of JSON.
    pub(super) is_form: bool,
    pub(super) gives: Gives,
    pub(super) body_limit: fn(&Broker) -> usize,
    pub(super) without_leader: bool,
    pub(super) is_logout: bool,
    pub(super) handler: Handler,
}

macro_rules! method {
    ($name:ident, $method:ident, $gives:expr) => {
        pub(super) fn $name<F: Future<Output = Answer> + Send + 'static>(
            path: &'static str,
            needs: Needs,
            summary: &'static str,
            handler: fn(Call) -> F,
        ) -> Self {
            let handler: Handler = Box::new(move |call| Box::pin(handler(call)));
            Self::new(Method::$method, path, needs, summary, $gives, handler)
        }
    };
}

const DONE: Gives = Gives::Status(&[StatusCode::NO_CONTENT]);
const STORED: Gives = Gives::Status(&[StatusCode::CREATED, StatusCode::NO_CONTENT]);

impl Route {
    method!(get, GET, Gives::One(&Schema::Any));
    method!(put, PUT, STORED);
    method!(post, POST, DONE);
    method!(delete, DELETE, DONE);

    fn new(
        method: Method,
        path: &'static str,
        needs: Needs,
        summary: &'static str,
        gives: Gives,
        handler: Handler,
    ) -> Self {
        Self {
            method,
            path,
            needs,
            summary,
            query: Vec::new(),
            takes: None,
            is_form: false,
            gives,
            body_limit: |_| BODY_BYTES_LIMIT,
            without_leader: false,
            is_logout: false,
            handler,
        }
    }

    /// Declares the query parameters that the handler reads.
    pub(super) fn query(mut self, options: &'static [(&'static str, Schema)]) -> Self {
        self.query.extend(options);
        self
    }

    pub(super) fn takes(mut self, body: &'static Schema) -> Self {
        self.takes = Some(body);
        self
    }

    pub(super) fn takes_form(mut self, form: &'static Schema) -> Self {
        self.is_form = true;
        self.takes(form)
    }

    pub(super) fn gives(mut self, body: &'static Schema) -> Self {
        self.gives = Gives::One(body);
        self
    }

    /// Declares that the handler responds with [`super::list::list`].
    pub(super) fn lists(mut self, row: &'static Schema) -> Self {
        self.gives = Gives::List(row);
        self
    }

    /// Like [`Self::lists`], with paging.
    pub(super) fn pages(mut self, row: &'static Schema) -> Self {
        self.gives = Gives::Pages(row);
        self
    }

    /// Declares that the handler responds with 201 and a `Location`.
    pub(super) fn creates(mut self) -> Self {
        self.gives = Gives::Status(&[StatusCode::CREATED]);
        self
    }

    /// Sets the size limit of the body, for routes that receive files or messages.
    pub(super) fn body_limit(mut self, limit: fn(&Broker) -> usize) -> Self {
        self.body_limit = limit;
        self
    }

    /// Serves the route even if the node's definitions may be stale, and may therefore miss a
    /// revocation. Use it for information that an operator needs after the majority is lost.
    pub(super) fn without_leader(mut self) -> Self {
        self.without_leader = true;
        self
    }

    /// Accepts an external user's session without asking its provider, which may be down.
    pub(super) fn for_logout(mut self) -> Self {
        self.is_logout = true;
        self
    }

    pub(super) fn is_health_check(&self) -> bool {
        self.path.starts_with("/api/health/")
    }

    /// The names of the path's variable segments.
    pub fn parameters(&self) -> impl Iterator<Item = &'static str> + use<> {
        self.path.split('/').filter_map(parameter)
    }
}

/// The name in a segment such as `{vhost}`.
pub(super) fn parameter(segment: &str) -> Option<&str> {
    segment.strip_prefix('{')?.strip_suffix('}')
}
