//! The list of all audit actions. A search for an unknown action is refused, because an empty
//! result would suggest that the action never happened.

/// The kinds of definitions, and the verbs that apply to each of them.
const DEFINITIONS: &str = "binding definition exchange mqtt-ban mqtt-trace mute operator-policy \
                           parameter permission policy queue queue-pause topic-permission user \
                           vhost vhost-limits vhost-protection vhost-tracing";
const CHANGES: &str = "create change delete";

/// Other kinds, with their verbs.
const OTHERS: [(&str, &str); 22] = [
    ("administrator", "create revoke"),
    ("audit", "gap overflow"),
    ("authority", "rotate"),
    ("backup", "create restore"),
    ("certificate", "change reload"),
    ("cluster", "rebalance recover resize"),
    ("connection", "close"),
    ("definitions", "export import"),
    ("join-token", "create revoke"),
    ("link", "restart"),
    ("login", ""),
    ("message", "browse copy get move publish replay"),
    ("mqtt-retained", "browse delete import"),
    ("mqtt-session", "disconnect end"),
    ("mqtt-trace", "read"),
    (
        "node",
        "add change configure drain join remove replace resume shutdown start stop",
    ),
    ("queue", "discard import_publishing_ids purge set_offset"),
    ("request", ""),
    ("session", "renew revoke"),
    ("shard", "move recover transfer"),
    ("statistics", "reset"),
    ("user", "read"),
];

/// Refuses anything but a kind or `kind.verb`. The error lists the valid values.
pub fn check(action: &str) -> Result<(), String> {
    let (kind, verb) = match action.split_once('.') {
        Some((kind, verb)) => (kind, Some(verb)),
        None => (action, None),
    };
    let all = || DEFINITIONS.split(' ').map(|it| (it, CHANGES)).chain(OTHERS);
    let mut known = Vec::from_iter(all().filter(|it| it.0 == kind).map(|it| it.1));
    if known.is_empty() {
        known.extend(all().map(|it| it.0));
        known.sort_unstable();
        known.dedup();
        let kinds = known.join(", ");
        return Err(format!(
            "unknown audit action '{action}'; actions begin with {kinds}"
        ));
    }
    let verbs = Vec::from_iter(known.iter().flat_map(|it| it.split_whitespace()));
    if verb.is_some_and(|verb| !verbs.contains(&verb)) {
        let whole = verbs.iter().map(|verb| format!(", {kind}.{verb}"));
        let whole = String::from_iter(whole);
        return Err(format!(
            "unknown audit action '{action}'; try {kind}{whole}"
        ));
    }
    Ok(())
}
