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

// rejectionLogKey returns the key by which the logging of rejections is rate-limited: the host and the reason. The
// limit is needed because a process with a wrong certificate retries every second.
func rejectionLogKey(from net.Addr, err error) string {
	return hostFromAddress(formatAddr(from)) + " " + stableErrorText(err)
}

// stableErrorText returns an error's text without the parts that vary: ports and the current time.
func stableErrorText(err error) string {
	if op, ok := errors.AsType[*net.OpError](err); ok {
		return op.Op + ": " + op.Err.Error()
	}
	text := err.Error()
	if invalid, ok := errors.AsType[*mtls.ValidityError](err); ok {
		text = invalid.Problem
	}
	return protocol.Clip(text, maxRejectionReasonBytes)
}

// logRejection logs a rejected connection, subject to the rate limit.
func (r *Reloader) logRejection(from net.Addr, err error) {
	unlogged, allowed := r.rejectionLogLimit.Allow(rejectionLogKey(from, err), time.Now())
	if !allowed {
		return
	}

	attrs := []any{"from", formatAddr(from), "error", protocol.Clip(err.Error(), maxRejectionReasonBytes)}
	if unlogged > 0 {
		attrs = append(attrs, "unlogged", unlogged)
	}
	r.logger().Warn("connection refused", attrs...)
}
