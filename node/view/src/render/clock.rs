//! Formats and parses times in the local time zone.

use jiff::Timestamp;
use jiff::civil::{Date, DateTime, Time};
use jiff::tz::{Offset, TimeZone};

use super::time;

fn utc_offset_at_timestamp(unix_ms: u64, zone: &TimeZone) -> Offset {
    let timestamp = i64::try_from(unix_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    zone.to_offset(timestamp.unwrap_or(Timestamp::MAX))
}

fn local_date_time(unix_ms: u64, zone: &TimeZone) -> DateTime {
    time::utc_date_time(unix_ms)
        .saturating_add(utc_offset_at_timestamp(unix_ms, zone).duration_since(Offset::UTC))
}

/// Formats a Unix time as local time followed by UTC: `2026-03-01 23:00:00 (22:00:00Z)`. Most
/// servers use UTC as their local time. In that case, this function returns the result of
/// [`time::format_timestamp`].
pub fn format_local_and_utc(unix_ms: u64) -> String {
    if utc_offset_at_timestamp(unix_ms, &TimeZone::system()).is_zero() {
        return time::format_timestamp(unix_ms);
    }
    format!("{} ({:.0}Z)", format_as_local_time(unix_ms), time::utc_date_time(unix_ms).time())
}

/// Formats a Unix time as local time only, for tables: `2026-03-01 23:00:00`.
pub fn format_as_local_time(unix_ms: u64) -> String {
    local_date_time(unix_ms, &TimeZone::system()).strftime("%Y-%m-%d %H:%M:%S").to_string()
}

/// Returns the local time zone's offset at a Unix time: `UTC`, `UTC+1` or `UTC-3:30`.
pub fn format_utc_offset(unix_ms: u64) -> String {
    let seconds = utc_offset_at_timestamp(unix_ms, &TimeZone::system()).seconds();
    let sign = if seconds < 0 { '-' } else { '+' };
    match (seconds.abs() / 3600, seconds.abs() / 60 % 60) {
        (0, 0) => "UTC".to_owned(),
        (hours, 0) => format!("UTC{sign}{hours}"),
        (hours, minutes) => format!("UTC{sign}{hours}:{minutes:02}"),
    }
}

/// Parses a time and returns it in Unix milliseconds, or `None` if it is invalid.
///
/// The accepted forms are `22:00` (its most recent occurrence), `today`, `yesterday 22:00`,
/// `2026-03-01`, `2026-03-01 22:00` and `2026-03-01T22:00:00Z`. Times without `Z` are local.
pub fn parse(text: &str, now_ms: u64) -> Option<u64> {
    parse_time_in_zone(text, now_ms, &TimeZone::system())
}

fn parse_time_in_zone(text: &str, now_ms: u64, zone: &TimeZone) -> Option<u64> {
    let (date, clock) = match text.split_once([' ', 'T']) {
        Some((date, clock)) => (Some(date), clock),
        None if text.contains(':') => (None, text),
        None => (Some(text), "00:00"),
    };
    let (clock, zone) = clock.strip_suffix('Z').map_or((clock, zone.clone()), |clock| (clock, TimeZone::UTC));
    let clock = Time::strptime("%H:%M:%S", clock).or_else(|_| Time::strptime("%H:%M", clock)).ok()?;
    let unix_ms_on = |date: Date| {
        let timestamp = zone.to_timestamp(date.to_datetime(clock)).unwrap_or(Timestamp::MAX);
        u64::try_from(timestamp.as_millisecond()).ok()
    };
    let today = local_date_time(now_ms, &zone).date();
    unix_ms_on(match date {
        Some("today") => today,
        None if unix_ms_on(today)? <= now_ms => today,
        Some("yesterday") | None => today.yesterday().ok()?,
        Some(date) => {
            // Leading zeros in the date are optional, although ISO 8601 requires them.
            let [year, month, day] = date.split('-').collect::<Vec<_>>()[..] else { return None };
            let year = year.parse().ok().filter(|year| *year >= 1970)?;
            Date::new(year, month.parse().ok()?, day.parse().ok()?).ok()?
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_documented_time_formats_are_parsed() {
        // The current time is 2026-11-23T02:00:00Z, and the local time zone is UTC+1.
        let now = 1_795_399_200_000;
        let zone = TimeZone::fixed(Offset::constant(1));
        let read = |text: &str| parse_time_in_zone(text, now, &zone).map(time::format_timestamp);
        for (text, moment) in [
            ("2026-11-23T01:30:00Z", "2026-11-23T01:30:00.000Z"),
            ("2026-11-22 22:00", "2026-11-22T21:00:00.000Z"),
            ("2026-11-22", "2026-11-21T23:00:00.000Z"),
            ("2:59:30", "2026-11-23T01:59:30.000Z"),
            ("03:00", "2026-11-23T02:00:00.000Z"),
            ("22:00", "2026-11-22T21:00:00.000Z"),
            ("01:00Z", "2026-11-23T01:00:00.000Z"),
            ("today", "2026-11-22T23:00:00.000Z"),
            ("yesterday 2:00", "2026-11-22T01:00:00.000Z"),
            ("2026-3-1 4:5:6", "2026-03-01T03:05:06.000Z"),
            ("2000-02-29", "2000-02-28T23:00:00.000Z"),
        ] {
            assert_eq!(read(text).as_deref(), Some(moment), "{text}");
        }
        assert!(read("9999-12-31 23:59").is_some());
        for wrong in [
            "",
            "now",
            "25:00",
            "22",
            "22:0x",
            "2026-02-31",
            "2026-13-01",
            "1969-01-01",
            "2026-11-23 ",
            "-1:00",
        ] {
            assert_eq!(read(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn local_times_follow_daylight_saving_time() {
        // This zone changes from UTC+2 to UTC+1 at 2026-10-25T01:00:00Z.
        let zone = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let now = 1_795_399_200_000;
        let read = |text: &str| parse_time_in_zone(text, now, &zone).map(time::format_timestamp);
        assert_eq!(read("2026-10-25 01:30").as_deref(), Some("2026-10-24T23:30:00.000Z"));
        assert_eq!(read("2026-10-25 04:00").as_deref(), Some("2026-10-25T03:00:00.000Z"));
        assert!(read("2026-10-25 02:30").is_some() && read("2026-03-29 02:30").is_some());
        assert_eq!(local_date_time(now, &zone).to_string(), "2026-11-23T03:00:00");
    }
}
