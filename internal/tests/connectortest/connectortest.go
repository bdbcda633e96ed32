// Package connectortest checks that a connector keeps the invariants of the packages connector and sink. It knows a
// connector only by that contract, and takes the expected rows from its own list. It doesn't check a
// connector.Follower.
//
// Call [TestSource], [TestSink] or both from a test in the connector's folder. Each takes a function that makes a new,
// empty place, such as a table. The suite calls that function many times, and uses several places at once:
//
//	func TestConformance(t *testing.T) {
//		connectortest.TestSource(t, func(t testing.TB) connectortest.Source {
//			table := newTable(t)
//			return connectortest.Source{Spec: &pb.Source{Files: []string{table.URL}}, Append: table.Insert}
//		})
//	}
package connectortest

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/planner"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Row is a row with the columns id BIGINT and name VARCHAR. The IDs in one place are positive, and increase.
type Row struct {
	ID int64 `json:"id"`
	// Name is nil for NULL.
	Name *string `json:"name"`
}

// String returns the row as a JSON object.
func (r Row) String() string {
	text, _ := json.Marshal(r) // can't fail: a row has only plain values
	return string(text)
}

// ParseJSON returns the rows of a text with one JSON object for each. It ignores other members.
func ParseJSON(text []byte) (rows []Row, _ error) {
	for objects := json.NewDecoder(bytes.NewReader(text)); ; {
		var row Row
		if err := objects.Decode(&row); err == io.EOF {
			return rows, nil
		} else if err != nil {
			return rows, fmt.Errorf("read %.100q as JSON: %w", text, err)
		}
		rows = append(rows, row)
	}
}

var columns = []*workpb.Column{{Name: "id", Type: "BIGINT"}, {Name: "name", Type: "VARCHAR"}}

// names sort differently by their bytes than in a dictionary. NULLs fill a whole append of [appendAll].
var names = []*string{new("b"), nil, new("Z"), new(""), new("it's"), nil, nil, new("é"), new("a"), new("b"), nil, new("a b")}

// rowsBetween returns the rows with the IDs [from, to).
func rowsBetween(from, to int64) (rows []Row) {
	for id := from; id < to; id++ {
		rows = append(rows, Row{id, names[(id-1)%int64(len(names))]})
	}
	return rows
}

// check tests one invariant. It makes its places with the given function.
type check[Place any] struct {
	name string
	run  func(testing.TB, func(testing.TB) Place)
}

func runAll[Place any](t *testing.T, checks []check[Place], newPlace func(testing.TB) Place) {
	if !duckdb.Built {
		t.Skip("the suite plans queries, which needs cgo")
	}
	for _, c := range checks {
		t.Run(c.name, func(t *testing.T) { c.run(t, newPlace) })
	}
}

// succeeds stops the test if an action of the connector has failed, and names that action.
func succeeds(t testing.TB, action string, err error) {
	t.Helper()
	if err != nil {
		t.Fatalf("%s: %v", action, err)
	}
}

// wantRows ends the test unless got has exactly the wanted rows, in any order.
func wantRows(t testing.TB, invariant string, got, want []Row) {
	t.Helper()
	if missing, extra := without(want, got), without(got, want); len(missing)+len(extra) > 0 {
		t.Fatalf("broken invariant: %s\nmissing rows: %v\nextra rows: %v", invariant, missing, extra)
	}
}

// without removes one row from a copy of rows for each of the others.
func without(rows, others []Row) []Row {
	rows = slices.Clone(rows)
	for _, other := range others {
		if i := slices.IndexFunc(rows, func(r Row) bool { return r.String() == other.String() }); i >= 0 {
			rows = slices.Delete(rows, i, i+1)
		}
	}
	return rows
}

// distinct returns each of the rows once.
func distinct(rows []Row) []Row {
	sorted := slices.SortedFunc(slices.Values(rows), func(a, b Row) int { return strings.Compare(a.String(), b.String()) })
	return slices.CompactFunc(sorted, func(a, b Row) bool { return a.String() == b.String() })
}

// listed is a source that has been listed already.
type listed struct {
	traits  connector.Traits
	listing *connector.Listing
}

func (l listed) Traits() connector.Traits { return l.traits }

func (l listed) List(context.Context, connector.Request) (*connector.Listing, error) {
	return l.listing, nil
}

// copyJob returns a job that copies all rows. If the sink is nil, the rows go to the client.
func copyJob(from *pb.Source, to *pb.Sink) *pb.JobSpec {
	return &pb.JobSpec{Source: from, Stages: []*pb.Stage{{Processor: &pb.Stage_Sql{Sql: "FROM input"}}}, Sink: to}
}

// plan plans a job with the real planner, which gets the given listing for the job's source.
func plan(t testing.TB, spec *pb.JobSpec, input listed) *workpb.JobContext {
	t.Helper()
	open := func(connector.Env, context.Context, *pb.Source) (connector.Source, *connector.Connector, error) {
		return input, &connector.Connector{}, nil
	}
	job := &workpb.JobContext{JobId: strings.ToLower(rand.Text()), Spec: spec}
	planned, err := planner.Plan(t.Context(), job, planner.Deps{Open: open, Threads: 1})
	succeeds(t, "plan a job", err)
	job.Plan = planned
	return job
}
