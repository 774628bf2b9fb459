//! The table of routes as an OpenAPI 3.1 description.

use axum::http::{Method, StatusCode};
use serde_json::{Map, Value, json};
use warren_broker_core::auth::identity::Right;

use super::route::{Gives, Needs, Route, Schema};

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

/// The named schemas that were referred to so far.
#[derive(Default)]
struct Components(Map<String, Value>);

pub(super) fn describe(routes: &[Route]) -> Value {
    let (mut components, mut paths) = (Components::default(), json!({}));
    for route in routes {
        let method = route.method.as_str().to_lowercase();
        paths[route.path][method] = components.operation(route);
    }
    let error = content(&components.schema(&ERROR));
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Warren management API",
            "description": "RabbitMQ's management HTTP API. Names in paths are percent-encoded.",
            "version": env!("CARGO_PKG_VERSION"),
        },
        "security": [{ "basic": [] }],
        "paths": paths,
        "components": {
            "schemas": components.0,
            "responses": { "Error": { "description": "Not done", "content": error } },
            "securitySchemes": { "basic": { "type": "http", "scheme": "basic" } },
        },
    })
}

impl Components {
    fn operation(&mut self, route: &Route) -> Value {
        let mut operation = json!({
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
            operation["requestBody"] = json!({ "content": content(&self.schema(body)) });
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
        let mut responses = json!({ "default": { "$ref": "#/components/responses/Error" } });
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

fn content(schema: &Value) -> Value {
    json!({ "application/json": { "schema": schema } })
}

fn needs(needs: Needs) -> &'static str {
    match needs {
        Needs::Nothing => "nothing",
        Needs::Management | Needs::OwnOr(Right::Management) => "management",
        Needs::Monitoring => "monitoring",
        Needs::Policymaker => "policymaker",
        Needs::Administrator => "administrator",
        Needs::OwnOr(Right::Monitoring) => "the user itself, or monitoring",
        Needs::OwnOr(Right::Policies) => "the user itself, or policymaker",
        Needs::OwnOr(Right::Administration) => "the user itself, or administrator",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::routes;

    const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/openapi.json");

    #[test]
    fn the_committed_description_is_current() {
        let made = format!("{:#}\n", describe(routes::all()));
        if std::env::var_os("WRITE_DOCS").is_some() {
            std::fs::write(FILE, &made).expect("writes");
        }
        let is_current = std::fs::read_to_string(FILE).is_ok_and(|written| written == made);
        assert!(is_current, "WRITE_DOCS=1 writes docs/openapi.json anew");
    }

    #[test]
    fn no_route_is_there_twice() {
        let paths = describe(routes::all())["paths"].take();
        let paths = paths.as_object().expect("an object").values();
        let methods = paths.filter_map(Value::as_object).map(Map::len);
        assert_eq!(methods.sum::<usize>(), routes::all().len());
    }
}
