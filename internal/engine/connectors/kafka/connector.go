package kafka

import (
	"fmt"
	"regexp"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/endpoint"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func init() {
	connector.Register(&connector.Connector{
		Kind: endpoint.Kind{
			Name:       "Kafka",
			Schemes:    []string{"kafka"},
			Output:     outputOf,
			Follows:    true,
			Check:      checkJob,
			Advise:     advise,
			Field:      "kafka",
			Endless:    true,
			TakeInput:  takeInput,
			TakeOutput: takeOutput,
			Unfollow:   func(src *pb.Source) { src.Kafka.Group = "" },
		},
		Open:         open,
		Fetch:        fetch,
		BookmarkPart: "offsets",
		Sink:         newSink,
	})
}

func newSink(env connector.Env, job *workpb.JobContext) sink.Sink {
	return &Sink{
		Network:  env.Network,
		To:       job.GetSpec().GetSink().GetKafka(),
		Job:      sink.SenderOf(job),
		Bookmark: sink.PrefixOf(job),
		Ends:     job.GetSpec().GetFollow() == nil,
	}
}

func outputOf(to *pb.Sink) endpoint.Output {
	topic := to.GetKafka()
	out := endpoint.Output{
		Commit:       endpoint.Messages,
		Name:         "the topic " + strings.Join(topic.GetTopics(), ","),
		Place:        fmt.Sprint(topic.GetBrokers(), topic.GetTopics()),
		Upserts:      topic.GetKey() != "",
		NeedsColumns: topic.GetKey() != "" || topic.GetRegistry() != "",
		Form:         &pb.Sink{Kafka: &pb.Kafka{Key: topic.GetKey()}, Format: to.GetFormat()},
	}
	if topic.GetKey() != "" {
		out.Key = []string{topic.GetKey()}
		out.FindsKeyInJSON = topic.GetRegistry() == ""
	}
	return out
}

// missingEnvelope matches DuckDB's error for an unknown column whose name suggests Kafka metadata, such as the key
// or the offset. Other engines provide such columns under different names.
const missingEnvelope = `(?i)column "(_|row|kafka_)?(key|headers?|time|timestamp|topic|partition|offset|tombstone)" not found`

// advise implements endpoint.Kind.Advise.
func advise(message string) string {
	if !regexp.MustCompile(missingEnvelope).MatchString(message) {
		return ""
	}
	return "the first stage has the columns kafka_key, kafka_headers, kafka_time, kafka_topic, kafka_partition and kafka_offset, and except in CSV kafka_tombstone"
}
