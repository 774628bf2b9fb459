//! The keys of the OAuth 2 backend: providers, which sign tokens, and resource servers, which
//! tokens are issued for.

use std::collections::BTreeMap;

use super::{Tls, UNKNOWN, is_protected, set_items, texts, url};
use crate::keys::{Section, key, put, put_some};
use crate::values::{boolean, list, name, text};

/// The signature algorithms that Warren can verify.
pub const ALGORITHMS: [&str; 12] = [
    "RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "EdDSA", "HS256",
    "HS384", "HS512",
];

/// `auth_oauth2.*`.
#[derive(Clone, PartialEq, Default)]
pub struct OAuth2 {
    /// The top-level keys. The named resource servers inherit them.
    server: ResourceServer,
    named_servers: BTreeMap<String, ResourceServer>,
    provider: Provider,
    named_providers: BTreeMap<String, Provider>,
}

#[derive(Clone, PartialEq, Default)]
pub struct ResourceServer {
    pub id: String,
    /// The name of its provider. The provider of the top-level keys has the empty name.
    pub provider: String,
    pub scope_prefix: Option<String>,
    pub verifies_audience: Option<bool>,
    /// The `type` of the rich authorisation requests that apply.
    pub request_type: Option<String>,
    /// Paths of claims, separated by spaces.
    pub scope_claims: Option<String>,
    pub name_claims: Option<Vec<String>>,
    /// Each value has scopes, separated by spaces.
    pub aliases: Option<BTreeMap<String, String>>,
}

#[derive(Clone, PartialEq, Default)]
pub struct Provider {
    pub issuer: Option<String>,
    pub other_issuers: Vec<String>,
    pub discovery_path: Option<String>,
    pub discovery_parameters: BTreeMap<String, String>,
    pub jwks_url: Option<String>,
    pub authorization_url: Option<String>,
    pub token_url: Option<String>,
    pub logout_url: Option<String>,
    /// By key id. A value is the path of a file, or the key itself in PEM or JWK form.
    pub signing_keys: BTreeMap<String, String>,
    pub default_key: Option<String>,
    /// If it is empty, each key decides.
    pub algorithms: Vec<String>,
    pub tls: Tls,
}

/// A row for an option of the top-level provider or resource server.
macro_rules! row {
    ($part:ident, $name:literal $(.$with:ident($($argument:expr)?))*, $about:literal) => {
        key(concat!("auth_oauth2.", $name))$(.$with($($argument)?))*
            .about($about)
            .sets(|c, v| c.auth.oauth2.$part.set($name, v))
    };
}

#[rustfmt::skip]
pub(crate) const SECTION: Section = Section {
    title: Some("OAuth 2"),
    keys: &[
        row!(server, "resource_server_id",
            "The audience that [tokens](../operate/oauth2.md) must name."),
        row!(server, "verify_aud".default("true"), "Whether the audience is checked."),
        row!(server, "scope_prefix".may_be_empty(),
            "The prefix of the scopes that apply. Default: the resource server's id and a dot."),
        row!(server, "additional_scopes_key",
            "Further claims with scopes, separated by spaces, such as `realm_access.roles`."),
        row!(server, "scope_aliases".list(),
            "`ALIAS = SCOPES`, or `N.alias = ALIAS` with `N.scope = SCOPES`."),
        row!(server, "preferred_username_claims".list(),
            "The claims that name the user, before `sub` and `client_id`."),
        row!(server, "resource_server_type",
            "The `type` of the entries of `authorization_details` that apply."),
        row!(provider, "issuer",
            "The provider's URL, for discovery. Tokens must name it in `iss`."),
        key("warren.auth_oauth2.additional_issuers")
            .list()
            .about("Further accepted values of `iss`. A named provider has its own option.")
            .sets(|c, v| put(list(v), &mut c.auth.oauth2.provider.other_issuers)),
        row!(provider, "discovery_endpoint_path",
            "The path below the issuer. Default: `.well-known/openid-configuration`."),
        row!(provider, "discovery_endpoint_params".list(), "Query parameters for discovery."),
        row!(provider, "jwks_uri".formerly(&["auth_oauth2.jwks_url"]),
            "The URL of the signing keys. Default: from discovery."),
        row!(provider, "authorization_endpoint", "For the console. Default: from discovery."),
        row!(provider, "token_endpoint", "For the console. Default: from discovery."),
        row!(provider, "end_session_endpoint", "For the console. Default: from discovery."),
        row!(provider, "signing_keys".list(),
            "`KEY_ID = FILE`, with a public key or a certificate in PEM form, or a JWK."),
        row!(provider, "default_key", "The key id for tokens that name none."),
        row!(provider, "algorithms".list(),
            "The accepted signature algorithms. Default: all, but no EdDSA with a PEM key."),
        tls_row!("auth_oauth2.https", oauth2.provider.tls),
        key("auth_oauth2.oauth_providers")
            .list()
            .about("Further providers, as `NAME.OPTION`, with the options from `issuer` on.")
            .sets(|c, v| set_items(&mut c.auth.oauth2.named_providers, v, Provider::set)),
        row!(server, "default_oauth_provider", "The provider of resource servers that name none."),
        key("auth_oauth2.resource_servers")
            .list()
            .about(
                "Further resource servers, as `NAME.OPTION`, with `id`, `oauth_provider_id` and \
                 the options before `issuer`.",
            )
            .sets(|c, v| set_items(&mut c.auth.oauth2.named_servers, v, ResourceServer::set)),
    ],
};

impl ResourceServer {
    fn set(&mut self, option: &str, value: &toml::Value) -> Result<(), String> {
        match option {
            "id" | "resource_server_id" => put(name(value), &mut self.id),
            "oauth_provider_id" | "default_oauth_provider" => put(name(value), &mut self.provider),
            "scope_prefix" if value.as_str() == Some("\"\"") => {
                put_some(Ok(String::new()), &mut self.scope_prefix)
            }
            "scope_prefix" => put_some(text(value), &mut self.scope_prefix),
            "verify_aud" => put_some(boolean(value), &mut self.verifies_audience),
            "resource_server_type" => put_some(text(value), &mut self.request_type),
            "additional_scopes_key" | "extra_scopes_source" => {
                put_some(text(value), &mut self.scope_claims)
            }
            "preferred_username_claims" => put_some(list(value), &mut self.name_claims),
            "scope_aliases" => put_some(aliases(value), &mut self.aliases),
            _ => Err(UNKNOWN.to_owned()),
        }
    }

    fn inherit(self, name: &str, top: Self) -> Self {
        Self {
            id: if self.id.is_empty() {
                name.to_owned()
            } else {
                self.id
            },
            provider: if self.provider.is_empty() {
                top.provider
            } else {
                self.provider
            },
            scope_prefix: self.scope_prefix.or(top.scope_prefix),
            verifies_audience: self.verifies_audience.or(top.verifies_audience),
            request_type: self.request_type.or(top.request_type),
            scope_claims: self.scope_claims.or(top.scope_claims),
            name_claims: self.name_claims.or(top.name_claims),
            aliases: self.aliases.or(top.aliases),
        }
    }
}

fn aliases(value: &toml::Value) -> Result<BTreeMap<String, String>, String> {
    let mut all = texts(value)?;
    let indexes = Vec::from_iter(
        all.keys()
            .filter_map(|it| it.strip_suffix(".alias"))
            .map(String::from),
    );
    for index in indexes {
        let [alias, scopes] = ["alias", "scope"].map(|it| all.remove(&format!("{index}.{it}")));
        all.extend([alias
            .zip(scopes)
            .ok_or_else(|| format!("{index}.scope is missing"))?]);
    }
    Ok(all)
}

impl Provider {
    fn set(&mut self, option: &str, value: &toml::Value) -> Result<(), String> {
        match option {
            "issuer" => put_some(protected_url(value), &mut self.issuer),
            "additional_issuers" => put(list(value), &mut self.other_issuers),
            "discovery_endpoint_path" => put_some(text(value), &mut self.discovery_path),
            "discovery_endpoint_params" => put(texts(value), &mut self.discovery_parameters),
            "jwks_uri" => put_some(protected_url(value), &mut self.jwks_url),
            "authorization_endpoint" => put_some(url(value), &mut self.authorization_url),
            "token_endpoint" => put_some(protected_url(value), &mut self.token_url),
            "end_session_endpoint" => put_some(url(value), &mut self.logout_url),
            "signing_keys" => put(texts(value), &mut self.signing_keys),
            "default_key" => put_some(text(value), &mut self.default_key),
            "algorithms" => put(algorithms(value), &mut self.algorithms),
            "https" => self.tls.set(value),
            _ => Err(UNKNOWN.to_owned()),
        }
    }
}

fn protected_url(value: &toml::Value) -> Result<String, String> {
    let url = Some(url(value)?).filter(|it| is_protected(it));
    url.ok_or_else(|| "the URL must use https, unless its host is this machine".to_owned())
}

fn algorithms(value: &toml::Value) -> Result<Vec<String>, String> {
    let names = list(value)?;
    match names.iter().find(|it| !ALGORITHMS.contains(&it.as_str())) {
        Some(name) => Err(format!("'{name}' is not one of {}", ALGORITHMS.join(", "))),
        None => Ok(names),
    }
}

impl OAuth2 {
    /// All resource servers, with their inherited options.
    pub fn servers(&self) -> Vec<ResourceServer> {
        let named = self.named_servers.iter();
        let mut all =
            Vec::from_iter(named.map(|(name, it)| it.clone().inherit(name, self.server.clone())));
        if !self.server.id.is_empty() && all.iter().all(|it| it.id != self.server.id) {
            all.insert(0, self.server.clone());
        }
        all
    }

    /// The providers that a resource server uses, by name.
    pub fn providers(&self) -> BTreeMap<String, &Provider> {
        let names = self.servers().into_iter().map(|it| it.provider);
        let found = names.filter_map(|name| match name.is_empty() {
            true => Some((name, &self.provider)),
            false => self.named_providers.get(&name).map(|it| (name, it)),
        });
        found.collect()
    }

    pub(super) fn check(&self) -> Result<(), String> {
        let (servers, providers) = (self.servers(), self.providers());
        if servers.is_empty() {
            return Err("the oauth2 backend needs auth_oauth2.resource_server_id".to_owned());
        }
        for ResourceServer { id, provider, .. } in &servers {
            let fault = match providers.get(provider) {
                None => format!("auth_oauth2.oauth_providers has no provider '{provider}'"),
                Some(it)
                    if it.issuer.is_none()
                        && it.jwks_url.is_none()
                        && it.signing_keys.is_empty() =>
                {
                    "its provider needs an issuer, a jwks_uri or signing_keys".to_owned()
                }
                Some(_) => continue,
            };
            return Err(format!("auth_oauth2: resource server '{id}': {fault}"));
        }
        Ok(())
    }
}
