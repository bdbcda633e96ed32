package jobspec

import (
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
)

// SendsMessages reports whether a sink is a topic or a webhook. Such a sink can't stage a result before a commit,
// and can't take back messages.
func SendsMessages(to *pb.Sink) bool { return to.GetKafka() != nil || to.GetWebhook() != nil }

const (
	tablePrefix = "the table "
	topicPrefix = "the topic "
	webhookName = "the webhook" // the URL is not shown, because it may be a secret
)

// Destination returns the name of a sink's folder, table, topic or webhook, for use in messages and summaries. It
// is empty if the result goes to the client.
func Destination(to *pb.Sink) string {
	switch {
	case to.GetPostgres() != nil:
		return tablePrefix + ResolvePostgres(to.GetPostgres()).GetTable()
	case to.GetKafka() != nil:
		return topicPrefix + strings.Join(to.GetKafka().GetTopics(), ",")
	case to.GetWebhook() != nil:
		return webhookName
	}
	return to.GetFiles().GetFolder()
}

// TakesRows reports whether a name returned by Destination stands for a table, a topic or a webhook, as opposed to
// a folder.
func TakesRows(destination string) bool {
	return strings.HasPrefix(destination, tablePrefix) || strings.HasPrefix(destination, topicPrefix) || destination == webhookName
}
