package kafka

import (
	"fmt"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/contract/jobspec"
)

func TestJobSpec_RejectsInvalidKafkaSinks(t *testing.T) {
	const job = "{source: {files: [a]}, stages: [{sql: FROM input}], follow: {}, sink: {kafka: {brokers: [b], topics: [t]"
	for rest, want := range map[string]string{"}, format: csv}}": "sink.format is csv", ", mechanism: PLAIN}}}": "without a user"} {
		if _, err := jobspec.ParseJob([]byte(job+rest), "job.yaml"); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%s: got %v, want %q", rest, err, want)
		}
	}
}
