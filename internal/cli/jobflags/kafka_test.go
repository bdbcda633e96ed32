package jobflags

import (
	"strings"
	"testing"
)

func TestWrongKafkaURLs(t *testing.T) {
	for args, want := range map[string]string{
		"kafka://b":                            "malformed",
		"kafka://b/t --until 7d":               "only value",
		"kafka://b/t --until now --latency 1s": "--follow --dry-run",
		"kafka://b/t?group=g --until now":      "streams",
		"a kafka://b/t --until now":            "only in a stream",
		"kafka://b/t --until now --csv-header": "each message is a record",
		"kafka:///t":                           "malformed",
		"kafka://me:secret@b/t":                "MILLRACE_KAFKA_PASSWORD",
		"kafka://me:a/secret?@b/t":             "MILLRACE_KAFKA_PASSWORD",
		"kafka://b/t?password=secret":          "use group, partitions",
		"kafka://b/t?tls":                      "tls=true",
		"kafka://b/t?partitions=-1":            "partitions=0,1",
		"kafka://b/t kafka://b/u":              "several topics",
		"a -o kafka://b/t?group=g":             "use key",
		"a -o kafka://b/t --partition-by id":   "?key=",
	} {
		_, err := parse(strings.Fields("--command cat " + args)...)
		if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "secret") {
			t.Errorf("%s: got %v, want %q", args, err, want)
		}
	}
}
