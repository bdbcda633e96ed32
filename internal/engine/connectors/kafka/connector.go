package kafka

import (
	"fmt"
	"regexp"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func init() {
	drivers.MarkLinked(drivers.Kafka)
	connector.Register(&connector.Connector{
		Kind: connectorspec.Kind{
			Name:                "Kafka",
			Schemes:             []string{"kafka"},
			OutputTraits:        outputTraits,
			SupportsStreaming:   true,
			CheckJob:            checkJobSpec,
			HintForQueryError:   hintForMissingColumn,
			ProtoFieldName:      "kafka",
			StreamsByDefault:    true,
			ConvertURLToSource:  convertURLToSource,
			ConvertURLToSink:    convertURLToSink,
			ClearStreamSettings: func(src *pb.Source) { src.Kafka.Group = "" },
		},
		OpenSource:          openSource,
		FetchMessages:       fetchMessages,
		BookmarkSectionName: "offsets",
		NewSink:             newSink,
	})
}

func newSink(env connector.Env, job *workpb.JobContext) sink.Sink {
	return &Sink{
		NetworkRules:   env.Network,
		Spec:           job.GetSpec().GetSink().GetKafka(),
		WriterID:       sink.OffsetsKey(job),
		BookmarkPrefix: sink.BookmarkPrefix(job),
		IsFiniteJob:    job.GetSpec().GetFollow() == nil,
	}
}

// outputTraits describes a topic as an output, for the planner.
func outputTraits(to *pb.Sink) connectorspec.OutputTraits {
	topic := to.GetKafka()
	out := connectorspec.OutputTraits{
		CommitMode:    connectorspec.SendMessages,
		DisplayName:   "the topic " + strings.Join(topic.GetTopics(), ","),
		DestinationID: fmt.Sprint(topic.GetBrokers(), topic.GetTopics()),
		UpsertsByKey:  topic.GetKey() != "",
		NeedsColumns:  topic.GetKey() != "" || topic.GetRegistry() != "",
		WriteOptions:  &pb.Sink{Kafka: &pb.Kafka{Key: topic.GetKey()}, Format: to.GetFormat()},
	}
	if topic.GetKey() != "" {
		out.KeyColumns = []string{topic.GetKey()}
		out.CanReadKeyFromJSON = topic.GetRegistry() == ""
	}
	return out
}

// missingMetadataColumnPattern matches DuckDB's error for an unknown column whose name suggests Kafka metadata, such as
// the key or the offset. Other engines provide such columns under different names.
const missingMetadataColumnPattern = `(?i)column "(_|row|kafka_)?(key|headers?|time|timestamp|topic|partition|offset|tombstone)" not found`

// hintForMissingColumn implements connectorspec.Kind.HintForQueryError.
func hintForMissingColumn(message string) string {
	if !regexp.MustCompile(missingMetadataColumnPattern).MatchString(message) {
		return ""
	}
	return "the first stage has the columns kafka_key, kafka_headers, kafka_time, kafka_topic, kafka_partition and kafka_offset, and except in CSV kafka_tombstone"
}
