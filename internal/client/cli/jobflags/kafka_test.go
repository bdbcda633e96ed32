package jobflags

import (
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"
)

func TestWrongKafkaURLs(t *testing.T) {
	for args, want := range map[string]string{
		"kafka://b":                                             "malformed",
		"kafka://b/t --until 7d":                                "only value",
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
		"kafka://b/t -o https://h/hook --partition-by id":       "a webhook has no files",
		"kafka://b/t?tls":                                       "tls=true",
		"kafka://b/t?partitions=-1":                             "partitions=0,1",
		"kafka://b/t kafka://b/u":                               "several topics",
		"a -o kafka://b/t?group=g":                              "use key",
		"a -o kafka://b/t --partition-by id":                    "?key=",
	} {
		_, err := parse(strings.Fields("--command cat " + args)...)
		if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "hunter2") {
			t.Errorf("%s: got %v, want %q", args, err, want)
		}
	}
}

func TestKafkasOwnSpellings(t *testing.T) {
	for theirs, ours := range map[string]string{
		"b/t?security.protocol=sasl_ssl&sasl.mechanism=SCRAM-SHA-512&sasl.username=me&group.id=g": "me@b/t?tls=true&mechanism=SCRAM-SHA-512&group=g",
		"b/t?security.protocol=PLAINTEXT": "b/t?tls=false",
		"b/t?sasl.oauthbearer.client.id=me@corp&sasl.oauthbearer.token.endpoint.url=https://h/t&sasl.oauthbearer.scope=s": "me%40corp@b/t?token_url=https://h/t&scope=s",
	} {
		got, err := parseKafka(theirs, "group")
		want, _ := parseKafka(ours, "group")
		if err != nil || !proto.Equal(got, want) {
			t.Errorf("%s: got %v, want %v: %v", theirs, got, want, err)
		}
	}
}

func TestAStreamsWebAddressIsAWebhook(t *testing.T) {
	job, err := parse("FROM input", "kafka://b/t", "-o", "https://h/hook.json")
	if err != nil || job.Spec.GetSink().GetWebhook().GetUrl() != "https://h/hook.json" || job.Spec.GetSink().GetFiles() != nil {
		t.Errorf("%v: %v", job, err)
	}
}

func TestAQueryAmongTheInputs(t *testing.T) {
	if _, err := parse("select id from input", "kafka://b/t", "--command", "cat"); err == nil || !strings.Contains(err.Error(), "put --sql before it") {
		t.Error(err)
	}
	if _, err := parse("from my desk/*.txt", "--command", "cat"); err != nil {
		t.Error(err)
	}
}
