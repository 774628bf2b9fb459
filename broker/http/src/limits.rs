//! Limits on the head of a request. They apply on every HTTP port, before routing and login.

use axum::http::{StatusCode, Uri};

use super::error::Error;

/// The maximum size of the request line and all headers, and of a connection's read buffer.
pub(super) const HEAD_BYTES_MAX: usize = 64 << 10;
const URL_BYTES_MAX: usize = 8 << 10;
const SEGMENTS_MAX: usize = 64;
const PARAMETERS_MAX: usize = 256;
/// The maximum number of field names in `columns` or `sort`. `a.b` counts as two.
const FIELDS_MAX: usize = 256;

/// Refuses a URL whose parsed form would take much more memory than its text.
pub(super) fn check(uri: &Uri) -> Result<(), Error> {
    let too_long = |reason| Err(Error::new(StatusCode::URI_TOO_LONG, "uri_too_long", reason));
    if uri.path_and_query().map_or(0, |it| it.as_str().len()) > URL_BYTES_MAX {
        return too_long(format!("the URL is longer than {URL_BYTES_MAX} bytes"));
    }
    if uri.path().matches('/').count() > SEGMENTS_MAX {
        return too_long(format!("the path has more than {SEGMENTS_MAX} segments"));
    }
    let query = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
    for (index, (key, value)) in query.enumerate() {
        if index >= PARAMETERS_MAX {
            let reason = format!("the query has more than {PARAMETERS_MAX} parameters");
            return Err(Error::bad_request(reason));
        }
        if matches!(&*key, "columns" | "sort") && value.split([',', '.']).count() > FIELDS_MAX {
            let reason = format!("{key} names more than {FIELDS_MAX} fields");
            return Err(Error::bad_request(reason));
        }
    }
    Ok(())
}
