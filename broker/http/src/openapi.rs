//! Generates the OpenAPI 3.1 description from the route table.

use axum::http::{Method, StatusCode};
use serde_json::{Map, Value, json};
use warren_broker_core::auth::identity::Privilege;

use super::route::{Gives, Needs, Route, Schema};

const DESCRIPTION: &str = "RabbitMQ's management HTTP API with Warren's additions. Names in paths \
    are percent-encoded. With the query escaped=true, one leading ~ is removed from each name, so \
    that browsers can address the names . and .. too. The cookie of POST /api/session can replace \
    Basic authentication. That request, and all others with the cookie except GET, need the header \
    X-Warren-Console: 1. With this header, a missing permission is 403 instead of 401.";
const LIST_OPTIONS: [(&str, Schema); 3] = [
    ("sort", Schema::Text),
    ("sort_reverse", Schema::Boolean),
    ("columns", Schema::Text),
];
const PAGE_OPTIONS: [(&str, Schema); 4] = [
    ("page", Schema::Integer),
    ("page_size", Schema::Integer),
    ("name", Schema::Text),
    ("use_regex", Schema::Boolean),
];
const PAGE_COUNTS: [&str; 6] = [
    "filtered_count",
    "item_count",
    "page",
    "page_count",
    "page_size",
    "total_count",
];
const ERROR: Schema = Schema::Object(
    "Error",
    &[("error", Schema::Text), ("reason", Schema::Text)],
);
/// For some invalid values the reason is a list, as in RabbitMQ.
const BAD_REQUEST: Schema = Schema::Object(
    "BadRequest",
    &[("error", Schema::Text), ("reason", Schema::Any)],
);
const FAILED_CHECK: Schema = Schema::Object(
    "FailedCheck",
    &[("status", Schema::Text), ("reason", Schema::Text)],
);

/// The named schemas that were referred to so far.
#[derive(Default)]
struct Components(Map<String, Value>);

pub(super) fn describe(routes: &[Route], path_prefix: &str) -> Value {
    let (mut components, mut paths) = (Components::default(), json!({}));
    for route in routes {
        let method = route.method.as_str().to_lowercase();
        paths[route.path][method] = components.operation(route);
    }
    let [error, bad_request, failed] =
        [ERROR, BAD_REQUEST, FAILED_CHECK].map(|it| components.schema(&it));
    let failed = json!({ "oneOf": [failed, error] });
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Warren management API",
            "description": DESCRIPTION,
            "version": env!("CARGO_PKG_VERSION"),
        },
        "servers": [{ "url": if path_prefix.is_empty() { "/" } else { path_prefix } }],
        "security": [{ "basic": [] }, { "bearer": [] }],
        "paths": paths,
        "components": {
            "schemas": components.0,
            "responses": {
                "Error": { "description": "The request failed", "content": content(&error) },
                "BadRequest": { "description": "Invalid input", "content": content(&bad_request) },
                "FailedCheck": { "description": "The check failed", "content": content(&failed) },
            },
            "securitySchemes": {
                "basic": { "type": "http", "scheme": "basic" },
                "bearer": { "type": "http", "scheme": "bearer" },
            },
        },
    })
}

impl Components {
    fn operation(&mut self, route: &Route) -> Value {
        let mut operation = json!({
            "operationId": operation_id(route),
            "summary": route.summary,
            "tags": [route.path.split('/').nth(2)],
            "x-needs": needs(route.needs),
            "responses": self.responses(route.gives),
        });
        let parameters = self.parameters(route);
        if !parameters.is_empty() {
            operation["parameters"] = parameters.into();
        }
        if let Some(body) = route.takes {
            let media_type = match route.is_form {
                true => "application/x-www-form-urlencoded",
                false => "application/json",
            };
            operation["requestBody"] = json!({
                "required": is_required(body),
                "content": { media_type: { "schema": self.schema(body) } },
            });
        }
        // RabbitMQ reports the replica status of a classic queue as a failed check.
        if route.is_health_check() || route.path == "/api/queues/quorum/{vhost}/{name}/status" {
            operation["responses"]["503"] = response("FailedCheck");
        }
        if route.method == Method::POST {
            operation["responses"]["400"] = response("BadRequest");
        }
        if route.needs == Needs::Nothing {
            operation["security"] = json!([]);
        }
        operation
    }

    fn parameters(&mut self, route: &Route) -> Vec<Value> {
        let (list, page): (&[_], &[_]) = match route.gives {
            Gives::Pages(_) => (&LIST_OPTIONS, &PAGE_OPTIONS),
            Gives::List(_) => (&LIST_OPTIONS, &[]),
            Gives::One(Schema::Object(..)) if route.method == Method::GET => {
                (&LIST_OPTIONS[2..], &[])
            }
            Gives::One(_) | Gives::Status(_) => (&[], &[]),
        };
        let text = json!({ "type": "string" });
        let segment =
            |name| json!({ "name": name, "in": "path", "required": true, "schema": text });
        let options = route.query.iter().copied().chain(list).chain(page);
        let options = options
            .map(|(name, of)| json!({ "name": name, "in": "query", "schema": self.schema(of) }));
        route.parameters().map(segment).chain(options).collect()
    }

    fn responses(&mut self, gives: Gives) -> Value {
        let mut responses = json!({ "default": response("Error") });
        let body = match gives {
            Gives::Status(statuses) => {
                for status in statuses {
                    let description = status.canonical_reason();
                    responses[status.as_str()] = json!({ "description": description });
                }
                return responses;
            }
            Gives::One(body) => self.schema(body),
            Gives::List(row) => self.schema(&Schema::List(row)),
            Gives::Pages(row) => {
                let list = self.schema(&Schema::List(row));
                let mut fields = json!({ "items": list });
                for count in PAGE_COUNTS {
                    fields[count] = self.schema(&Schema::Integer);
                }
                json!({ "oneOf": [list, { "type": "object", "properties": fields }] })
            }
        };
        responses[StatusCode::OK.as_str()] =
            json!({ "description": "OK", "content": content(&body) });
        responses
    }

    fn schema(&mut self, schema: &Schema) -> Value {
        match schema {
            Schema::Any => json!({}),
            Schema::Text => json!({ "type": "string" }),
            Schema::Choice(values) => json!({ "type": "string", "enum": values }),
            Schema::Integer => json!({ "type": "integer" }),
            Schema::Boolean => json!({ "type": "boolean" }),
            Schema::Map => json!({ "type": "object" }),
            Schema::List(item) => json!({ "type": "array", "items": self.schema(item) }),
            Schema::Optional(inner) => {
                let mut inner = self.schema(inner);
                if let Some(kind) = inner.get_mut("type") {
                    *kind = json!([kind, "null"]);
                }
                inner
            }
            Schema::Object(name, fields) => {
                let object = self.object(fields);
                self.0.insert((*name).to_owned(), object);
                json!({ "$ref": format!("#/components/schemas/{name}") })
            }
        }
    }

    fn object(&mut self, fields: &[(&str, Schema)]) -> Value {
        let (mut properties, mut required) = (Map::new(), Vec::<&str>::new());
        for (name, field) in fields {
            properties.insert((*name).to_owned(), self.schema(field));
            required.extend((!matches!(field, Schema::Optional(_))).then_some(*name));
        }
        json!({ "type": "object", "properties": properties, "required": required })
    }
}

/// For example `get_queues_by_vhost` for `GET /api/queues/{vhost}`.
fn operation_id(route: &Route) -> String {
    let path = route
        .path
        .trim_start_matches("/api")
        .replace('{', "by_")
        .replace('}', "");
    route.method.as_str().to_lowercase() + &path.replace(['/', '-', '.'], "_")
}

/// A missing body counts as an empty object, which suffices if all fields are optional.
fn is_required(body: &Schema) -> bool {
    match body {
        Schema::Object(_, fields) => fields.iter().any(|it| !matches!(it.1, Schema::Optional(_))),
        Schema::Map => false,
        _ => true,
    }
}

fn response(name: &str) -> Value {
    json!({ "$ref": format!("#/components/responses/{name}") })
}

fn content(schema: &Value) -> Value {
    json!({ "application/json": { "schema": schema } })
}

fn needs(needs: Needs) -> &'static str {
    match needs {
        Needs::Nothing => "nothing",
        Needs::Management | Needs::OwnOr(Privilege::Management) => "management",
        Needs::Monitoring => "monitoring",
        Needs::Policymaker => "policymaker",
        Needs::Administrator => "administrator",
        Needs::OwnOr(Privilege::Monitoring) => "the user itself, or monitoring",
        Needs::OwnOr(Privilege::Policies) => "the user itself, or policymaker",
        Needs::OwnOr(Privilege::Administration) => "the user itself, or administrator",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routes;

    const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/openapi.json");

    #[test]
    fn the_committed_description_is_current() {
        let made = format!("{:#}\n", describe(routes::all(), ""));
        if std::env::var_os("WRITE_DOCS").is_some() {
            std::fs::write(FILE, &made).expect("writes");
        }
        let is_current = std::fs::read_to_string(FILE).is_ok_and(|written| written == made);
        assert!(is_current, "WRITE_DOCS=1 writes docs/openapi.json anew");
    }

    #[test]
    fn operation_ids_are_unique() {
        let ids = std::collections::BTreeSet::from_iter(routes::all().iter().map(operation_id));
        assert_eq!(ids.len(), routes::all().len());
    }

    #[test]
    fn no_two_routes_share_a_method_and_path() {
        let paths = describe(routes::all(), "")["paths"].take();
        let paths = paths.as_object().expect("an object").values();
        let methods = paths.filter_map(Value::as_object).map(Map::len);
        assert_eq!(methods.sum::<usize>(), routes::all().len());
    }
}
