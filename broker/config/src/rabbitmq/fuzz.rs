//! Fuzz targets for the parsers of RabbitMQ's files. `PROPTEST_RNG_SEED` replays a run, and
//! `PROPTEST_CASES` makes it longer.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

use super::tests::{applied, of_conf};
use super::*;
use crate::terms::Term;

/// Text made mostly of these tokens, which are separated by `|`.
fn text_of(tokens: &'static str, max: usize) -> impl Strategy<Value = String> {
    let token = select(Vec::from_iter(tokens.split('|').map(String::from)));
    vec(prop_oneof![12 => token, 1 => "[^/\0]"], 0..max).prop_map(|it| it.concat())
}

fn conf_line() -> impl Strategy<Value = String> {
    let keys = select(Vec::from_iter(keys::all().map(|it| it.name)));
    let value = text_of(
        "'|'''|#| |\n|=|$(|$(<|)|WHO|heartbeat|\ninclude x|*|[|0|1|99999999999|.|:|GB|$D|none",
        6,
    );
    (keys, text_of(".1|\\.", 2), value)
        .prop_map(|(key, end, value)| format!("{key}{end} = {value}"))
}

fn term() -> impl Strategy<Value = Term> {
    let text = text_of(
        "tcp_listeners|ssl_options|versions|log|file|ip|127|0|\"|\\|%",
        3,
    );
    text.prop_map(Term::Text).prop_recursive(5, 40, 4, |inner| {
        let items = vec(inner, 0..5);
        prop_oneof![
            items.clone().prop_map(Term::List),
            items.prop_map(Term::Tuple)
        ]
    })
}

fn printed(term: &Term) -> String {
    let joined = |items: &[Term]| Vec::from_iter(items.iter().map(printed)).join(", % c\n");
    match term {
        Term::Text(text) => format!(
            "<<\"{}\"/utf8>>",
            text.replace('\\', "\\\\").replace('"', "\\\"")
        ),
        Term::List(items) => format!("[{}]", joined(items)),
        Term::Tuple(items) => format!("{{{}}}", joined(items)),
    }
}

const ERLANG_TOKENS: &str = "[|]|{|}|#{|=>|<<|>>|,|\"|'|\\|\\x|\\x{|7|16#|_|%|\n| |/utf8|fun|a";
const SHELL_TOKENS: &str = "A=|B=|export |$A|${|A|:-|}|$|$(|hostname|)|`|'|\"|\\|#|;|\n| |~";

fn env_variables(text: &str) -> Result<Environment, Error> {
    env_file::variables(text, "it", &Environment::new(), "host")
}

proptest! {
    #[test]
    fn any_conf_is_applied_or_refused_with_a_place(lines in vec(conf_line(), 1..4)) {
        if let Err(error) = of_conf(&lines.join("\n")) {
            let places = ["it, line ", "cannot read x", "x"];
            prop_assert!(places.iter().any(|it| error.starts_with(it)), "{error}");
        }
    }

    #[test]
    fn quoted_conf_value_is_read_unchanged(value in "[^'$\r\n]*") {
        let config = of_conf(&format!("default_pass = '{value}' # 'c'"));
        prop_assert_eq!(config.map(|it| it.default_pass), Ok(Some(value)));
    }

    #[test]
    fn any_erlang_text_is_applied_or_refused_with_a_place(text in text_of(ERLANG_TOKENS, 12)) {
        let file = erlang::settings(&format!("[{text}]."), "it");
        let flags = erlang::flags(&format!("-rabbit tcp_listeners {text}"), "it");
        for error in [file, flags].into_iter().filter_map(|it| applied(it).err()) {
            prop_assert!(error.starts_with("it"), "{error}");
        }
    }

    #[test]
    fn any_static_shovel_is_applied_or_refused_with_a_place(
        key in select(vec!["declarations", "queue", "uris", "consumer_args", "publish_fields"]),
        term in term(),
    ) {
        let end = format!("[{{{key}, {}}}, {{uris, [\"amqp://\"]}}, {{queue, q}}]", printed(&term));
        let shovel = format!("{{s, [{{source, {end}}}, {{destination, {end}}}]}}");
        let text = format!("[{{rabbitmq_shovel, [{{shovels, [{shovel}]}}]}}].");
        let error = applied(erlang::settings(&text, "it")).err();
        prop_assert!(error.is_none_or(|it| it.starts_with("it: ") && it.contains("shovel 's'")));
    }

    #[test]
    fn printed_erlang_term_is_read_unchanged(term in term()) {
        let text = printed(&term);
        prop_assert_eq!(terms::file(&format!("[{text}]."), "it")?, [term]);
        let config = applied(erlang::settings(&format!("[{{rabbit, {text}}}]."), "it"));
        prop_assert!(config.err().is_none_or(|it| it.starts_with("it: ")));
    }

    #[test]
    fn any_env_file_is_read_or_refused_with_a_line(text in text_of(SHELL_TOKENS, 16)) {
        let error = env_variables(&format!("A={text}")).err();
        prop_assert!(error.is_none_or(|it| it.to_string().starts_with("it, line ")));
    }

    #[test]
    fn quoted_env_value_is_read_unchanged(value in text_of(SHELL_TOKENS, 16)) {
        let single = value.replace('\'', r"'\''");
        let escape = |text: String, it| text.replace(it, &format!("\\{it}"));
        let double = "\\\"$`".chars().fold(value.clone(), escape);
        let read = env_variables(&format!("A='{single}' B=\"{double}\"; C=$A # c"))?;
        prop_assert_eq!(Vec::from_iter(read.values()), [&value; 3]);
    }
}
