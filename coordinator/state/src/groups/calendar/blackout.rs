//! Days without runs.

use jiff::civil::Date;

use super::rules::month_and_day;

/// Days without runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Blackout {
    Once(Date, Date),
    /// Month and day. The last day may be in the next year.
    Yearly((i8, i8), (i8, i8)),
}

impl Blackout {
    /// Parses `2026-12-24`, `2026-12-24..2027-01-02`, `12-25` or `12-24..01-02`.
    ///
    /// # Errors
    /// What is wrong, as the second half of a sentence.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let (first, last) = text.split_once("..").unwrap_or((text, text));
        let (first, last) = (first.trim(), last.trim());
        if let (Ok(first), Ok(last)) = (first.parse::<Date>(), last.parse::<Date>()) {
            if last < first {
                return Err("it ends before it begins".to_owned());
            }
            return Ok(Self::Once(first, last));
        }
        if first.len() > 5 || last.len() > 5 {
            return Err(
                "write YYYY-MM-DD for one year or MM-DD for every year, and `FIRST..LAST` for several days"
                    .to_owned(),
            );
        }
        Ok(Self::Yearly(month_and_day(first)?, month_and_day(last)?))
    }

    pub(super) fn contains(&self, date: Date) -> bool {
        match self {
            Self::Once(first, last) => (*first..=*last).contains(&date),
            Self::Yearly(first, last) => {
                let day = (date.month(), date.day());
                if first <= last {
                    *first <= day && day <= *last
                } else {
                    *first <= day || day <= *last
                }
            }
        }
    }
}
