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

// Source is a place that a connector reads. It exists, and is empty at first. Its records have the columns of [Row],
// and may have others. If they are text, each is one line of JSON.
type Source struct {
	// Spec names the place as a job does. It includes the options that an incremental job needs, such as a cursor.
	Spec *pb.Source
	// Append adds rows, which are visible when it returns.
	Append func([]Row) error
}

// TestSource checks a connector's source, with one subtest for each invariant. It skips the filters unless the source
// is a connector.Filterer, and the incremental runs if the connector has no BookmarkPart, or the source is
// Traits.Fixed.
func TestSource(t *testing.T, newSource func(testing.TB) Source) { runAll(t, sourceChecks, newSource) }

var sourceChecks = []check[Source]{
	{"an empty source has no rows", checkEmpty},
	{"splits have each row once", checkSplits},
	{"a filter loses no row", checkFilters},
	{"incremental runs add up", checkIncrements},
	{"a cursor belongs to its input", checkOtherInput},
	{"a forged split is harmless", checkForgeries},
}

// appendAll appends twelve rows in three steps, and returns them.
func appendAll(t testing.TB, s Source, firstID int64) (all []Row) {
	for _, count := range []int64{5, 2, 5} {
		from := firstID + int64(len(all))
		rows := rowsBetween(from, from+count)
		succeeds(t, "Append", s.Append(rows))
		all = append(all, rows...)
	}
	return all
}

func checkEmpty(t testing.TB, newSource func(testing.TB) Source) {
	wantRows(t, "an empty source has no rows", Read(t, newSource(t).Spec), nil)
}

func checkSplits(t testing.TB, newSource func(testing.TB) Source) {
	s := newSource(t)
	all := appendAll(t, s, 1)
	r := list(t, s.Spec, connector.Request{})
	wantRows(t, "the fragments of a listing have each row once", r.rows(), all)
	wantRows(t, "listing and reading change nothing, so a second job gets the same rows", Read(t, s.Spec), all)
	fragments := r.plan.GetFragments()
	if r.opened.Traits().ReadOnce {
		if len(fragments) != 1 || len(cutsOf(fragments[0])) > 0 {
			t.Fatalf("broken invariant: a source that is ReadOnce has one fragment, which can't be cut\ngot: %v", fragments)
		}
		return
	}
	for _, f := range fragments {
		whole := r.rowsCutAt(f, nil)
		for _, cuts := range cuttingsOf(f) {
			invariant := fmt.Sprintf("splits have each row once, however a fragment is cut (%s, cut at %v)", f.GetName(), cuts)
			wantRows(t, invariant, r.rowsCutAt(f, cuts), whole)
		}
	}
	succeeds(t, "Append", s.Append(rowsBetween(20, 22)))
	var again []Row
	for _, f := range fragments {
		rows, err := r.read(t.Context(), &workpb.Split{Source: f, To: f.GetExtent()})
		if failed, is := errors.AsType[*processor.Failure](err); is && failed.Class == pb.OutcomeClass_OUTCOME_CLASS_INPUT_MISSING {
			return
		}
		succeeds(t, "read a split again", err)
		again = append(again, rows...)
	}
	wantRows(t, "after the source has grown, a split has the same rows or fails with processor.InputMissing, unless the source is ReadOnce", again, all)
}

// cutsOf returns the positions at which the coordinator may cut a fragment.
func cutsOf(f *workpb.Fragment) (cuts []int64) {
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

// cuttingsOf returns each single cut of a fragment, all cuts at once, and some random choices of them.
func cuttingsOf(f *workpb.Fragment) [][]int64 {
	all := cutsOf(f)
	cuttings := append(slices.Collect(slices.Chunk(all, 1)), all)
	random := rand.New(rand.NewPCG(1, 1))
	for range 5 {
		cuttings = append(cuttings, slices.DeleteFunc(slices.Clone(all), func(int64) bool { return random.IntN(len(all)) > 2 }))
	}
	return cuttings
}

func checkFilters(t testing.TB, newSource func(testing.TB) Source) {
	s := newSource(t)
	all := appendAll(t, s, 1)
	r := list(t, s.Spec, connector.Request{})
	filterer, filters := r.opened.(connector.Filterer)
	if !filters {
		t.Skip("the source is no connector.Filterer")
	}
	random := rand.New(rand.NewPCG(1, 1))
	for i := range 150 {
		c := randomCondition(random, i/75*2)
		before := proto.CloneOf(r.plan)
		kept := filterer.Filter(r.plan.GetFragments(), filterOf(c))
		if !proto.Equal(before, r.plan) {
			t.Fatalf("broken invariant: Filter doesn't change the fragments that it gets (%v)", c)
		}
		fails := func(row Row) bool {
			return !mayMatch(c, []string{"id", "name"}, []*string{new(fmt.Sprint(row.ID)), row.Name})
		}
		got := slices.DeleteFunc(r.rowsOf(kept), fails)
		wantRows(t, fmt.Sprintf("a filter keeps each matching row once (%v)", c), got, slices.DeleteFunc(slices.Clone(all), fails))
	}
}

// filterOf returns the filter of a query that needs both columns.
func filterOf(c *workpb.Condition) connector.Filter {
	fails := func(columns []string, rows [][]*string) (failing []int) {
		for i, row := range rows {
			if !mayMatch(c, columns, row) {
				failing = append(failing, i)
			}
		}
		return failing
	}
	return connector.Filter{Selection: &workpb.Selection{Columns: []string{"id", "name"}, Rows: c}, Fails: fails}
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
		return &workpb.Condition{Operator: operator, Column: columns[0], Value: fmt.Sprint(random.IntN(14))}
	}
	return &workpb.Condition{Operator: operator, Column: columns[1], Value: pick("", "Z", "a", "b", "c", "it's", "é")}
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

// stateOf returns a state that passes a message through its encoding, as a bookmark does. The message may be nil.
func stateOf(t testing.TB, m proto.Message) connector.State {
	stored, err := proto.Marshal(m)
	succeeds(t, "encode Listing.Reached or Listing.Chosen", err)
	return func(into proto.Message) error { return proto.UnmarshalOptions{Merge: true}.Unmarshal(stored, into) }
}

// after asks for the input that follows a Listing.Reached, which is nil before the first run.
func after(t testing.TB, reached proto.Message) *connector.Increment {
	return &connector.Increment{Reached: stateOf(t, reached), ForFiles: connector.FileIncrement{
		IsFirstRun: reached == nil, Define: func(string, proto.Message) error { return nil },
	}}
}

func skipUnlessIncremental(t testing.TB, s Source) {
	if opened, c := open(t, s.Spec); c.BookmarkPart == "" || opened.Traits().Fixed {
		t.Skip("the connector has no BookmarkPart, or the source is Fixed")
	}
}

func checkOtherInput(t testing.TB, newSource func(testing.TB) Source) {
	first, other := newSource(t), newSource(t)
	skipUnlessIncremental(t, first)
	succeeds(t, "Append", first.Append(rowsBetween(5, 8)))
	all := appendAll(t, other, 1)
	reached := list(t, first.Spec, connector.Request{Increment: after(t, nil)}).listing.Reached
	request := complete(connector.Request{Increment: after(t, reached)}, other.Spec)
	opened, _ := open(t, other.Spec)
	if _, refused := opened.List(t.Context(), request); refused == nil {
		wantRows(t, "a run that names another input than the last one is refused, or reads all of it", list(t, other.Spec, request).rows(), all)
	}
}

func checkIncrements(t testing.TB, newSource func(testing.TB) Source) {
	s := newSource(t)
	skipUnlessIncremental(t, s)
	var reached proto.Message
	var all []Row
	committed := 0 // how many of all rows the committed runs have read
	// run plans a run. If first is not nil, it plans that run again.
	run := func(first *reading) *reading {
		increment := after(t, reached)
		if first == nil {
			return list(t, s.Spec, connector.Request{Increment: increment})
		}
		increment.Chosen = stateOf(t, first.listing.Chosen)
		return list(t, s.Spec, connector.Request{Increment: increment, Before: first.plan, Pinned: first.plan.GetSnapshots()})
	}
	grow := func(count int) {
		rows := rowsBetween(int64(len(all)+1), int64(len(all)+1+count))
		succeeds(t, "Append", s.Append(rows))
		all = append(all, rows...)
	}
	wantNew := func(invariant string, r *reading, until int) {
		t.Helper()
		got := r.rows()
		if r.listing.RepeatsBy != "" {
			got = without(got, all[:committed])
		}
		wantRows(t, invariant, got, all[committed:until])
	}
	for _, count := range []int{0, 3, 1, 0, 4, 0} {
		if count > 0 {
			grow(count)
		}
		until := len(all)
		r := run(nil)
		wantNew("an incremental run reads exactly the rows that no committed run has read", r, until)
		wantNew("List changes nothing, so a run that doesn't commit loses no row", run(nil), until)
		if isIdle := 0 < until && until == committed; isIdle && r.listing.NothingNew == "" && r.listing.RepeatsBy == "" {
			t.Fatalf("broken invariant: a run without new rows sets Listing.NothingNew")
		}
		if count > 2 {
			grow(2)
			wantNew("a job that is planned again reads the same rows, although the source has grown (see Increment.Chosen)", run(r), until)
		}
		reached = cmp.Or(r.listing.Reached, reached)
		committed = until
	}
}

// forgedPatience limits the read of a forged split, which may wait for records that don't exist.
const forgedPatience = 2 * time.Second

func checkForgeries(t testing.TB, newSource func(testing.TB) Source) {
	own, other := newSource(t), newSource(t)
	ownRows := appendAll(t, own, 1)
	appendAll(t, other, 101)
	r := list(t, own.Spec, connector.Request{})
	try := func(forgery string, f *workpb.Fragment, from, to int64) {
		ctx, cancel := context.WithTimeout(t.Context(), forgedPatience)
		defer cancel()
		got, err := r.read(ctx, &workpb.Split{Source: f, From: from, To: to})
		if errors.Is(err, errPanic) {
			t.Fatalf("broken invariant: a forged split causes an error, and no panic (%s)\n%v", forgery, err)
		}
		wantRows(t, "a forged split reads only the job's own source ("+forgery+")", without(distinct(got), ownRows), nil)
	}
	for _, f := range list(t, other.Spec, connector.Request{}).plan.GetFragments() {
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
