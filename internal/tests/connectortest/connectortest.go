// Package connectortest checks that a connector upholds the invariants of the packages connector and sink. It knows a
// connector only by that contract, and takes the expected rows from its own list. It doesn't check a
// connector.StreamSource.
//
// Call [TestSource], [TestSink] or both from a test in the connector's folder. Each takes a function that makes a new,
// empty fixture, such as a table. The suite calls that function many times, and uses several fixtures at once:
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
	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/planner"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Row is a row with the columns id BIGINT and name VARCHAR. The IDs in one fixture are positive, and increase.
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

// ParseJSONRows returns the rows of a text with one JSON object for each. It ignores other members.
func ParseJSONRows(text []byte) (rows []Row, _ error) {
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

var rowColumns = []*workpb.Column{{Name: "id", Type: "BIGINT"}, {Name: "name", Type: "VARCHAR"}}

// sampleNames are the values of the column name. Their byte order differs from their dictionary order, and the second
// append of [appendSampleRows] contains only NULLs.
var sampleNames = []*string{new("b"), nil, new("Z"), new(""), new("it's"), nil, nil, new("é"), new("a"), new("b"), nil, new("a b")}

// rowsInIDRange returns the rows with the IDs [from, to).
func rowsInIDRange(from, to int64) (rows []Row) {
	for id := from; id < to; id++ {
		rows = append(rows, Row{id, sampleNames[(id-1)%int64(len(sampleNames))]})
	}
	return rows
}

// invariantCheck tests one invariant. It makes its fixtures with the function that it receives.
type invariantCheck[Place any] struct {
	name string
	run  func(testing.TB, func(testing.TB) Place)
}

func runChecks[Fixture any](t *testing.T, checks []invariantCheck[Fixture], newFixture func(testing.TB) Fixture) {
	if !drivers.DuckDB.IsLinked() {
		t.Skip("the suite plans queries, which needs cgo")
	}
	for _, c := range checks {
		t.Run(c.name, func(t *testing.T) { c.run(t, newFixture) })
	}
}

// mustSucceed stops the test if an action of the connector has failed, and names that action.
func mustSucceed(t testing.TB, action string, err error) {
	t.Helper()
	if err != nil {
		t.Fatalf("%s: %v", action, err)
	}
}

// wantRows ends the test unless got has exactly the wanted rows, in any order.
func wantRows(t testing.TB, invariant string, got, want []Row) {
	t.Helper()
	if missing, extra := subtractRows(want, got), subtractRows(got, want); len(missing)+len(extra) > 0 {
		t.Fatalf("broken invariant: %s\nmissing rows: %v\nextra rows: %v", invariant, missing, extra)
	}
}

// subtractRows removes one row from a copy of rows for each of the others.
func subtractRows(rows, others []Row) []Row {
	rows = slices.Clone(rows)
	for _, other := range others {
		if i := slices.IndexFunc(rows, func(r Row) bool { return r.String() == other.String() }); i >= 0 {
			rows = slices.Delete(rows, i, i+1)
		}
	}
	return rows
}

// distinctRows returns each of the rows once.
func distinctRows(rows []Row) []Row {
	sorted := slices.SortedFunc(slices.Values(rows), func(a, b Row) int { return strings.Compare(a.String(), b.String()) })
	return slices.CompactFunc(sorted, func(a, b Row) bool { return a.String() == b.String() })
}

// prelistedSource is a source that has been listed already.
type prelistedSource struct {
	traits  connector.Traits
	listing *connector.Listing
}

func (s prelistedSource) Traits() connector.Traits { return s.traits }

func (s prelistedSource) List(context.Context, connector.ListRequest) (*connector.Listing, error) {
	return s.listing, nil
}

// copyJobSpec returns a job that copies all rows. If the sink is nil, the rows go to the client.
func copyJobSpec(from *pb.Source, to *pb.Sink) *pb.JobSpec {
	return &pb.JobSpec{Source: from, Stages: []*pb.Stage{{Processor: &pb.Stage_Sql{Sql: "FROM input"}}}, Sink: to}
}

// planJob plans a job with the real planner, which gets the given listing for the job's source.
func planJob(t testing.TB, spec *pb.JobSpec, input prelistedSource) *workpb.JobContext {
	t.Helper()
	open := func(connector.Env, context.Context, *pb.Source) (connector.Source, *connector.Connector, error) {
		return input, &connector.Connector{}, nil
	}
	job := &workpb.JobContext{JobId: strings.ToLower(rand.Text()), Spec: spec}
	planned, err := planner.Plan(t.Context(), job, planner.Deps{OpenConnector: open, Threads: 1})
	mustSucceed(t, "plan a job", err)
	job.Plan = planned
	return job
}
