//go:build cgo

package millracetest_test

import (
	"slices"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/millracetest"
)

func TestCancel_KeepsDeadLettersOfCommittedResults(t *testing.T) {
	const bad = `{"n":"paid twice"}`
	job := submitQuery(t, startCluster(t, millracetest.Config{SQL: true}), "FROM input", `format: FORMAT_JSON types: "n BIGINT"`)
	job.appendAs("p", "{\"n\":1}\n")
	job.wantCommit("n 1")
	job.appendAs("p", bad+"\n{\"n\":2}\n")
	job.wantCommit("n 2")

	must.Get(job.client.Cancel(t.Context(), job.id, ""))
	if got := job.deadRecords(); !slices.Equal(got, []string{bad}) {
		t.Errorf("got the dead letters %q", got)
	}
	job.waitUntil(pb.JobState_JOB_STATE_CANCELLED)

	must.Get(job.client.Retry(t.Context(), job.id))
	job.appendAs("p", "{\"n\":3}\n")
	job.wantOutcome("1 2 3", bad)
}

const dailySums = "SELECT time_bucket(INTERVAL '1 day', ts) AS day, sum(a) AS a FROM input GROUP BY ALL"

func TestStream_FailureKeepsDeadLettersOfCommittedResults(t *testing.T) {
	const late = "2026-03-01 09:00:00,3"
	cluster := startCluster(t, millracetest.Config{SQL: true})
	job := submitQuery(t, cluster, dailySums, `format: FORMAT_CSV types: "a BIGINT"`, "limits {max_bad {records: 0}}")
	job.appendAs("p", "ts,a\n2026-03-01 08:00:00,1\n2026-03-03 08:00:00,2\n")
	job.wantCommit("day,a 2026-03-01 00:00:00,1")
	job.appendAs("p", late+"\n2026-03-05 08:00:00,4\n")
	job.wantCommit("day,a 2026-03-03 00:00:00,2")

	job.appendAs("p", "2026-03-05 09:00:00,five\n")
	job.waitUntil(pb.JobState_JOB_STATE_FAILED)
	if got := job.deadRecords(); !slices.Equal(got, []string{late}) {
		t.Errorf("got the dead letters %q", got)
	}
}

func TestAppend_DeadLettersHaveStreamsColumnOrder(t *testing.T) {
	job := submitQuery(t, startCluster(t, millracetest.Config{SQL: true}), dailySums, `format: FORMAT_CSV types: "a BIGINT"`)
	job.appendAs("p", "ts,a,b\n2026-03-01 08:00:00,1,x\n2026-03-03 08:00:00,2,x\n")
	job.wantCommit("day,a 2026-03-01 00:00:00,1")

	job.appendAs("p", "2026-03-01 09:00:00,3,p\n")
	job.appendAs("q", "b,a,ts\n\"q,\"\"\",4,2026-03-01 10:00:00\nq,five,2026-03-03 10:00:00\n")
	job.appendAs("fewer", "a,ts\n6,2026-03-01 11:00:00\n")
	job.appendAs("more", "c,b,a,ts\nextra,m,7,2026-03-01 12:00:00\n")
	job.wantOutcome("2026-03-01 00:00:00,1 2026-03-03 00:00:00,2",
		"2026-03-01 09:00:00,3,p", `2026-03-01 10:00:00,4,"q,"""`, "2026-03-03 10:00:00,five,q",
		"2026-03-01 11:00:00,6,", "2026-03-01 12:00:00,7,m,extra")
}
