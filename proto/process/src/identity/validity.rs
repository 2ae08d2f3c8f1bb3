//! The validity period of a certificate, and the times that follow from it.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::{CertificateParams, DnType};
use rustls::pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;

use super::ca::{BACKDATED, member_params};
use super::{IdentityError, PeerName};

/// A certificate that expires sooner than this raises an alarm.
const EXPIRY_WARNING: Duration = Duration::from_secs(30 * 24 * 3600);

/// Precedes the lifetime, in seconds, in the organizational unit of a certificate's subject.
const LIFETIME_PREFIX: &str = "lifetime ";

/// The validity period of a certificate. All times count from 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    start: Duration,
    end: Duration,
    /// The two dates do not show it, because a renewal keeps the start.
    lifetime: Duration,
}

impl Validity {
    /// Creates a period from the two times in a first certificate, in seconds since 1970.
    #[must_use]
    pub fn new(not_before: i64, not_after: i64) -> Self {
        let since = |at: i64| Duration::from_secs(u64::try_from(at).unwrap_or(0));
        let (start, end) = (since(not_before), since(not_after));
        Self { start, end, lifetime: end.saturating_sub(start + BACKDATED) }
    }

    /// The period of a first certificate.
    #[must_use]
    pub fn starting(now: Duration, lifetime: Duration) -> Self {
        Self { start: now.saturating_sub(BACKDATED), end: now.saturating_add(lifetime), lifetime }
    }

    /// The period of the certificate that replaces this one. It includes this period, because `now`
    /// may be wrong: every clock that accepts the old certificate accepts the new one.
    #[must_use]
    pub fn renewed(self, now: Duration, lifetime: Duration) -> Self {
        let new = Self::starting(now, lifetime);
        Self { start: new.start.min(self.start), end: new.end.max(self.end), lifetime }
    }

    /// As [`Self::renewed`], but an operator who asks for a shorter lifetime gets an earlier end.
    pub(super) fn reissued(self, now: Duration, lifetime: Duration) -> Self {
        let end = if lifetime < self.lifetime { now } else { self.end };
        Self { end, ..self }.renewed(now, lifetime)
    }

    /// The validity period of a certificate; `None` if it cannot be read.
    #[must_use]
    pub fn of(cert: &CertificateDer<'_>) -> Option<Self> {
        Some(Self::of_parsed(&x509_parser::parse_x509_certificate(cert).ok()?.1))
    }

    pub(super) fn of_parsed(cert: &X509Certificate<'_>) -> Self {
        let dates = cert.validity();
        let period = Self::new(dates.not_before.timestamp(), dates.not_after.timestamp());
        let mut units = cert.subject().iter_organizational_unit();
        let stated =
            units.find_map(|u| u.as_str().ok()?.strip_prefix(LIFETIME_PREFIX)?.parse().ok());
        Self { lifetime: stated.map_or(period.lifetime, Duration::from_secs), ..period }
    }

    /// The content of a member's certificate with this period.
    pub(super) fn params(self, peer: &PeerName) -> Result<CertificateParams, IdentityError> {
        let mut params = member_params(peer, UNIX_EPOCH + self.start, UNIX_EPOCH + self.end)?;
        let lifetime = format!("{LIFETIME_PREFIX}{}", self.lifetime.as_secs());
        params.distinguished_name.push(DnType::OrganizationalUnitName, lifetime);
        Ok(params)
    }

    /// Whether a clock that shows `now` accepts the certificate.
    #[must_use]
    pub fn contains(self, now: Duration) -> bool {
        (self.start..=self.end).contains(&now)
    }

    /// The lifetime for which the certificate was issued or last renewed.
    #[must_use]
    pub fn length(self) -> Duration {
        self.lifetime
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
    /// lifetime, which leaves weeks to fix a failing renewal.
    #[must_use]
    pub fn due(self) -> Duration {
        self.end.saturating_sub(self.lifetime / 3)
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
    use outrider_proto::time::DAY;

    use super::*;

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
    fn a_renewal_by_any_clock_includes_the_old_period() {
        let old = validity(90);
        for now in [0, 5, 70, 400, 9_000].map(|day| DAY * day) {
            for new in [old.renewed(now, DAY * 30), old.reissued(now, DAY * 90)] {
                assert!([DAY * 10, DAY * 100, now].iter().all(|at| new.contains(*at)), "{new:?}");
                assert!(new.due() > now, "{new:?}");
            }
        }
        assert_eq!(old.reissued(DAY * 20, DAY).end(), DAY * 21);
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
