//! Evaluates cron schedules in UTC with the same rules as CronJobs, because the API server does not report
//! the next run time. A "turn" is a scheduled run. No I/O.
//! <https://github.com/robfig/cron/blob/v3.0.1/parser.go>

use std::{iter::successors, ops::RangeInclusive};

use jiff::{Timestamp, civil::Date, tz::TimeZone};

/// How far ahead to search for the next run. Leap days can be eight years apart.
const DAYS_MAX: u32 = 8 * 366;
/// Upper limit when counting scheduled runs.
const TURNS_MAX: usize = 99;

const MONTHS: [&str; 12] = [
    "jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec",
];
const WEEKDAYS: [&str; 7] = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Schedule {
    minutes: Field,
    hours: Field,
    days: Field,
    months: Field,
    weekdays: Field,
}

/// The values that a cron field matches, as a bit set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Field {
    bits: u64,
    /// True if the field is a wildcard (`*` or `?`).
    any: bool,
}

impl Schedule {
    /// Parses a five-field cron expression.
    ///
    /// # Errors
    /// Returns a user-facing message that identifies the invalid field.
    pub fn parse(text: &str) -> Result<Self, String> {
        let fields: Vec<&str> = text.split_whitespace().collect();
        let [minute, hour, day, month, weekday] = fields.as_slice() else {
            return Err(format!("{} fields, but there must be five", fields.len()));
        };
        Ok(Self {
            minutes: Field::parse("minute", minute, 0..=59, &[])?,
            hours: Field::parse("hour", hour, 0..=23, &[])?,
            days: Field::parse("day of the month", day, 1..=31, &[])?,
            months: Field::parse("month", month, 1..=12, &MONTHS)?,
            weekdays: Field::parse("day of the week", weekday, 0..=6, &WEEKDAYS)?,
        })
    }

    /// Returns the first scheduled time after `moment`, or `None` if the schedule never matches, such as
    /// February 30.
    pub fn after(&self, moment: Timestamp) -> Option<Timestamp> {
        let (hours, minutes) = (self.hours, self.minutes);
        let first = moment.to_zoned(TimeZone::UTC).date();
        let days = successors(Some(first), |day| day.tomorrow().ok());
        let days = days.take(DAYS_MAX as usize).filter(|day| self.includes(*day));
        let mut turns = days.flat_map(|day| {
            let times = hours
                .numbers()
                .flat_map(move |hour| minutes.numbers().map(move |minute| (hour, minute)));
            times.filter_map(move |(hour, minute)| {
                let time = day.at(hour, minute, 0, 0).to_zoned(TimeZone::UTC);
                Some(time.ok()?.timestamp())
            })
        });
        turns.find(|turn| *turn > moment)
    }

    /// Counts the scheduled times in `(since, until]`, up to 99.
    pub fn turns(&self, since: Timestamp, until: Timestamp) -> u32 {
        let turns = successors(self.after(since), |turn| self.after(*turn));
        turns
            .take_while(|turn| *turn <= until)
            .take(TURNS_MAX)
            .fold(0, |count, _| count + 1)
    }

    /// Returns true if the schedule matches `date`. If both day of the month and day of the week are
    /// restricted, either may match. If one is a wildcard, the other must match.
    fn includes(&self, date: Date) -> bool {
        let day = self.days.has(date.day());
        let weekday = self.weekdays.has(date.weekday().to_sunday_zero_offset());
        let both = self.days.any || self.weekdays.any;
        self.months.has(date.month()) && if both { day && weekday } else { day || weekday }
    }
}

impl Field {
    fn parse(what: &str, text: &str, bounds: RangeInclusive<u32>, names: &[&str]) -> Result<Self, String> {
        let wrong = || format!("{text:?} is not a valid {what}");
        let (min, max) = (*bounds.start(), *bounds.end());
        let number = |text: &str| {
            let named = names.iter().position(|name| name.eq_ignore_ascii_case(text));
            let named = named.and_then(|place| Some(min + u32::try_from(place).ok()?));
            named.or_else(|| text.parse().ok()).ok_or_else(wrong)
        };
        let mut field = Self { bits: 0, any: false };
        for part in text.split(',') {
            let (range, step) = part
                .split_once('/')
                .map_or((part, None), |(range, step)| (range, Some(step)));
            let every = step.map_or(Ok(1), |step| step.parse::<u32>().map_err(|_| wrong()))?;
            let (low, high) = match range.split_once('-') {
                Some((low, high)) => (number(low)?, number(high)?),
                None if matches!(range, "*" | "?") => {
                    field.any |= every == 1;
                    (min, max)
                }
                None => {
                    let first = number(range)?;
                    (first, if step.is_some() { max } else { first })
                }
            };
            if low < min || high > max || low > high || every == 0 {
                return Err(wrong());
            }
            field.bits |= (low..=high)
                .step_by(every as usize)
                .fold(0, |bits, number| bits | 1 << number);
        }
        Ok(field)
    }

    fn has(self, number: i8) -> bool {
        (self.bits >> number) & 1 == 1
    }

    fn numbers(self) -> impl Iterator<Item = i8> {
        (0..60).filter(move |number| self.has(*number))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(text: &str) -> Timestamp {
        text.parse().unwrap()
    }

    /// Returns the next scheduled time after Thursday, 2026-01-01, 02:15.
    fn next(schedule: &str) -> String {
        let turn = Schedule::parse(schedule)
            .unwrap()
            .after(at("2026-01-01T02:15:00Z"));
        turn.map_or_else(|| "never".into(), |turn| turn.to_string())
    }

    #[test]
    fn next_run_time_matches_kubernetes_cron_job() {
        for (schedule, expected) in [
            ("15 2 * * *", "2026-01-02T02:15:00Z"),
            ("16 2 * * *", "2026-01-01T02:16:00Z"),
            ("*/20 * * * *", "2026-01-01T02:20:00Z"),
            ("5/20 * * * *", "2026-01-01T02:25:00Z"),
            ("0 1-3/2,22 * * *", "2026-01-01T03:00:00Z"),
            ("0 0 * * sun", "2026-01-04T00:00:00Z"),
            ("0 0 ? FEB-mar Mon-fri", "2026-02-02T00:00:00Z"),
            // Either the 13th or a Friday.
            ("0 0 13 * 5", "2026-01-02T00:00:00Z"),
            // `*` with a step is not a wildcard, so this matches odd days or Fridays.
            ("0 0 */2 * 5", "2026-01-02T00:00:00Z"),
            ("0 0 29 2 *", "2028-02-29T00:00:00Z"),
            ("0 0 30 2 *", "never"),
        ] {
            assert_eq!(next(schedule), expected, "{schedule}");
        }
    }

    #[test]
    fn invalid_schedule_is_rejected_with_field_name() {
        for (schedule, part) in [
            ("15 2 * *", "4 fields"),
            ("60 2 * * *", "\"60\" is not a valid minute"),
            ("0 2 * * 7", "\"7\" is not a valid day of the week"),
            ("0 2 0 * *", "not a valid day of the month"),
            ("0 5-2 * * *", "not a valid hour"),
            ("0 2 * foo *", "not a valid month"),
            ("*/0 2 * * *", "not a valid minute"),
            ("1,,2 2 * * *", "not a valid minute"),
        ] {
            let why = Schedule::parse(schedule).unwrap_err();
            assert!(why.contains(part), "{schedule}: {why}");
        }
    }

    #[test]
    fn scheduled_runs_in_interval_are_counted() {
        let nightly = Schedule::parse("15 2 * * *").unwrap();
        let count = |until| nightly.turns(at("2026-01-01T05:00:00Z"), at(until));
        assert_eq!(count("2026-01-02T02:14:59Z"), 0);
        assert_eq!(count("2026-01-02T02:15:00Z"), 1);
        assert_eq!(count("2026-01-04T00:00:00Z"), 2);
        assert_eq!(count("2027-01-04T00:00:00Z"), 99);
    }
}
