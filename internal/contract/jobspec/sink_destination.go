package jobspec

import (
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/connectorspec"
)

// SendsMessages reports whether a sink sends messages, as to a topic. Such a sink can't stage a result before a commit,
// and can't take back messages.
func SendsMessages(to *pb.Sink) bool {
	return connectorspec.TraitsForSink(to).CommitMode == connectorspec.SendMessages
}

// OutputDisplayName returns the name of a sink's output, for use in messages and summaries. It is empty if the result
// goes to the client.
func OutputDisplayName(to *pb.Sink) string { return connectorspec.TraitsForSink(to).DisplayName }
