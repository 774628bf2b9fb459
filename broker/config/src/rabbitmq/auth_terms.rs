//! Translates the Erlang settings of authentication backends whose form differs from that in
//! `rabbitmq.conf`.

use crate::auth::Backend;
use crate::terms::Term;

/// Keys whose name in `rabbitmq.conf` is not their path.
#[rustfmt::skip]
pub(super) const NAMES: &[(&str, &str)] = &[
    ("rabbitmq_auth_backend_cache", "auth_cache"),
    ("rabbitmq_auth_backend_http", "auth_http"),
    ("rabbitmq_auth_backend_ldap", "auth_ldap"),
    ("rabbitmq_auth_backend_oauth2", "auth_oauth2"),
    ("auth_http.ssl_hostname_verification", "auth_http.ssl_options.hostname_verification"),
    ("auth_ldap.ssl_hostname_verification", "auth_ldap.ssl_options.hostname_verification"),
    ("auth_ldap.pool_size", "auth_ldap.connection_pool_size"),
    ("auth_ldap.vhost_access_query", "auth_ldap.queries.vhost_access"),
    ("auth_ldap.resource_access_query", "auth_ldap.queries.resource_access"),
    ("auth_ldap.topic_access_query", "auth_ldap.queries.topic_access"),
    ("auth_ldap.tag_queries", "auth_ldap.queries.tags"),
    ("auth_oauth2.extra_scopes_source", "auth_oauth2.additional_scopes_key"),
    ("auth_oauth2.key_config", "auth_oauth2"),
    ("auth_oauth2.cacertfile", "auth_oauth2.https.cacertfile"),
    ("auth_oauth2.crl_check", "auth_oauth2.https.crl_check"),
    ("auth_oauth2.depth", "auth_oauth2.https.depth"),
    ("auth_oauth2.fail_if_no_peer_cert", "auth_oauth2.https.fail_if_no_peer_cert"),
    ("auth_oauth2.hostname_verification", "auth_oauth2.https.hostname_verification"),
    ("auth_oauth2.peer_verification", "auth_oauth2.https.verify"),
    ("auth_oauth2.verify", "auth_oauth2.https.verify"),
];

/// The keys and values that a term stands for, or `None` if the general rules apply to it.
pub(super) fn translate(key: &str, term: &Term) -> Option<Vec<(String, String)>> {
    let one = |value| Some(vec![(key.to_owned(), value)]);
    let each = |value: fn(&Term) -> Option<String>| -> Option<Vec<_>> {
        let pairs = term.list()?.iter().map(Term::pair);
        pairs
            .map(|it| Some((format!("{key}.{}", it?.0), value(it?.1)?)))
            .collect()
    };
    let is_oauth2 = Backend::of_key(key) == Some(Backend::OAuth2);
    match key {
        "auth_backends" | "http_dispatch.auth_backends" => {
            one(Vec::from_iter(term.list()?.iter().map(chain_entry)).join(","))
        }
        "auth_cache.cached_backend" => one(chain_entry(term)),
        "auth_ldap.dn_lookup_bind" | "auth_ldap.other_bind" => {
            // The error for any other form must not name a part of the term, such as the password.
            let Some((dn, Term::Text(password))) = term.pair() else {
                return one(term.text().unwrap_or_default().to_owned());
            };
            Some(vec![
                (format!("{key}.user_dn"), dn.to_owned()),
                (format!("{key}.password"), password.clone()),
            ])
        }
        _ if key.starts_with("auth_ldap.queries.") => one(term.to_string()),
        _ if is_oauth2 && key.ends_with(".signing_keys") => each(signing_key),
        _ if is_oauth2 && key.ends_with(".scope_aliases") => each(words),
        _ => None,
    }
}

/// An unknown form yields a text that is not the name of a backend.
fn chain_entry(term: &Term) -> String {
    match (term.text(), term.pair()) {
        (Some(name), _) => name.to_owned(),
        (_, Some((authn, authz))) => format!("{authn}+{}", words(authz).unwrap_or_default()),
        _ => term.to_string(),
    }
}

fn words(term: &Term) -> Option<String> {
    let items = term.list().unwrap_or_else(|| std::slice::from_ref(term));
    Some(
        items
            .iter()
            .map(Term::text)
            .collect::<Option<Vec<_>>>()?
            .join(" "),
    )
}

fn signing_key(term: &Term) -> Option<String> {
    match term.pair()? {
        ("pem" | "pem_file" | "json", Term::Text(text)) => Some(text.clone()),
        ("map", Term::List(fields)) => {
            let texts = fields
                .iter()
                .filter_map(|it| Some((it.pair()?.0, it.pair()?.1.text()?)));
            Some(serde_json::Value::from_iter(texts).to_string())
        }
        _ => None,
    }
}
