package identity

import (
	"errors"
	"net"
	"time"

	"github.com/millrace/millrace/internal/base/mtls"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// maxRejectionReasonBytes limits the length of a logged rejection reason. The reason may quote the name in a client's
// certificate, and that name can have any length.
const maxRejectionReasonBytes = 500

// rejectedHandshakeLogKey returns the key by which the logging of rejections is rate-limited: the host and the reason.
// The limit is needed because a process with a wrong certificate retries every second.
func rejectedHandshakeLogKey(from net.Addr, err error) string {
	return hostFromAddress(formatAddr(from)) + " " + errorTextWithoutPortOrTime(err)
}

// errorTextWithoutPortOrTime returns an error's text without the parts that vary: ports and the current time.
func errorTextWithoutPortOrTime(err error) string {
	if op, ok := errors.AsType[*net.OpError](err); ok {
		return op.Op + ": " + op.Err.Error()
	}
	text := err.Error()
	if invalid, ok := errors.AsType[*mtls.ValidityError](err); ok {
		text = invalid.Problem
	}
	return protocol.Truncate(text, maxRejectionReasonBytes)
}

// logRejectedHandshake logs a rejected connection, subject to the rate limit.
func (r *CertReloader) logRejectedHandshake(from net.Addr, err error) {
	unlogged, allowed := r.handshakeLogLimit.Allow(rejectedHandshakeLogKey(from, err), time.Now())
	if !allowed {
		return
	}

	attrs := []any{"from", formatAddr(from), "error", protocol.Truncate(err.Error(), maxRejectionReasonBytes)}
	if unlogged > 0 {
		attrs = append(attrs, "unlogged", unlogged)
	}
	r.logger().Warn("connection refused", attrs...)
}
