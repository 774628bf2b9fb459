//! Selects the lines that explain a failed step, because some CI systems keep only the end of a
//! log.

/// The number of lines that all failed steps of a run share.
pub(super) const LINES_MAX: usize = 110;
const LINE_CHARS_MAX: usize = 400;
const PROGRESS_WORDS: [&str; 6] = [
    "Blocking",
    "Checking",
    "Compiling",
    "Documenting",
    "Downloaded",
    "Downloading",
];

/// Whether cargo prints this line only to show its progress.
pub(super) fn is_progress(line: &str) -> bool {
    let word = line.split_whitespace().next().unwrap_or_default();
    line.starts_with(' ') && PROGRESS_WORDS.contains(&word)
}

/// The report of each failed test. If the output has none, all of it counts as one report.
fn reports(output: &str) -> Vec<Vec<&str>> {
    let lines = output.lines().filter(|line| !line.trim().is_empty());
    let (mut reports, mut is_open) = (Vec::new(), false);
    for line in lines.clone() {
        if line.starts_with("---- ") && line.ends_with(" ----") {
            reports.push(vec![line]);
            is_open = true;
        } else if line == "failures:" || line.starts_with("test result:") {
            is_open = false;
        } else if let Some(report) = reports.last_mut().filter(|_| is_open) {
            report.push(line);
        }
    }
    if reports.is_empty() {
        reports.push(lines.collect());
    }
    reports
}

/// At most `limit` lines of a failed step's output. A long report keeps its start and its end.
pub(super) fn excerpt(output: &str, limit: usize) -> Vec<String> {
    let reports = reports(output);
    let share = (limit / reports.len()).max(6);
    let shortened = reports.into_iter().flat_map(|mut report| {
        if report.len() > share {
            let start = share / 3;
            report.drain(start..start + report.len() - share);
            report[start] = "[...]";
        }
        report
    });
    let cut = |line: &str| line.chars().take(LINE_CHARS_MAX).collect();
    shortened.take(limit).map(cut).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_report_leaves_lines_for_the_other_failed_tests() {
        let noise = "x\n".repeat(500);
        let output = format!(
            "{noise}failures:\n\n---- a ----\n{noise}lost\n\n---- b stdout ----\nlate\n\n\
             failures:\n    a\n    b\n{noise}"
        );
        assert_eq!(
            excerpt(&output, 12).join("|"),
            "---- a ----|x|[...]|x|x|lost|---- b stdout ----|late"
        );
    }

    #[test]
    fn output_without_failed_tests_is_limited_and_keeps_its_end() {
        let output = format!("{}\n", "é".repeat(999)).repeat(99) + "error";
        let lines = excerpt(&output, 10);
        assert_eq!((lines.len(), &*lines[9]), (10, "error"));
        assert_eq!(lines[0].chars().count(), LINE_CHARS_MAX);
    }

    #[test]
    fn only_the_indented_lines_of_cargo_count_as_progress() {
        assert!(is_progress("    Checking bytes v1.0.0"));
        assert!(!is_progress("Checking the chart failed"));
    }
}
