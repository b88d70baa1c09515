//! Moments as people and programs read them: UTC, to the second.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use millrace_files::{timestamp, units};
use time::UtcDateTime;

const DAY_S: i64 = 86_400;

/// RFC 3339, such as `2026-11-22T01:02:03Z`.
pub(crate) fn rfc3339(at: SystemTime) -> String {
    let at = UtcDateTime::from_unix_timestamp(seconds(at)).unwrap_or(UtcDateTime::MAX);
    format!("{}T{:02}:{:02}:{:02}Z", at.date(), at.hour(), at.minute(), at.second())
}

/// [`rfc3339`] of milliseconds since 1970.
pub(crate) fn rfc3339_ms(at_ms: u64) -> String {
    rfc3339(UNIX_EPOCH + Duration::from_millis(at_ms))
}

pub(crate) fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

/// Milliseconds since 1970 of a date, a date with a time, or a time ago.
pub(crate) fn parse_moment(text: &str) -> Result<u64, String> {
    if let Some(ago) = units::parse_duration(text) {
        return Ok(now_ms().saturating_sub(ago.as_millis() as u64));
    }
    let readings = [text.to_owned(), format!("{text} 00:00")].map(|text| timestamp::readings(&text));
    match readings.into_iter().find(|readings| *readings != [None; 2]) {
        Some([Some(first), Some(second)]) if first != second => Err("the day and the month are ambiguous; write 2027-01-31".into()),
        Some([Some(time), _] | [_, Some(time)]) => Ok(time.as_millis() as u64),
        _ => {
            Err("expected a time such as 2027-01-31T10:15:00Z or 2027-01-31T11:15+01:00, a date, or a time ago such as 90m".into())
        }
    }
}

/// Whole days from `now` to `at`; negative when it is over.
pub fn days_left(at: SystemTime, now: SystemTime) -> i64 {
    (seconds(at) - seconds(now)).div_euclid(DAY_S)
}

fn seconds(at: SystemTime) -> i64 {
    at.duration_since(UNIX_EPOCH).map_or(0, |since| i64::try_from(since.as_secs()).unwrap_or(i64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_moment_is_a_time_in_any_zone_a_date_or_a_time_ago() {
        for text in ["2027-01-31T10:15:00Z", "2027-01-31 10:15", "2027-01-31T11:15:00+01:00", "31/01/2027 10:15"] {
            assert_eq!(parse_moment(text).map(rfc3339_ms).as_deref(), Ok("2027-01-31T10:15:00Z"), "{text}");
        }
        assert_eq!(parse_moment("2027-01-31").map(rfc3339_ms).as_deref(), Ok("2027-01-31T00:00:00Z"));
        let (before_ms, hour_ago_ms) = (now_ms(), parse_moment("1h").unwrap());
        assert!((before_ms..=now_ms()).contains(&(hour_ago_ms + 3_600_000)));
        assert!(parse_moment("01/02/2027").unwrap_err().contains("ambiguous"));
        assert!(parse_moment("10:15").unwrap_err().starts_with("expected"));
    }

    #[test]
    fn moments_read_as_dates() {
        let at = |seconds| UNIX_EPOCH + Duration::from_secs(seconds);
        let known = [(0, "1970-01-01T00:00:00Z"), (951_782_400, "2000-02-29T00:00:00Z"), (1_795_309_323, "2026-11-22T01:02:03Z")];
        for (seconds, text) in known {
            assert_eq!(rfc3339(at(seconds)), text);
        }
        assert_eq!((days_left(at(86_400), at(0)), days_left(at(86_399), at(0)), days_left(at(0), at(1))), (1, 0, -1));
    }
}
