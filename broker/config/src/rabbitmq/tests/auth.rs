//! Tests the keys of authentication backends in both of RabbitMQ's formats.

use super::{applied, of_conf};
use crate::auth::Backend::{Http, Internal, Ldap, OAuth2};
use crate::rabbitmq::erlang;

#[test]
fn chain_has_the_configured_order() {
    let config = of_conf(
        "auth_backends.2.authn = cache\nauth_backends.2.authz = internal\nauth_backends.10 = http\n\
         auth_backends.11 = internal\nauth_backends.12 = rabbit_auth_backend_oauth2\n\
         auth_cache.cached_backend = ldap",
    );
    let chain = config.expect("is valid").auth.chain(true);
    let pairs = Vec::from_iter(chain.iter().map(|it| (it.authn, it.authz)));
    assert_eq!(
        pairs,
        [
            (Ldap, Internal),
            (Http, Http),
            (Internal, Internal),
            (OAuth2, OAuth2)
        ]
    );
}

#[test]
fn erlang_terms_give_the_same_settings_as_conf_lines() {
    let lines = r#"auth_backends.1.authn = ldap
        auth_backends.1.authz = internal
        auth_ldap.servers.1 = a
        auth_ldap.other_bind.user_dn = cn=a
        auth_ldap.other_bind.password = b
        auth_ldap.ssl_options.cacertfile = ca
        auth_ldap.ssl_options.versions.1 = tlsv1.3
        auth_ldap.ssl_options.sni = b
        auth_ldap.ssl_options.depth = 2
        auth_ldap.queries.tags = [{management, {'not', {match, "a\\.\"", "b"}}}].
        auth_oauth2.additional_scopes_key = roles
        auth_oauth2.signing_keys.a = {"k":"YQ","kty":"oct"}
        auth_oauth2.scope_aliases.1.alias = api://a.b
        auth_oauth2.scope_aliases.1.scope = x y
        auth_oauth2.resource_servers.r.preferred_username_claims.1 = email"#;
    let terms = r#"[{rabbit, [{auth_backends, [{ldap, rabbit_auth_backend_internal}]}]},
        {rabbitmq_auth_backend_ldap, [{servers, ["a"]}, {other_bind, {"cn=a", "b"}},
          {ssl_options, [{cacertfile, "ca"}, {versions, ['tlsv1.3']}, {depth, 2},
            {server_name_indication, "b"}]},
          {tag_queries, [{management, {'not', {match, "a\\.\"", {string, "b"}}}}]}]},
        {rabbitmq_auth_backend_oauth2, [{extra_scopes_source, <<"roles">>},
          {key_config, [{signing_keys, #{a => {map, #{k => <<"YQ">>, kty => <<"oct">>}}}}]},
          {scope_aliases, #{<<"api://a.b">> => [<<"x">>, <<"y">>]}},
          {resource_servers, #{<<"r">> => [{preferred_username_claims, [<<"email">>]}]}}]}]."#;
    let config = of_conf(lines).expect("is valid");
    assert!(config.auth.errors.is_empty(), "{:?}", config.auth.errors);
    let tls = &config.auth.ldap.tls;
    assert_eq!(
        (tls.versions.as_ref().map(Vec::len), tls.depth),
        (Some(1), Some(2))
    );
    assert_eq!(applied(erlang::settings(terms, "it")), Ok(config));
}

#[test]
fn invalid_key_stops_the_start_only_if_its_backend_is_in_use() {
    for (backend, line, cause) in [
        (
            "ldap",
            "queries.vhost_access = {'or', [{is_admin, x}]}",
            "{is_admin, x} is not supported",
        ),
        (
            "ldap",
            "queries.vhost_access = {exists, \"${vost}\"}",
            "${vost}",
        ),
        (
            "ldap",
            "queries.topic_access = {match, a, \"(\"}",
            "regular expression",
        ),
        ("ldap", "ssl_options.crl_check = peer", "crl_check"),
        ("ldap", "ssl_options.versions.1 = tlsv1", "tlsv1.3"),
        ("ldap", "ssl_options.sni = a/b", "host name"),
        ("http", "ssl_options.honor_ecc_order = true", "unsupported"),
        ("oauth2", "https.hostname_verification = none", "wildcard"),
        ("ldap", "use_sll = true", "did you mean"),
        ("oauth2", "issuer = http://192.0.2.1", "https"),
        ("oauth2", "algorithms.1 = none", "RS256"),
        ("http", "user_path = http://a:hunter2@b/", "credentials"),
    ] {
        let check = |chain: &str| {
            let config = of_conf(&format!("auth_backends.1 = {chain}\nauth_{backend}.{line}"));
            config.expect(line).auth.check()
        };
        assert_eq!(check("internal").map(|it| it.len()), Ok(1), "{line}");
        let error = check(backend).expect_err(line);
        assert!(
            error.contains("line 2") && error.contains(cause) && !error.contains("hunter2"),
            "{error}"
        );
    }
}

#[test]
fn setting_that_cannot_work_stops_the_start() {
    let base = "auth_backends.1 = ldap\nauth_backends.2 = oauth2\nauth_ldap.servers.1 = a\n\
        auth_oauth2.resource_server_id = mq\nauth_oauth2.jwks_uri = https://a/\n\
        management.oauth_enabled = true\nmanagement.oauth_client_id = console";
    for (line, cause, remedy) in [
        (
            "auth_ldap.queries.tags = [{management, {'not', {in_group_nested, \"cn=a\"}}}]",
            "in_group_nested",
            "auth_ldap.group_lookup_base = o=a",
        ),
        (
            "management.oauth_provider_url = http://a/",
            "oauth_provider_url",
            "auth_oauth2.issuer = https://a/",
        ),
        (
            "management.oauth_metadata_url = http://a/",
            "oauth_metadata_url",
            "management.oauth_initiated_logon_type = idp_initiated",
        ),
    ] {
        let check = |more: &str| {
            of_conf(&format!("{base}\n{line}\n{more}"))
                .expect(line)
                .auth
                .check()
        };
        assert!(check("").expect_err(line).contains(cause));
        check(remedy).expect(remedy);
    }
}
