package pg

import (
	"io"
	"regexp"

	"github.com/jackc/pgx/v5/pgproto3"
)

// An operator can allow jobs to write to a database without allowing them to read it. Errors would still leak data, as
// in "Failing row contains (…)". This file filters the server's messages on such a connection.

// newRedactingFrontend returns the driver's protocol layer for an address that jobs may not read. It removes the
// details of errors before the driver sees them. The driver's hook OnPgError can't do that, because it receives only a
// copy of the error. The driver itself drops notices.
func newRedactingFrontend(from io.Reader, to io.Writer) *pgproto3.Frontend {
	return pgproto3.NewFrontend(&errorRedactingReader{server: pgproto3.NewFrontend(from, io.Discard)}, to)
}

// errorRedactingReader passes on a server's messages, and removes the details from its errors.
type errorRedactingReader struct {
	server             *pgproto3.Frontend
	unreadMessageBytes []byte // the rest of the current message
}

// Read implements io.Reader. It decodes, redacts and re-encodes one message at a time.
func (r *errorRedactingReader) Read(to []byte) (int, error) {
	if len(r.unreadMessageBytes) == 0 {
		message, err := r.server.Receive()
		if err != nil {
			return 0, err
		}
		if refusal, is := message.(*pgproto3.ErrorResponse); is {
			message = redactErrorDetails(refusal)
		}
		r.unreadMessageBytes, err = message.Encode(nil)
		if err != nil {
			return 0, err
		}
	}

	n := copy(to, r.unreadMessageBytes)
	r.unreadMessageBytes = r.unreadMessageBytes[n:]
	return n, nil
}

// copyErrorPositionPattern matches the line and the column at which a COPY has failed. It matches only at the start of
// an error's context, because the context of a trigger or a function can quote any text.
var copyErrorPositionPattern = regexp.MustCompile(`^COPY .*?, line \d+, column [^:\n]+:`)

// redactErrorDetails returns the parts of an error that a job may see without the right to read.
func redactErrorDetails(e *pgproto3.ErrorResponse) *pgproto3.ErrorResponse {
	return &pgproto3.ErrorResponse{
		Severity:            e.Severity,
		SeverityUnlocalized: e.SeverityUnlocalized,
		Code:                e.Code,
		Message:             e.Message,
		ConstraintName:      e.ConstraintName,
		Where:               copyErrorPositionPattern.FindString(e.Where),
	}
}
