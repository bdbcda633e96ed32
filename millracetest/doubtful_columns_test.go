package millracetest_test

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/millrace/millrace/millracetest"
	"github.com/millrace/millrace/worker"
)

func printField[T any](name string) worker.Function {
	return worker.Map(name, func(_ context.Context, r struct{ V T }, emit func(string)) error {
		emit(fmt.Sprint(r.V))
		return nil
	})
}

func TestRun_FieldTypeDecidesWhetherFunctionComputesWithDoubtfulColumn(t *testing.T) {
	cluster := startCluster(t, millracetest.Config{}, printField[string]("text"), printField[float64]("number"), printField[time.Time]("time"))
	const refused = "computes with the column v"
	for _, c := range []struct{ function, values, want string }{
		{"text", "'01/02/2026', '02/02/2026'", "01/02/2026\n02/02/2026\n"},
		{"time", "'01/02/2026', '02/02/2026'", refused},
		{"text", "'3.9', '3.10'", "3.9\n3.10\n"},
		{"number", "'3.9', '3.10'", "3.9\n3.1\n"},
		{"number", "'9.5', '10.25', 'N/A'", refused},
	} {
		job := fmt.Sprintf("{source: {records: [v, %s], format: csv, csv: {header: true}}, stages: [{function: %s}]}", c.values, c.function)
		got, err := cluster.Run(t.Context(), job)
		if c.want == refused && !strings.Contains(fmt.Sprint(err), refused) || c.want != refused && got != c.want {
			t.Errorf("%s gives %q and the error %v, want %q", job, got, err, c.want)
		}
	}
}
