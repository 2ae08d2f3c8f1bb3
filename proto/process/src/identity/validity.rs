//! The validity period of a certificate, and the times that follow from it.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustls::pki_types::CertificateDer;

use super::ca::BACKDATED;

/// A certificate that expires sooner than this raises an alarm.
const EXPIRY_WARNING: Duration = Duration::from_secs(30 * 24 * 3600);

/// The validity period of a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    begin: Duration,
    end: Duration,
}

impl Validity {
    /// Creates a period from the two times in a certificate, in seconds since 1970.
    #[must_use]
    pub fn new(not_before: i64, not_after: i64) -> Self {
        let since = |at: i64| Duration::from_secs(u64::try_from(at).unwrap_or(0));
        Self { begin: since(not_before) + BACKDATED, end: since(not_after) }
    }

    /// The validity period of a certificate; `None` if it cannot be read.
    #[must_use]
    pub fn of(cert: &CertificateDer<'_>) -> Option<Self> {
        let (_, cert) = x509_parser::parse_x509_certificate(cert).ok()?;
        let validity = cert.validity();
        Some(Self::new(validity.not_before.timestamp(), validity.not_after.timestamp()))
    }

    /// Length of the period.
    #[must_use]
    pub fn length(self) -> Duration {
        self.end.saturating_sub(self.begin)
    }

    /// Expiry time, since 1970.
    #[must_use]
    pub fn end(self) -> Duration {
        self.end
    }

    /// Time that is left at `now`, since 1970.
    #[must_use]
    pub fn left(self, now: Duration) -> Duration {
        self.end.saturating_sub(now)
    }

    /// Time at which the certificate should be renewed, since 1970. This is at two thirds of the
    /// period, which leaves weeks to fix a failing renewal.
    #[must_use]
    pub fn due(self) -> Duration {
        self.begin + self.length() * 2 / 3
    }

    /// Whether the certificate should have been renewed and expires soon: in less than 30 days, or
    /// with less than three tenths of a short period left.
    #[must_use]
    pub fn expires_soon(self, now: Duration) -> bool {
        self.left(now) < EXPIRY_WARNING.min(self.length() * 3 / 10)
    }
}

/// The current time, since 1970.
#[must_use]
pub fn unix_now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    fn validity(days: u64) -> Validity {
        let (begin, end) =
            (DAY * 10 - BACKDATED, DAY * 10 + DAY * u32::try_from(days).expect("few"));
        let seconds = |at: Duration| i64::try_from(at.as_secs()).expect("small");
        Validity::new(seconds(begin), seconds(end))
    }

    #[test]
    fn a_certificate_is_due_at_two_thirds_of_its_validity() {
        assert_eq!(validity(90).due(), DAY * 70);
        assert_eq!(
            Validity::new(2_000_000, 1_000).length(),
            Duration::ZERO,
            "ended before it began"
        );
    }

    #[test]
    fn one_that_renews_in_time_never_expires_soon() {
        for days in [1, 30, 90, 365] {
            let validity = validity(days);
            assert!(!validity.expires_soon(validity.due()), "{days} days");
            assert!(
                validity
                    .expires_soon(validity.end() - DAY * u32::try_from(days).expect("few") / 20)
            );
            assert!(validity.expires_soon(validity.end() + DAY), "{days} days: it has ended");
        }
        let year = validity(365);
        assert!(
            year.expires_soon(year.end() - DAY * 29) && !year.expires_soon(year.end() - DAY * 31)
        );
    }
}
