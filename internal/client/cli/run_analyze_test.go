package cli

import (
	"regexp"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

func TestExplain_AnalyzeReportsTimePerStage(t *testing.T) {
	longtest.Skip(t)
	skipWithoutSQL(t)
	const query = "SELECT k, count(*) AS n FROM 'a.csv' GROUP BY k ORDER BY k"
	c := newWorkspace(t, map[string]string{"a.csv": "k,v\nx,1\ny,2\nx,3\n"}).startCluster()
	c.startWorker("w")
	table := regexp.MustCompile(`^STAGE +TIME +SHARE .*\n1 .*% .*\n    .*%`)
	if got := c.run("", "run", "EXPLAIN ANALYZE "+query, "-o", "out.csv"); got.exitStatus != 0 || !table.MatchString(got.stdout) {
		t.Errorf("%+v", got)
	}
	c.want(c.run("", "run", "FROM 'out.csv'"), 0, "k,n\nx,2\ny,1\n")
	c.want(c.run("", "run", "EXPLAIN "+query), 0, c.run("", "run", "--explain", query).stdout)
	c.want(c.run("", "run", "EXPLAIN ANALYZE FROM input", "a.csv", "--follow"), 2, "", "remove --follow")

	detail := &pb.JobDetail{}
	c.decodeProtoJSON(c.mustStdout(c.runClient("submit", "--json", "EXPLAIN ANALYZE "+query)), detail)
	if len(detail.Stages) == 0 || detail.Stages[0].GetCounters().GetRecordsIn() != 3 {
		t.Fatalf("the stages are %v", detail.Stages)
	}
	for _, stage := range detail.Stages {
		if took := stage.Steps[0].Time.AsDuration(); took <= 0 || took > stage.SlotTime.AsDuration() {
			t.Errorf("the first step took %v in %v", took, stage)
		}
	}
}
