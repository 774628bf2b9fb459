//! Matches names against patterns in which `*` stands for any text, including none.
//!
//! Invariant: matching never backtracks, so its cost does not grow with the number of wildcards.

#[must_use]
pub fn matches(pattern: &[u8], name: &[u8]) -> bool {
    let mut parts = pattern.split(|it| *it == b'*');
    let Some(rest) = name.strip_prefix(parts.next().unwrap_or_default()) else {
        return false;
    };
    let Some(last) = parts.next_back() else {
        return rest.is_empty();
    };
    let middle = rest.strip_suffix(last);
    middle.and_then(|it| parts.try_fold(it, after)).is_some()
}

/// The text that all matching names start with.
#[must_use]
pub fn prefix(pattern: &[u8]) -> &[u8] {
    pattern.split(|it| *it == b'*').next().unwrap_or_default()
}

/// The rest of a name after the first occurrence of `part`.
fn after<'a>(name: &'a [u8], part: &[u8]) -> Option<&'a [u8]> {
    let Some(first) = part.first() else {
        return Some(name);
    };
    let mut windows = name.windows(part.len());
    let at = windows.position(|it| it[0] == *first && it == part)?;
    Some(&name[at + part.len()..])
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn backtracking(pattern: &[u8], name: &[u8]) -> bool {
        match pattern.split_first() {
            None => name.is_empty(),
            Some((b'*', rest)) => (0..=name.len()).any(|at| backtracking(rest, &name[at..])),
            Some((first, rest)) => name.first() == Some(first) && backtracking(rest, &name[1..]),
        }
    }

    proptest! {
        #[test]
        fn result_equals_that_of_backtracking(pattern in "[ab*]{0,6}", name in "[ab*]{0,6}") {
            let (pattern, name) = (pattern.as_bytes(), name.as_bytes());
            prop_assert_eq!(matches(pattern, name), backtracking(pattern, name));
            prop_assert!(!matches(pattern, name) || name.starts_with(prefix(pattern)));
        }
    }
}
