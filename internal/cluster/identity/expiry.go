package identity

import (
	"time"

	"github.com/millrace/millrace/internal/base/mtls"
)

const (
	// ExpiryWarningPeriod is how long before a certificate's expiry the CertReloader starts to log warnings.
	ExpiryWarningPeriod = 24 * time.Hour
	// expiryCheckInterval is how often the CertReloader checks its certificate's expiry and repeats the warning.
	expiryCheckInterval = time.Hour
)

// ExpiresAt returns when the reloader's certificate expires.
func (r *CertReloader) ExpiresAt() time.Time { return r.loadLatestKeys().Cert.Leaf.NotAfter }

// ExpiresSoon returns when the certificate in a file expires, and whether it is in the last tenth of its lifetime.
// Renewal is due well before that, so a user who is warned can always renew. An unreadable file reports false.
func ExpiresSoon(certFile string) (expiresAt time.Time, soon bool) {
	cert, err := readLeafCertificate(certFile)
	if err != nil {
		return time.Time{}, false
	}
	lifetime := cert.NotAfter.Sub(cert.NotBefore)
	return cert.NotAfter, time.Until(cert.NotAfter) <= lifetime/10
}

// onExpiryTimer reloads the certificate and warns if it expires soon. It runs on a timer, because checking during
// handshakes could be too late: connections can stay open for months, and the first handshake after the expiry
// fails.
func (r *CertReloader) onExpiryTimer() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.reloadIfChanged()
	r.warnIfExpiring(time.Now())
}

// warnIfExpiring logs a warning if the certificate has expired or expires soon, and schedules the
// next check. The caller holds mu.
func (r *CertReloader) warnIfExpiring(now time.Time) {
	cert := r.loadedTLSKeys.Cert.Leaf
	remaining := cert.NotAfter.Sub(now)
	warn := func(message string) {
		r.log.Warn(message+": issue a new one; it is reloaded automatically",
			"name", cert.Subject.CommonName, "file", r.files.Cert, "expires", cert.NotAfter)
	}

	nextCheck := expiryCheckInterval
	switch {
	case remaining <= 0:
		warn("own certificate has expired, and new connections fail")
	case remaining <= ExpiryWarningPeriod && !mtls.PeerFromCertificate(cert).HasAnyRole(Newcomer): // a token is about to be exchanged anyway
		warn("own certificate expires soon")
		nextCheck = min(nextCheck, remaining+time.Second)
	}

	if r.expiryTimer == nil {
		r.expiryTimer = time.AfterFunc(nextCheck, r.onExpiryTimer)
	} else {
		r.expiryTimer.Reset(nextCheck)
	}
}
