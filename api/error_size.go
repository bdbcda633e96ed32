package api

import (
	"encoding/base64"
	"strings"

	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// An error travels in gRPC's trailers, which nginx by default limits to 4 KiB, and the libraries for Java, C++ and
// Python to 8 KiB. In place of a larger error, a client sees a transport error, which it would retry. This file shortens
// an error so that it fits.

// maxStatusBytes limits the size of a status on the wire. It leaves room for the other trailers, and for their names.
const maxStatusBytes = 4<<10 - 512

// statusWireBytes returns the size of a status in the trailers. They contain the message in percent-encoding, and then
// the whole status, including the message, in base64.
func statusWireBytes(s *status.Status) int {
	size := len(s.Message()) + base64.StdEncoding.EncodedLen(proto.Size(s.Proto()))
	for _, b := range []byte(s.Message()) {
		if b < ' ' || b > '~' || b == '%' {
			size += 2
		}
	}
	return size
}

// shortened returns a copy of the error in which each part that exceeds maxBytes is reduced to its essentials. The parts
// are the message, the failure, the note, and the list of violations.
func (e *Error) shortened(maxBytes int) *Error {
	short := &Error{
		Code: e.Code, Leader: e.Leader, RetryAfter: e.RetryAfter, Message: shortenText(e.Message, maxBytes),
		Failure: shortenFailure(e.Failure, maxBytes), Note: shortenNote(e.Note, maxBytes),
	}

	size := 0
	for i, v := range e.Violations {
		size += len(v.Field) + len(v.Description)
		if size > maxBytes && i > 0 {
			break
		}
		short.Violations = append(short.Violations, FieldViolation{shortenText(v.Field, maxBytes), shortenText(v.Description, maxBytes)})
	}
	return short
}

// shortenText returns valid UTF-8 with at most maxBytes bytes of text. It omits the middle, because a message begins with
// the problem and ends with the remedy.
func shortenText(text string, maxBytes int) string {
	if len(text) <= maxBytes {
		return strings.ToValidUTF8(text, "\uFFFD")
	}
	return protocol.Truncate(text, maxBytes/2) + " ... " + protocol.TruncateToTail(text, maxBytes/2)
}

func shortenFailure(f *pb.Failure, maxBytes int) *pb.Failure {
	if fitsInto(f, maxBytes) {
		return f
	}
	short := &pb.Failure{
		Message: shortenText(f.GetMessage(), maxBytes), Detail: protocol.TruncateToTail(f.GetDetail(), maxBytes),
		ExitStatus: f.GetExitStatus(), Signal: shortenText(f.GetSignal(), maxBytes),
		AfterSource: f.GetAfterSource(), FailedInvocation: f.GetFailedInvocation(),
	}
	if notes := f.GetNotes(); len(notes) > 0 {
		short.Notes = []*pb.Note{shortenNote(notes[0], maxBytes)} // the first cause
	}
	return short
}

// shortenNote shortens the text of an oversized note. It drops the values and remedies only if they are too large by
// themselves, because truncating them would change their meaning.
func shortenNote(n *pb.Note, maxBytes int) *pb.Note {
	if fitsInto(n, maxBytes) {
		return n
	}
	short := proto.CloneOf(n)
	short.Text = ""
	if !fitsInto(short, maxBytes) {
		short = &pb.Note{Kind: shortenText(n.GetKind(), maxBytes), Severity: n.GetSeverity()}
	}
	short.Text = shortenText(n.GetText(), maxBytes)
	return short
}

// fitsInto reports whether a message can be encoded, which requires valid UTF-8, in at most maxBytes bytes.
func fitsInto(m proto.Message, maxBytes int) bool {
	encoded, err := proto.Marshal(m)
	return err == nil && len(encoded) <= maxBytes
}
