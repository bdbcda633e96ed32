package identity

import (
	"time"

	"github.com/millrace/millrace/internal/mtls"
)

const (
	// WarnBefore is how long before a certificate's expiry the Keeper starts to log warnings.
	WarnBefore = 24 * time.Hour
	// expiryCheckInterval is how often the Keeper checks its certificate's expiry and repeats the warning.
	expiryCheckInterval = time.Hour
)

// Expires returns when the keeper's certificate expires.
func (k *Keeper) Expires() time.Time { return k.current().Cert.Leaf.NotAfter }

// checkExpiry reloads the certificate and warns if it expires soon. It runs on a timer, because checking during
// handshakes could be too late: connections can stay open for months, and the first handshake after the expiry
// fails.
func (k *Keeper) checkExpiry() {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.refresh()
	k.warnExpiry(time.Now())
}

// warnExpiry logs a warning if the certificate has expired or expires soon, and schedules the
// next check. The caller holds mu.
func (k *Keeper) warnExpiry(now time.Time) {
	own := k.loaded.Cert.Leaf
	left := own.NotAfter.Sub(now)
	warn := func(message string) {
		k.log.Warn(message+": issue a new one; it is reloaded automatically",
			"name", own.Subject.CommonName, "file", k.files.Cert, "expires", own.NotAfter)
	}
	next := expiryCheckInterval
	switch {
	case left <= 0:
		warn("own certificate has expired, and new connections fail")
	case left <= WarnBefore && !mtls.PeerOf(own).Has(Newcomer): // don't warn about a token, which is about to be exchanged for a certificate
		warn("own certificate expires soon")
		next = min(next, left+time.Second)
	}
	if k.timer == nil {
		k.timer = time.AfterFunc(next, k.checkExpiry)
	} else {
		k.timer.Reset(next)
	}
}
