//! Tests the cost limits of patterns.

use super::*;

fn look_aheads(count: usize) -> String {
    String::from_iter((0..count).map(|it| format!("(?!.{{{},}}a)", 2000 + it)))
}

#[test]
fn invalid_pattern_is_distinguished_from_a_mismatch() {
    let results = ["a", "b", "("].map(|it| Pattern::new(it).try_matches(b"a"));
    assert_eq!(results, [Some(true), Some(false), None]);
}

#[test]
fn ordinary_patterns_are_within_the_limits() {
    let names = Vec::from_iter((0..300).map(|it| format!(r"service-{it}\.in"))).join("|");
    for source in [
        r"^(?!amq\.).*",
        r"^((?!retry-\d+|dead).)*$",
        r"(?i)^(?!amq\.)[\w.-]{1,255}$",
        r"^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$",
        r"^(<(?:[^<>]|\g<1>)*>)$",
        r"(?i)^\p{Greek}+-\w+$",
        r"(?u:\w)(?-u:\w)",
        &format!("^({names})$"),
        &format!("^(?!({names})$)"),
    ] {
        assert_eq!(Pattern::of_policy(source).check(), Ok(()), "{source}");
    }
}

#[test]
fn non_ascii_literal_is_not_charged_for_unicode_classes() {
    for source in [
        r"^köln\.\w{1,255}$",
        r"^köln\.\w{1,255}\.?\w{0,255}$",
        r"(?i)^Köln[\w.-]{1,64}$",
        r"^(?!bär)köln[\w.-]{1,64}$",
        r"(?i)^(?!bär|öl+)Köln[\w.-]{1,64}$",
        r"\x2e[\w\x2d]{1,255}$",
        r"^k[äö]ln",
        r"^k[\x{f6}\x{100}]ln",
    ] {
        let pattern = Pattern::new(source);
        assert_eq!(pattern.check(), Ok(()), "{source}");
        assert!(pattern.matches("köln.orders".as_bytes()), "{source}");
    }
}

#[test]
fn costly_patterns_are_refused_and_never_compiled() {
    let references = (1..9).map(|group| format!("({})", format!(r"\{group}").repeat(20)));
    for source in [
        look_aheads(1100),
        "(?:(?=(?:(?=(?:(?=.).)*+).)*+).)*+c".to_owned(),
        "(?:(?:(?=a)b?){60000}){60000}".to_owned(),
        r"((?=a)b?)(\g<1>{999})(\g<2>{999})\g<3>{999}".to_owned(),
        format!("(){}", String::from_iter(references)),
        format!("(?!b){}", "(a?)".repeat(1000)),
        format!("(?i){}", r"\p{Any}".repeat(1000)),
        format!("(?i){}", "[!-\u{10ffff}]".repeat(1000)),
        format!(r"(?iu){}\w\W{}", "[a".repeat(100), "]".repeat(100)),
        r"\pL".repeat(5000),
    ] {
        let pattern = Pattern::new(&source);
        assert!(pattern.is_disabled(), "{source}");
        assert_eq!(pattern.check(), Err(PatternError::TooComplex));
        assert!(pattern.compiled().is_none());
    }
}

#[test]
fn stored_pattern_above_the_limit_for_new_patterns_still_matches() {
    let pattern = Pattern::new(&look_aheads(10));
    assert_eq!(pattern.check_limits(), Err(PatternError::TooComplex));
    assert!(pattern.matches(b"orders"));
}

#[test]
fn unicode_classes_and_case_folding_are_accepted() {
    for source in [
        r"\p{Greek}",
        r"(?!a)[\PN]",
        "(?i)[Λ]",
        "(?iu)Λ",
        r"(?u:\pL)",
    ] {
        let pattern = Pattern::new(source);
        assert_eq!(pattern.check(), Ok(()), "{source}");
        assert!(pattern.matches("λ".as_bytes()), "{source}");
    }
    for source in ["(?i)bär", r"[äö]\w", r"[ä]\\p"] {
        assert_eq!(Pattern::new(source).check(), Ok(()), "{source}");
    }
}

#[test]
fn topic_permission_matches_the_same_names_without_an_automaton() {
    let literal = ["^", r"^a\.", r"^a\..*", r"^a-\-", "^ä", r"^a\\.*"];
    let other = ["", "a", "^a.", r"^a\.*", "^a|b", "^a$", "^ab?", r"^a\d"];
    for source in literal.iter().chain(&other) {
        assert_eq!(literal_prefix(source).is_some(), literal.contains(source));
        for name in ["", "a", "a.", "a.b", "ba.", "ab", "a--", "a1", "ä", r"a\"] {
            let [short, full] =
                [Pattern::of_topics, Pattern::new].map(|new| new(source).matches(name.as_bytes()));
            assert_eq!(short, full, "{source} {name}");
        }
    }
}
