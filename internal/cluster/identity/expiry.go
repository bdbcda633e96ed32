package identity

import (
	"time"

	"github.com/millrace/millrace/internal/base/mtls"
)

const (
	// WarnBefore is how long before a certificate's expiry the Reloader starts to log warnings.
	WarnBefore = 24 * time.Hour
	// expiryCheckInterval is how often the Reloader checks its certificate's expiry and repeats the warning.
	expiryCheckInterval = time.Hour
)

// Expires returns when the reloader's certificate expires.
func (r *Reloader) Expires() time.Time { return r.current().Cert.Leaf.NotAfter }

// ExpiresSoon returns when the certificate in a file expires, and whether it is in the last tenth of its lifetime.
// Renewal is due well before that, so a user who is warned can always renew. An unreadable file reports false.
func ExpiresSoon(certFile string) (end time.Time, soon bool) {
	c, err := readLeaf(certFile)
	if err != nil {
		return time.Time{}, false
	}
	return c.NotAfter, time.Until(c.NotAfter) <= c.NotAfter.Sub(c.NotBefore)/10
}

// checkExpiry reloads the certificate and warns if it expires soon. It runs on a timer, because checking during
// handshakes could be too late: connections can stay open for months, and the first handshake after the expiry
// fails.
func (r *Reloader) checkExpiry() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.refresh()
	r.warnExpiry(time.Now())
}

// warnExpiry logs a warning if the certificate has expired or expires soon, and schedules the
// next check. The caller holds mu.
func (r *Reloader) warnExpiry(now time.Time) {
	own := r.loaded.Cert.Leaf
	left := own.NotAfter.Sub(now)
	warn := func(message string) {
		r.log.Warn(message+": issue a new one; it is reloaded automatically",
			"name", own.Subject.CommonName, "file", r.files.Cert, "expires", own.NotAfter)
	}
	next := expiryCheckInterval
	switch {
	case left <= 0:
		warn("own certificate has expired, and new connections fail")
	case left <= WarnBefore && !mtls.PeerOf(own).Has(Newcomer): // don't warn about a token, which is about to be exchanged for a certificate
		warn("own certificate expires soon")
		next = min(next, left+time.Second)
	}
	if r.timer == nil {
		r.timer = time.AfterFunc(next, r.checkExpiry)
	} else {
		r.timer.Reset(next)
	}
}
