package advice

import (
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
)

func TestDialectHint_TranslatesSparkSyntax(t *testing.T) {
	for _, c := range []struct{ query, near, want string }{
		{"FROM a left anti join b USING (k)", "anti", "leave out LEFT"},
		{"SELECT k FROM a GROUP BY k\nWITH ROLLUP", "WITH", "ROLLUP (a, b)"},
		{"FROM a LATERAL VIEW explode(tags) t", "LATERAL", "unnest"},
		{"FROM a DISTRIBUTE BY k", "BY", "--partition-by"},
	} {
		spec := &pb.JobSpec{Stages: []*pb.Stage{{Processor: &pb.Stage_Sql{Sql: c.query}}}}
		if got := dialectHint(&pb.Failure{Message: `syntax error at or near "` + c.near + `"`}, spec).GetText(); !strings.Contains(got, c.want) {
			t.Errorf("%s: got %q, want %q", c.query, got, c.want)
		}
	}
}
