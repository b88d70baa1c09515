//! Moments as people and programs read them: UTC, to the second.

use std::time::{SystemTime, UNIX_EPOCH};

use time::UtcDateTime;

const DAY_S: i64 = 86_400;

/// RFC 3339, such as `2026-11-22T01:02:03Z`.
pub(crate) fn rfc3339(at: SystemTime) -> String {
    let at = UtcDateTime::from_unix_timestamp(seconds(at)).unwrap_or(UtcDateTime::MAX);
    format!("{}T{:02}:{:02}:{:02}Z", at.date(), at.hour(), at.minute(), at.second())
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
    use std::time::Duration;

    use super::*;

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
