//! Test support that compares generated tables with the pages of the manual.

/// Fails unless the page has `made` from behind the line `begin` to its end; with `WRITE_DOCS` set,
/// writes it there.
pub fn compare(path: &str, begin: &str, made: &str) {
    let page = std::fs::read_to_string(path).expect("the page");
    let (head, written) = page.split_once(begin).expect("the line before the tables");
    if std::env::var_os("WRITE_DOCS").is_some() {
        std::fs::write(path, format!("{head}{begin}{made}")).expect("writes");
    } else {
        assert_eq!(written, made, "WRITE_DOCS=1 writes it anew");
    }
}
