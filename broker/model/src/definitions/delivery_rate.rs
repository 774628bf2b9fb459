//! The policy key that limits a queue's deliveries over all its consumers (decision 0194).

use warren_protocol::table::FieldValue;

pub const KEY: &str = "max-delivery-rate";
/// The first cluster version whose leaders know delivery rates and pauses.
pub const THROTTLES_SINCE: u32 = 6;

/// This text completes the error "… is not a valid".
pub(super) const RATES: &str =
    "max-delivery-rate (messages per second, or a text with /s, /min or /h; at least 1/h)";

const SECOND_NANOS: f64 = 1e9;
/// A new leader waits for one interval, so a slower queue could starve during maintenance.
const INTERVAL_NANOS_MAX: f64 = 3600.0 * SECOND_NANOS;

/// The time between two deliveries in nanoseconds, or `None` if the value is not a valid rate.
#[must_use]
pub fn interval_nanos(value: &FieldValue) -> Option<u64> {
    let (count, seconds) = match *value {
        FieldValue::Double(count) => (count, 1.0),
        FieldValue::Float(count) => (count.into(), 1.0),
        _ => match value.as_str() {
            Some(text) => parse(text)?,
            None => (value.as_i64()? as f64, 1.0),
        },
    };
    let nanos = (seconds * SECOND_NANOS / count).ceil();
    (1.0..=INTERVAL_NANOS_MAX)
        .contains(&nanos)
        .then_some(nanos as u64)
}

/// Returns a number of messages and their period in seconds. It accepts Celery's units too.
fn parse(text: &str) -> Option<(f64, f64)> {
    let split = text.split_once('/').or_else(|| text.split_once(" per "));
    let (count, unit) = split.unwrap_or((text, "s"));
    let seconds = match unit.trim() {
        "s" | "sec" | "second" => 1.0,
        "m" | "min" | "minute" => 60.0,
        "h" | "hour" => 3600.0,
        _ => return None,
    };
    Some((count.trim().parse().ok()?, seconds))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_is_a_number_per_second_or_a_text_with_a_unit() {
        for (value, millis) in [
            (FieldValue::Long(50), 20),
            (FieldValue::Double(0.5), 2_000),
            ("10".into(), 100),
            ("5/min".into(), 12_000),
            ("5 per minute".into(), 12_000),
            ("1/h".into(), 3_600_000),
        ] {
            assert_eq!(
                interval_nanos(&value),
                Some(millis * 1_000_000),
                "{value:?}"
            );
        }
    }

    #[test]
    fn zero_negative_and_malformed_rates_are_invalid() {
        for text in [
            "0", "-1", "", "5/", "/s", "5/day", "0.5/h", "NaN", "inf", "five",
        ] {
            assert_eq!(interval_nanos(&text.into()), None, "{text}");
        }
        assert_eq!(interval_nanos(&FieldValue::Long(0)), None);
        assert_eq!(interval_nanos(&true.into()), None);
    }
}
