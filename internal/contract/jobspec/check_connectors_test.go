package jobspec

import (
	"fmt"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/connectorspec"
)

// The real connectors import this package, so its tests have stand-ins.
func init() {
	writes := func(out connectorspec.OutputTraits) func(*pb.Sink) connectorspec.OutputTraits {
		return func(*pb.Sink) connectorspec.OutputTraits { return out }
	}
	rows := writes(connectorspec.OutputTraits{CommitMode: connectorspec.CommitRows})
	messages := writes(connectorspec.OutputTraits{CommitMode: connectorspec.SendMessages})
	connectorspec.Register(&connectorspec.Kind{Name: "Kafka", ProtoFieldName: "kafka", OutputTraits: messages})
	connectorspec.Register(&connectorspec.Kind{Name: "PostgreSQL", Schemes: []string{"postgres"}, ProtoFieldName: "postgres", OutputTraits: rows})
	connectorspec.Register(&connectorspec.Kind{Name: "a webhook", ProtoFieldName: "webhook", OutputTraits: writes(connectorspec.OutputTraits{CommitMode: connectorspec.SendMessages, CannotStoreBookmarkID: true})})
	connectorspec.Register(&connectorspec.Kind{Name: "Toy", Schemes: []string{"toy"}, OutputTraits: rows})
	connectorspec.Register(&connectorspec.Kind{Name: "Feed", Schemes: []string{"feed"}, SupportsStreaming: true})
	connectorspec.Register(&connectorspec.Kind{Name: "Bell", Schemes: []string{"bell"}, OutputTraits: messages, IsWriteOnly: true})
}

func TestConnectors_GetGenericURLChecks(t *testing.T) {
	const file = "source: {files: [a]}, "
	for job, want := range map[string]string{
		"source: {files: ['toy://h/t']}, incremental: true, sink: {url: {url: 'toy://h/u', append: true}}": "<nil>",
		file + "tables: {t: 'toy://me@h/t?a=b'}":                                                           "<nil>",
		"source: {files: ['feed://h']}, follow: {}":                                                        "<nil>",
		"source: {files: ['toy://h/t']}, follow: {}":                                                       "is in Toy, which a stream can't read",
		"source: {files: ['toy://h/t', a]}":                                                                "not the only input",
		"source: {files: ['bell://h']}":                                                                    "can only be written",
		"source: {files: ['tyo://h']}":                                                                     "not supported",
		"source: {files: ['toy://me:hush@h/t']}":                                                           "has a password",
		file + "tables: {t: 'toy://h/t?token=hush'}":                                                       "has a password",
		file + "sink: {url: {url: 'toy://me:hush@h/t'}}":                                                   "has a password",
		file + "sink: {url: {url: 'tyo://h/t'}}":                                                           "no connector of this binary",
		file + "sink: {url: {url: 'feed://h'}}":                                                            "can only be read",
		file + "sink: {url: {url: 'postgres://h/d'}}":                                                      "use sink.postgres",
		file + "sink: {url: {url: 'bell://h', overwrite: true}}":                                           "can't take back",
		file + "sink: {url: {url: 'toy://h'}, files: {folder: o}}":                                         "keep one",
	} {
		_, err := ParseJob([]byte("{stages: [{sql: FROM input}], "+job+"}"), "job.yaml")
		if said := fmt.Sprint(err); !strings.Contains(said, want) || strings.Contains(said, "hush") {
			t.Errorf("%s: got %s, want %q", job, said, want)
		}
	}
}

func TestConnectors_URLSinkHasDefaultTraits(t *testing.T) {
	to := &pb.Sink{Url: &pb.UrlSink{Url: "toy://me@h/t?a=b", IfExists: pb.IfExists_IF_EXISTS_OVERWRITE}}
	if ResultGoesToClient(to) || OutputDisplayName(to) != "toy://h/t" || SinkIfExists(to) != pb.IfExists_IF_EXISTS_OVERWRITE {
		t.Error(ResultGoesToClient(to), OutputDisplayName(to), SinkIfExists(to))
	}
	if got := connectorspec.TraitsForSink(to).SinkRequiringEmpty; !proto.Equal(got, &pb.Sink{Url: &pb.UrlSink{Url: "toy://me@h/t?a=b"}}) {
		t.Error(got)
	}
	if hashDestination(to) == hashDestination(&pb.Sink{Url: &pb.UrlSink{Url: "toy://me@h/u?a=b"}}) {
		t.Error("two URLs are the same output")
	}
}
