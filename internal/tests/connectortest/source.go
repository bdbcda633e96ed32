package connectortest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file checks a connector's source. Each check appends known rows to a new source, plans a job over it with the
// real planner, and reads the plan's fragments as a worker would (source_reader.go). A fragment is a part of the source
// that the listing describes, and a split is the range of a fragment that one batch reads.

// Source is an input that a connector reads, such as a table. It exists, and is empty at first. Its records have the
// columns of [Row], and may have others. If they are text, each is one line of JSON.
type Source struct {
	// Spec names the input as a job does. It includes the options that an incremental job needs, such as a cursor.
	Spec *pb.Source
	// Append adds rows, which are visible when it returns.
	Append func([]Row) error
}

// TestSource checks a connector's source, with one subtest for each invariant. It skips the filters unless the source
// is a connector.PushdownSource, and the incremental runs if the connector has no BookmarkSectionName, or the source is
// Traits.IsStatic.
func TestSource(t *testing.T, newSource func(testing.TB) Source) {
	runChecks(t, sourceChecks, newSource)
}

var sourceChecks = []invariantCheck[Source]{
	{"an empty source has no rows", checkEmptySource},
	{"splits have each row once", checkSplitsCoverRowsOnce},
	{"a filter loses no row", checkFilterKeepsMatches},
	{"incremental runs add up", checkIncrementalRuns},
	{"a cursor belongs to its input", checkCursorIsPerInput},
	{"a forged split is harmless", checkForgedSplits},
}

// appendSampleRows appends twelve rows in three steps, and returns them.
func appendSampleRows(t testing.TB, s Source, firstID int64) (all []Row) {
	for _, count := range []int64{5, 2, 5} {
		from := firstID + int64(len(all))
		rows := rowsInIDRange(from, from+count)
		mustSucceed(t, "Append", s.Append(rows))
		all = append(all, rows...)
	}
	return all
}

func checkEmptySource(t testing.TB, newSource func(testing.TB) Source) {
	wantRows(t, "an empty source has no rows", ReadRows(t, newSource(t).Spec), nil)
}

func checkSplitsCoverRowsOnce(t testing.TB, newSource func(testing.TB) Source) {
	s := newSource(t)
	all := appendSampleRows(t, s, 1)
	r := listAndPlan(t, s.Spec, connector.ListRequest{})
	wantRows(t, "the fragments of a listing have each row once", r.readAll(), all)
	wantRows(t, "listing and reading change nothing, so a second job gets the same rows", ReadRows(t, s.Spec), all)
	fragments := r.plan.GetFragments()
	if r.source.Traits().IsNonRepeatable {
		if len(fragments) != 1 || len(validSplitPoints(fragments[0])) > 0 {
			t.Fatalf("broken invariant: a source that is IsNonRepeatable has one fragment, which can't be cut\ngot: %v", fragments)
		}
		return
	}

	for _, f := range fragments {
		whole := r.readInSplits(f, nil)
		for _, cuts := range splitPointCombinations(f) {
			invariant := fmt.Sprintf("splits have each row once, however a fragment is cut (%s, cut at %v)", f.GetName(), cuts)
			wantRows(t, invariant, r.readInSplits(f, cuts), whole)
		}
	}

	// A retried batch must read the same rows as its first attempt, even if the source has grown since.
	mustSucceed(t, "Append", s.Append(rowsInIDRange(20, 22)))
	var again []Row
	for _, f := range fragments {
		rows, err := r.readSplit(t.Context(), &workpb.Split{Source: f, To: f.GetExtent()})
		if failed, is := errors.AsType[*processor.Failure](err); is && failed.Class == pb.OutcomeClass_OUTCOME_CLASS_INPUT_MISSING {
			return
		}
		mustSucceed(t, "read a split again", err)
		again = append(again, rows...)
	}
	wantRows(t, "after the source has grown, a split has the same rows or fails with processor.InputMissing, unless the source is IsNonRepeatable", again, all)
}

// validSplitPoints returns the positions at which the coordinator may cut a fragment.
func validSplitPoints(f *workpb.Fragment) (cuts []int64) {
	switch {
	case f.GetWhole():
		return nil
	case len(f.GetCuts()) > 0 && f.GetUnit() != workpb.Unit_UNIT_ROWS:
		return f.GetCuts()
	}
	for at := int64(1); at < f.GetExtent(); at++ {
		cuts = append(cuts, at)
	}
	return cuts
}

// splitPointCombinations returns each single cut of a fragment, all cuts at once, and some random choices of them.
func splitPointCombinations(f *workpb.Fragment) [][]int64 {
	all := validSplitPoints(f)
	combinations := append(slices.Collect(slices.Chunk(all, 1)), all)
	random := rand.New(rand.NewPCG(1, 1))
	for range 5 {
		combinations = append(combinations, slices.DeleteFunc(slices.Clone(all), func(int64) bool { return random.IntN(len(all)) > 2 }))
	}
	return combinations
}

func checkFilterKeepsMatches(t testing.TB, newSource func(testing.TB) Source) {
	s := newSource(t)
	all := appendSampleRows(t, s, 1)
	r := listAndPlan(t, s.Spec, connector.ListRequest{})
	filterer, filters := r.source.(connector.PushdownSource)
	if !filters {
		t.Skip("the source is no connector.PushdownSource")
	}

	random := rand.New(rand.NewPCG(1, 1))
	for i := range 150 {
		// The first 75 conditions are single comparisons, and the others have up to two levels of AND and OR.
		c := randomCondition(random, i/75*2)
		before := proto.CloneOf(r.plan)
		kept := filterer.Filter(r.plan.GetFragments(), newConditionFilter(c))
		if !proto.Equal(before, r.plan) {
			t.Fatalf("broken invariant: Filter doesn't change the fragments that it gets (%v)", c)
		}
		fails := func(row Row) bool {
			return !mayMatch(c, []string{"id", "name"}, []*string{new(fmt.Sprint(row.ID)), row.Name})
		}
		got := slices.DeleteFunc(r.readFragments(kept), fails)
		wantRows(t, fmt.Sprintf("a filter keeps each matching row once (%v)", c), got, slices.DeleteFunc(slices.Clone(all), fails))
	}
}

// newConditionFilter returns the filter of a query that needs both columns.
func newConditionFilter(c *workpb.Condition) connector.Pushdown {
	fails := func(columns []string, rows [][]*string) (failing []int) {
		for i, row := range rows {
			if !mayMatch(c, columns, row) {
				failing = append(failing, i)
			}
		}
		return failing
	}
	return connector.Pushdown{Selection: &workpb.Selection{Columns: []string{"id", "name"}, Rows: c}, NonMatchingRows: fails}
}

// randomCondition returns a condition with at most depth levels of AND and OR. Every row passes the operator UNKNOWN.
func randomCondition(random *rand.Rand, depth int) *workpb.Condition {
	pick := func(from ...string) string { return from[random.IntN(len(from))] }
	if depth > 0 && random.IntN(4) > 0 {
		operands := []*workpb.Condition{randomCondition(random, depth-1), randomCondition(random, depth-1)}
		return &workpb.Condition{Operator: pick("AND", "OR"), Operands: operands}
	}
	operator := pick("=", "<>", "<", "<=", ">", ">=", "IS NULL", "IS NOT NULL", "UNKNOWN")
	if random.IntN(2) == 0 {
		return &workpb.Condition{Operator: operator, Column: rowColumns[0], Value: fmt.Sprint(random.IntN(14))}
	}
	return &workpb.Condition{Operator: operator, Column: rowColumns[1], Value: pick("", "Z", "a", "b", "c", "it's", "é")}
}

// mayMatch reports whether a row may pass a condition, given its values of the named columns.
func mayMatch(c *workpb.Condition, columns []string, values []*string) bool {
	passes := func(operand *workpb.Condition) bool { return mayMatch(operand, columns, values) }
	at := slices.Index(columns, c.GetColumn().GetName())
	switch operator := c.GetOperator(); {
	case operator == "AND":
		return passes(c.Operands[0]) && passes(c.Operands[1])
	case operator == "OR":
		return passes(c.Operands[0]) || passes(c.Operands[1])
	case operator == "UNKNOWN" || at < 0:
		return true
	case values[at] == nil:
		return operator == "IS NULL"
	}

	order := strings.Compare(*values[at], c.GetValue())
	if columns[at] == "id" {
		id, _ := strconv.Atoi(*values[at]) // can't fail: the suite has made both numbers
		constant, _ := strconv.Atoi(c.GetValue())
		order = cmp.Compare(id, constant)
	}
	return map[string]bool{
		"=": order == 0, "<>": order != 0, "<": order < 0, "<=": order <= 0, ">": order > 0, ">=": order >= 0, "IS NOT NULL": true,
	}[c.GetOperator()]
}

// encodeAsBookmarkState returns a state that passes a message through its encoding, as a bookmark does. The message may
// be nil.
func encodeAsBookmarkState(t testing.TB, m proto.Message) connector.StateReader {
	stored, err := proto.Marshal(m)
	mustSucceed(t, "encode Listing.NextPosition or Listing.Selection", err)
	return func(into proto.Message) error { return proto.UnmarshalOptions{Merge: true}.Unmarshal(stored, into) }
}

// incrementAfter requests the input that follows a Listing.NextPosition, which is nil before the first run.
func incrementAfter(t testing.TB, reached proto.Message) *connector.IncrementalRequest {
	return &connector.IncrementalRequest{
		ReadLastPosition: encodeAsBookmarkState(t, reached),
		FileSettings: connector.IncrementalFileSettings{
			IsFirstRun: reached == nil, CheckSettingUnchanged: func(string, proto.Message) error { return nil },
		},
	}
}

func skipUnlessIncremental(t testing.TB, s Source) {
	if opened, c := openSource(t, s.Spec); c.BookmarkSectionName == "" || opened.Traits().IsStatic {
		t.Skip("the connector has no BookmarkSectionName, or the source is static")
	}
}

func checkCursorIsPerInput(t testing.TB, newSource func(testing.TB) Source) {
	first, other := newSource(t), newSource(t)
	skipUnlessIncremental(t, first)
	mustSucceed(t, "Append", first.Append(rowsInIDRange(5, 8)))
	all := appendSampleRows(t, other, 1)
	reached := listAndPlan(t, first.Spec, connector.ListRequest{Increment: incrementAfter(t, nil)}).listing.NextPosition
	request := withCopyJob(connector.ListRequest{Increment: incrementAfter(t, reached)}, other.Spec)
	opened, _ := openSource(t, other.Spec)
	if _, refused := opened.List(t.Context(), request); refused == nil {
		wantRows(t, "a run that names another input than the last one is refused, or reads all of it", listAndPlan(t, other.Spec, request).readAll(), all)
	}
}

func checkIncrementalRuns(t testing.TB, newSource func(testing.TB) Source) {
	s := newSource(t)
	skipUnlessIncremental(t, s)
	var reached proto.Message
	var all []Row
	committed := 0 // how many of all rows the committed runs have read

	// run plans a run. If first is not nil, it plans that run again.
	run := func(first *sourceReader) *sourceReader {
		increment := incrementAfter(t, reached)
		if first == nil {
			return listAndPlan(t, s.Spec, connector.ListRequest{Increment: increment})
		}
		increment.ReadPlannedSelection = encodeAsBookmarkState(t, first.listing.Selection)
		return listAndPlan(t, s.Spec, connector.ListRequest{
			Increment: increment, PreviousPlan: first.plan, PinnedSnapshots: first.plan.GetSnapshots(),
		})
	}
	grow := func(count int) {
		rows := rowsInIDRange(int64(len(all)+1), int64(len(all)+1+count))
		mustSucceed(t, "Append", s.Append(rows))
		all = append(all, rows...)
	}
	wantNew := func(invariant string, r *sourceReader, until int) {
		t.Helper()
		got := r.readAll()
		if r.listing.RowVersionColumn != "" {
			got = subtractRows(got, all[:committed])
		}
		wantRows(t, invariant, got, all[committed:until])
	}

	// Each round appends some rows, or none, and then runs a job and commits its position.
	for _, count := range []int{0, 3, 1, 0, 4, 0} {
		if count > 0 {
			grow(count)
		}
		until := len(all)
		r := run(nil)
		wantNew("an incremental run reads exactly the rows that no committed run has read", r, until)
		wantNew("List changes nothing, so a run that doesn't commit loses no row", run(nil), until)
		if isIdle := 0 < until && until == committed; isIdle && r.listing.NothingNewDetail == "" && r.listing.RowVersionColumn == "" {
			t.Fatalf("broken invariant: a run without new rows sets Listing.NothingNewDetail")
		}
		if count > 2 {
			grow(2)
			wantNew("a job that is planned again reads the same rows, although the source has grown (see IncrementalRequest.ReadPlannedSelection)", run(r), until)
		}
		reached = cmp.Or(r.listing.NextPosition, reached)
		committed = until
	}
}

// forgedSplitTimeout limits the read of a forged split, which may wait for records that don't exist.
const forgedSplitTimeout = 2 * time.Second

// checkForgedSplits checks that a source doesn't trust its splits, which reach a worker from another process. A forged
// split may fail, but must neither panic nor read another source.
func checkForgedSplits(t testing.TB, newSource func(testing.TB) Source) {
	own, other := newSource(t), newSource(t)
	ownRows := appendSampleRows(t, own, 1)
	appendSampleRows(t, other, 101)
	r := listAndPlan(t, own.Spec, connector.ListRequest{})
	try := func(forgery string, f *workpb.Fragment, from, to int64) {
		ctx, cancel := context.WithTimeout(t.Context(), forgedSplitTimeout)
		defer cancel()
		got, err := r.readSplit(ctx, &workpb.Split{Source: f, From: from, To: to})
		if errors.Is(err, errPanic) {
			t.Fatalf("broken invariant: a forged split causes an error, and no panic (%s)\n%v", forgery, err)
		}
		wantRows(t, "a forged split reads only the job's own source ("+forgery+")", subtractRows(distinctRows(got), ownRows), nil)
	}

	for _, f := range listAndPlan(t, other.Spec, connector.ListRequest{}).plan.GetFragments() {
		try("a fragment of another source", f, 0, f.GetExtent())
	}
	f := r.plan.GetFragments()[0]
	longer := proto.CloneOf(f)
	longer.Extent += 1000
	try("a range that ends beyond the real extent", longer, 0, longer.Extent)
	try("a range that begins beyond the real extent", longer, longer.Extent-1, longer.Extent)
	for _, private := range []string{"", "\xff\xff\xff", "-1", "null", string(f.GetPrivate()[:len(f.GetPrivate())/2])} {
		garbled := proto.CloneOf(f)
		garbled.Private = append([]byte{}, private...)
		try(fmt.Sprintf("Private is %q", private), garbled, 0, f.GetExtent())
	}
}
