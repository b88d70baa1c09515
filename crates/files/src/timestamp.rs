//! Dates with a time of day. The table chooses between the readings of `01/02/2024`.

use std::time::Duration;

use time::format_description::BorrowedFormatItem;
use time::macros::format_description;
use time::parsing::Parsed;
use time::{PrimitiveDateTime, UtcOffset};

type Format = &'static [BorrowedFormatItem<'static>];

const DATES: [Format; 4] = [
    format_description!(version = 2, "[year][first [-][/][.]][month padding:none][first [-][/][.]][day padding:none]"),
    format_description!("[day padding:none].[month padding:none].[year]"),
    format_description!(version = 2, "[day padding:none][first [ ][-]][month repr:short case_sensitive:false][first [ ][-]][year]"),
    format_description!("[month repr:short case_sensitive:false] [day padding:none], [year]"),
];
const MONTH_FIRST: Format = format_description!("[month padding:none]/[day padding:none]/[year]");
const DAY_FIRST: Format = format_description!("[day padding:none]/[month padding:none]/[year]");
const SEPARATOR: Format = format_description!(version = 2, "[first [T][t][, ][ ]]");
const MINUTES: Format = format_description!(
    version = 2,
    ":[minute padding:none][optional [:[second padding:none][optional [[first [.][,]][subsecond]]]]]"
);
/// What stands before and after the minutes, on the 24-hour and the 12-hour clock.
const CLOCKS: [(Format, Format); 2] = [
    (format_description!("[hour padding:none]"), &[]),
    (format_description!("[hour padding:none repr:12]"), format_description!(" [period case_sensitive:false]")),
];
const OFFSET: Format =
    format_description!(version = 2, "[offset_hour sign:mandatory padding:none][optional [[optional [:]][offset_minute]]]");

/// The time since the Unix epoch with the month first, and with the day first. A time without an offset is UTC.
#[must_use]
pub fn readings(text: &str) -> [Option<Duration>; 2] {
    let with = |date: Format| CLOCKS.iter().find_map(|&(hour, period)| parse(text, [date, SEPARATOR, hour, MINUTES, period]));
    DATES.into_iter().find_map(with).map_or_else(|| [with(MONTH_FIRST), with(DAY_FIRST)], |time| [Some(time); 2])
}

fn parse(text: &str, parts: [Format; 5]) -> Option<Duration> {
    let mut parsed = Parsed::new();
    let rest = parts.into_iter().try_fold(text.as_bytes(), |rest, part| parsed.parse_items(rest, part)).ok()?;
    let offset = match str::from_utf8(rest).ok()?.trim().trim_start_matches("UTC").trim_start_matches("GMT") {
        "" | "Z" | "z" => UtcOffset::UTC,
        offset => UtcOffset::parse(offset, OFFSET).ok()?,
    };
    let time = PrimitiveDateTime::try_from(parsed).ok()?.assume_offset(offset);
    Some(Duration::new(time.unix_timestamp().try_into().ok()?, time.nanosecond()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_of_one_instant_agree() {
        let instant = Some(Duration::from_millis(1_700_158_546_500));
        for text in [
            "2023-11-16 18:15:46.5000000",
            "2023-11-16T18:15:46.5Z",
            "2023-11-16 23:45:46.5+05:30",
            "2023-11-16 14:45:46.5 -0330",
            "2023-11-17 03:15:46.5+09",
            "2023/11/16 18:15:46.5 UTC",
            "16.11.2023 18:15:46,5",
            "16 Nov 2023 6:15:46.5 pm",
        ] {
            assert_eq!(readings(text), [instant; 2], "{text}");
        }
        assert_eq!(readings("11/16/2023 6:15:46.5 PM"), [instant, None]);
        for text in ["2023-02-30 00:00:00", "2023-11-16 25:00:00", "2023-11-16 18:15:46 CST", "2023-11-16", "15:46.7"] {
            assert_eq!(readings(text), [None; 2], "{text}");
        }
    }
}
