package agent

import (
	"errors"
	"slices"
	"time"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/base/activeclock"
	"github.com/millrace/millrace/internal/contract/rpc"
	"github.com/millrace/millrace/worker/session"
)

// When a connection ends, the agent classifies the error, and the session machine decides from that class whether and
// when to reconnect. A worker without a coordinator retries about once a second, so its log lines are rate-limited.

// disconnectInfo records why the last session ended. It is reset when the worker attaches again.
type disconnectInfo struct {
	err                *api.Error
	loggedMessages     []string // the messages that were logged since logWindowStartedAt
	logWindowStartedAt time.Time
	nextWarningAt      time.Time // see warnIfDetachedForLong; zero until the worker first tries to attach
}

// lastErrorMessage returns the error of the latest connection that broke. A connection that timed out leaves no error.
func (d *disconnectInfo) lastErrorMessage() string {
	if d.err == nil {
		return "no answer"
	}
	return d.err.Message
}

// detachedWarningInterval is how long a worker tries to attach before it logs a warning, and the time between warnings.
const detachedWarningInterval = time.Minute

// warnIfDetachedForLong is called before each attempt to attach. Single failures are normal during a restart or a
// failover, but a minute of them probably needs an operator.
func (a *Agent) warnIfDetachedForLong() {
	last, now := &a.lastDisconnect, activeclock.Now()
	if now.Before(last.nextWarningAt) {
		return
	}

	if !last.nextWarningAt.IsZero() {
		a.logger.Warn("the worker has reached no leader for a minute, and keeps trying; "+
			"check that the coordinator runs, its --advertise, and firewalls", "error", last.lastErrorMessage())
	}
	last.nextWarningAt = now.Add(detachedWarningInterval)
}

// handshakeTimeoutError marks the error of a connection that a coordinator has accepted, but not answered in time.
type handshakeTimeoutError struct{ error }

func (e handshakeTimeoutError) Unwrap() error { return e.error }

// handleConnectionBroken handles the end of a session. It does nothing if the worker has already started a newer
// session.
func (a *Agent) handleConnectionBroken(c *sessionConn, err error) {
	if c != a.sessionConn {
		return
	}
	if err == nil {
		err = rpc.Errorf(api.Unavailable, "the coordinator has ended the session")
	}

	a.lastDisconnect.err = api.AsError(err)
	reason := classifyConnectionError(err)
	if leader := a.lastDisconnect.err.Leader; leader != "" {
		a.config.AttachPolicy.RecordRedirect(c.remoteAddress, leader)
	}
	a.logDisconnect(c, reason)
	a.stepSession(session.ConnectionBroken{Session: c.sessionNumber, Reason: reason})
}

// classifyConnectionError classifies the error that ended a session. A name conflict is temporary, because the other
// worker may exit. An incompatible version or a wrong certificate is permanent.
func classifyConnectionError(cause error) session.BreakReason {
	err := api.AsError(cause)
	switch {
	case err.Code == api.NotLeader && err.Leader != "":
		return session.BreakRedirected
	case err.Code == api.Invalid, err.Code == api.Forbidden:
		return session.BreakRefusedPermanently
	case err.Code == api.Conflict:
		return session.BreakRefusedTemporarily
	case errors.As(cause, new(handshakeTimeoutError)):
		return session.BreakTimedOut
	}
	return session.BreakTransient
}

// logRepeatInterval is the minimum time between two log lines about the same problem.
const logRepeatInterval = 30 * time.Second

// maxDisconnectLogLines is the maximum number of log lines about lost sessions within logRepeatInterval. Dropping
// duplicates isn't enough, because the messages may differ only by a port number.
const maxDisconnectLogLines = 5

// logDisconnect logs the error in a.lastDisconnect, unless it is a redirect or would flood the log.
func (a *Agent) logDisconnect(c *sessionConn, reason session.BreakReason) {
	last := &a.lastDisconnect
	if time.Since(last.logWindowStartedAt) >= logRepeatInterval {
		last.loggedMessages = nil
		last.logWindowStartedAt = time.Now()
	}

	message := last.err.Message
	isRepeat := slices.Contains(last.loggedMessages, message)
	isTransient := reason == session.BreakTransient || reason == session.BreakTimedOut
	isOverLimit := isTransient && len(last.loggedMessages) >= maxDisconnectLogLines
	if reason == session.BreakRedirected || isRepeat || isOverLimit {
		return
	}
	last.loggedMessages = append(last.loggedMessages, message)

	log := a.logger.With("session", uint64(c.sessionNumber), "error", message)
	switch reason {
	case session.BreakRefusedTemporarily:
		log.Warn("the coordinator refuses the worker; retrying for a limited time", "for", session.RefusalRetryTimeout)
	case session.BreakRefusedPermanently:
		log.Warn("the coordinator refuses the worker; exiting")
	default:
		log.Info("no session")
	}
}
