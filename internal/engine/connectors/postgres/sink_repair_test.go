package postgres

import (
	"fmt"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

func stageAndCommit(t *testing.T, table *TableSink, values ...string) error {
	list, err := stageRows(t, table, values...)
	must.OK(t, err)
	if list, err = table.PlanCommit(t.Context(), list.GetFiles()); err == nil {
		err = table.ApplyCommit(t.Context(), list)
	}
	return err
}

// A restarted job gets a new staging table. Attempts and delayed planners from before the restart must not be able
// to touch that table.
func testRestartGetsNewStagingTable(t *testing.T, db *TableSink) {
	first, job := newPlannedSink(t, db.spec, "restart"), newJobContext(db.spec, "restart")
	queryStrings(t, db, "ALTER TABLE "+first.stagingTable+" ADD v bigint")
	job.Widenings = []*pb.Widening{{Column: "v"}}
	second := planJob(t, job)
	newPlannedSink(t, db.spec, "restart")
	planJob(t, job)
	_, err := stageRows(t, first, "1")
	wantError(t, err, "is gone")
	must.OK(t, stageAndCommit(t, second, "01"))
}

// A job writes the rows "a" and "b", and its retry writes the rows "b" and "c".
func testRetryAddsOrReplacesRows(t *testing.T, db *TableSink) {
	const add, replace, other = workpb.RepairMode_REPAIR_MODE_ADD, workpb.RepairMode_REPAIR_MODE_REPLACE, "INSERT INTO t VALUES ('x')"
	const laterJob = "-- another job writes a"
	const keyed = "CREATE TABLE t (v text UNIQUE, n int);"
	const partitioned = "CREATE TABLE t (v text UNIQUE) PARTITION BY LIST (v); CREATE TABLE part PARTITION OF t DEFAULT"
	for i, c := range []struct {
		repair                         workpb.RepairMode
		before, between, want, refusal string
	}{
		{add, "", other, "abbcx", ""},
		{add, keyed, other, "abcx", ""},
		{replace, "", "VACUUM (FULL, FREEZE) t", "bc", ""},
		{replace, "", "TRUNCATE t", "bc", ""},
		{replace, "", "DROP TABLE t", "bc", ""},
		{replace, "", other, "abx", "has no key"},
		{replace, "", "UPDATE t SET v = 'x' WHERE v = 'a'", "bx", "were changed"},
		{replace, keyed + other, "", "bcx", ""},
		{replace, partitioned, other, "bcx", ""},
		{replace, keyed, "UPDATE t SET n = 1", "ab", "were changed"},
		{replace, keyed, laterJob, "ab", "were changed"},
		{replace, keyed, "DELETE FROM millrace_commits", "ab", "is gone"},
		{replace, keyed + "INSERT INTO t VALUES ('b')", "", "ab", "can't be restored"},
		{replace, keyed, "CREATE TABLE u (v text REFERENCES t (v) ON DELETE CASCADE)", "ab", "foreign key"},
		{replace, keyed, "CREATE TRIGGER s BEFORE UPDATE ON t FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()", "ab", "a trigger skips"},
		{replace, "", "CREATE RULE keep AS ON DELETE TO t DO INSTEAD NOTHING", "ab", "prevents their deletion"},
		{replace, keyed, "CREATE TABLE u (v text REFERENCES t (v) INITIALLY DEFERRED); INSERT INTO u VALUES ('a')", "ab", "violates"},
		{replace, partitioned, "CREATE TABLE u (v text REFERENCES part (v) ON DELETE CASCADE)", "ab", "foreign key"},
	} {
		must.OK(t, db.execf(t.Context(), "DROP TABLE IF EXISTS u, t; %s", c.before))
		to := &pb.PostgresSink{Url: db.spec.GetUrl(), Table: "t", Key: []string{"v"}}
		if c.before == "" {
			to.Key, to.IfExists = nil, pb.IfExists_IF_EXISTS_OVERWRITE
		}
		job := newJobContext(to, fmt.Sprint("repair-", i))
		job.IsRetriable = true
		must.OK(t, stageAndCommit(t, planJob(t, job), "a", "b"))
		must.OK(t, db.execf(t.Context(), "%s", c.between))
		if c.between == laterJob {
			must.OK(t, stageAndCommit(t, newPlannedSink(t, to, "later"), "a"))
		}
		job.RetryNumber, job.RepairMode, job.EarlierCommits = 1, c.repair, []*workpb.Commit{{}}
		if err := stageAndCommit(t, planJob(t, job), "b", "c"); c.refusal != "" {
			wantError(t, err, c.refusal)
		} else if must.OK(t, err); c.repair == replace { // the next retry must find the rows of this retry
			job.RetryNumber++
			must.OK(t, stageAndCommit(t, planJob(t, job), "b", "c"))
		} else if to.Key == nil { // the job has not learned of this retry's commit
			wantError(t, NewTableSink(nil, job).Check(t.Context()), "would add them again")
		}
		if got := strings.Join(queryStrings(t, db, "SELECT v FROM t ORDER BY v"), ""); got != c.want {
			t.Errorf("%+v: got %s", c, got)
		}
	}
	queryStrings(t, db, "DROP TABLE u")
}
