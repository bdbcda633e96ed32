package millracetest_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/millracetest"
	"github.com/millrace/millrace/worker"
)

func TestStream_TakesAppendsAndReturnsResults(t *testing.T) {
	cluster := millracetest.Start(millracetest.Config{SQL: true}, worker.Map("double", double))
	defer cluster.Close()
	client, ctx := cluster.Client, t.Context()

	const lines = `{"item":"a","cents":1,"ts":"2030-01-01T00:00:00Z"}` + "\n" + `{"item":"b","cents":2,"ts":"2030-01-01T00:00:01Z"}` + "\n"
	for _, c := range []struct{ stages, want string }{
		{`stages {sql: "SELECT item FROM input WHERE cents > 1"}`, `{"item":"b"}`},
		{`stages {sql: "SELECT item FROM input WHERE cents > 1"} sink {format: FORMAT_CSV}`, `item b`},
		{`stages {function: "double"}`, `{"item":"a","cents":2} {"item":"b","cents":4}`},
		{`stages {sql: "SELECT sum(cents) AS n FROM input GROUP BY time_bucket(INTERVAL '1 minute', ts)"}`, `{"n":3}`},
	} {
		job := must.Get(client.Submit(ctx, parseSpec(`source {stdin: true} follow {} `+c.stages), ""))
		producer := must.Get(client.Producer(ctx, job.GetId(), "test"))
		must.OK(t, producer.Append(ctx, []byte(lines), 2))
		must.OK(t, producer.EndInput(ctx))

		var results strings.Builder
		for commit, err := range client.Follow(ctx, job.GetId(), nil) {
			must.OK(t, err)
			results.Write(commit.Data)
			must.OK(t, client.ConfirmUpTo(ctx, job.GetId(), commit.Token))
		}
		if got := strings.Fields(results.String()); fmt.Sprint(got) != "["+c.want+"]" {
			t.Errorf("%s: got %s, want %s", c.stages, got, c.want)
		}
	}
}
