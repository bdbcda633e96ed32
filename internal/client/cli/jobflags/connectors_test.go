package jobflags

import (
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	_ "github.com/millrace/millrace/internal/engine/connectors/files" // the core's connector
	_ "github.com/millrace/millrace/worker/drivers/all"               // the other connectors
)

func TestConnectorURL_RejectsInvalidKafkaURLs(t *testing.T) {
	for args, want := range map[string]string{
		"kafka://b":                                             "malformed",
		"kafka://b/t --until 7d":                                "only --until now",
		"kafka://b/t --until now --latency 1s":                  "--follow --dry-run",
		"kafka://b/t?group=g --until now":                       "streams",
		"a kafka://b/t --until now":                             "only in a stream",
		"kafka://b/t --until now --csv-header":                  "each message is a record",
		"kafka:///t":                                            "malformed",
		"kafka://me:hunter2@b/t":                                "MILLRACE_KAFKA_PASSWORD",
		"kafka://me:a/hunter2?@b/t":                             "MILLRACE_KAFKA_PASSWORD",
		"kafka://b/t?password=hunter2":                          "MILLRACE_KAFKA_PASSWORD",
		"kafka://b/t?acks=hunter2":                              "use group, partitions",
		"kafka://b/t?tls=1&security.protocol=SSL":               "twice",
		"kafka://me@b/t?sasl.username=you":                      "twice",
		"kafka://me@b/t?mechanism=GSSAPI":                       "use one of PLAIN",
		"kafka://me@b/t?mechanism=OAUTHBEARER":                  "token_url",
		"kafka://b/t?token_url=https://h/":                      "client ID",
		"kafka://me@b/t?scope=s":                                "belong to OAUTHBEARER",
		"kafka://me@b/t?token_url=https://me:hunter2@h/":        "has a login",
		"kafka://me@b/t?token_url=https://h/?client_secret=1":   "has a login",
		"kafka://me@b/t?token_url=https://h/&extensions=auth=x": "NAME=VALUE",
		"kafka://b/t?auto.offset.reset=latest":                  "--since now",
		"a -o kafka://b/t?format=avro":                          "registry=URL",
		"kafka://b/t -o https://h/hook --partition-by id":       "don't apply to a webhook",
		"kafka://b/t?tls":                                       "tls=true",
		"kafka://b/t?partitions=-1":                             "partitions=0,1",
		"kafka://b/t kafka://b/u":                               "several topics",
		"a -o kafka://b/t?group=g":                              "use key",
		"a -o kafka://b/t --partition-by id":                    "?key=",
	} {
		_, err := parseCommandLine(strings.Fields("--command cat " + args)...)
		if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "hunter2") {
			t.Errorf("%s: got %v, want %q", args, err, want)
		}
	}
}

func TestParseInput_RejectsTopicWithoutLeakingPassword(t *testing.T) {
	for _, url := range []string{"kafka://me:hunter2?x@b/t?tls=true", "kafka://me:123/hunter2@b/t"} {
		_, err := AddInputFlags(&cobra.Command{}).ParseInput([]string{url})
		if err == nil || !strings.Contains(err.Error(), "--until now") || strings.Contains(err.Error(), "hunter2") {
			t.Errorf("%s: got %v", url, err)
		}
	}
}

func TestConnectorURL_HTTPOutputOfStreamIsWebhook(t *testing.T) {
	job, err := parseCommandLine("FROM input", "kafka://b/t", "-o", "https://h/hook.json")
	if err != nil || job.Spec.GetSink().GetWebhook().GetUrl() != "https://h/hook.json" || job.Spec.GetSink().GetFiles() != nil {
		t.Errorf("%v: %v", job, err)
	}
}

func TestQueryArgument_IsRejectedWithStepFlags(t *testing.T) {
	if _, err := parseCommandLine("select id from input", "kafka://b/t", "--command", "cat"); err == nil || !strings.Contains(err.Error(), "put --sql before it") {
		t.Error(err)
	}
	if _, err := parseCommandLine("from my desk/*.txt", "--command", "cat"); err != nil {
		t.Error(err)
	}
}

func init() {
	rows := func(*pb.Sink) connectorspec.OutputTraits {
		return connectorspec.OutputTraits{CommitMode: connectorspec.CommitRows}
	}
	connectorspec.Register(&connectorspec.Kind{Name: "Toy", Schemes: []string{"toy"}, OutputTraits: rows})
}

func TestConnectorURL_NeedsOnlyRegisteredScheme(t *testing.T) {
	job, err := parseCommandLine("FROM input", "toy://h/{1..3}", "--incremental", "-o", "toy://h/out.csv", "--append")
	if err != nil {
		t.Fatal(err)
	}
	want := &pb.Sink{Url: &pb.UrlSink{Url: "toy://h/out.csv", IfExists: pb.IfExists_IF_EXISTS_APPEND}}
	if !proto.Equal(job.Spec.GetSink(), want) || !slices.Equal(job.Spec.GetSource().GetFiles(), []string{"toy://h/{1..3}"}) {
		t.Error(job.Spec)
	}
	for args, want := range map[string]string{
		"a -o toy://me:hunter2@h/t":        "--output has a password",
		"a -o toy://h/t --partition-by id": "has no files",
		"toy://h/t --follow":               "a stream can't read",
	} {
		_, err := parseCommandLine(strings.Fields("--command cat " + args)...)
		if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "hunter2") {
			t.Errorf("%s: got %v, want %q", args, err, want)
		}
	}
}
