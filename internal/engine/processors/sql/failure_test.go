//go:build cgo

package sql

import (
	"errors"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestFailureClass_InternalErrorIsUnavailable(t *testing.T) {
	internal := &duckdb.Error{Kind: duckdb.KindInternal, Message: "INTERNAL Error: a bug"}
	joined := &queryTable{Table: &workpb.Table{Name: "rates"}}
	for where, err := range map[string]error{"in the query": internal, "in a table": joined.toTableFailure(internal)} {
		f, ok := errors.AsType[*processor.Failure](new(queryRun).classifyError(t.Context(), err))
		if !ok || f.Class != pb.OutcomeClass_OUTCOME_CLASS_UNAVAILABLE {
			t.Errorf("%s: got %#v, want the class UNAVAILABLE", where, f)
		}
	}
}
