package jobspec

import (
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
)

// SendsMessages reports whether a sink is a topic or a webhook. Neither can stage a result, or take it back.
func SendsMessages(to *pb.Sink) bool { return to.GetKafka() != nil || to.GetWebhook() != nil }

const (
	tablePrefix = "the table "
	topicPrefix = "the topic "
	webhookName = "the webhook" // its address may be a secret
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

// TakesRows reports whether a Destination is anything but a folder.
func TakesRows(destination string) bool {
	return strings.HasPrefix(destination, tablePrefix) || strings.HasPrefix(destination, topicPrefix) || destination == webhookName
}
