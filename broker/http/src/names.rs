//! Names that JSON or a browser cannot carry as they are.

use percent_encoding::{NON_ALPHANUMERIC, percent_encode};

use crate::route::{Route, parameter};

/// The name for display. Bytes that are not UTF-8 are replaced.
pub(crate) fn text(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into_owned()
}

/// The name as a path segment, if [`text`] does not identify it.
pub(crate) fn encoded(name: &[u8]) -> Option<String> {
    str::from_utf8(name)
        .is_err()
        .then(|| percent_encode(name, NON_ALPHANUMERIC).to_string())
}

/// Removes one leading `~` from each variable segment, for `escaped=true`. Browsers resolve the
/// segments `.` and `..` even if they are percent-encoded, and would address another object.
pub(crate) fn unescape(route: &Route, segments: &mut [Vec<u8>]) {
    for (pattern, segment) in route.path.split('/').zip(segments) {
        if parameter(pattern).is_some() && segment.starts_with(b"~") {
            segment.remove(0);
        }
    }
}
