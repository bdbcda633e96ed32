// Package derive turns a user's query over the table `input` into the queries
// that give the same answer batch by batch: a partial query for each
// micro-batch, a query that combines neighbouring partials into one, and a
// merge query over what is left. It decides which queries may be split, by an
// allow-list of parse trees; everything else is answered in one batch, with the
// reason told. DuckDB parses and prints the SQL; nothing here runs over the
// user's data, reads files, or decides how the input is cut.
//
// The merge gives the columns, types and values that DuckDB gives over the whole
// input. Three things depend on the cut, as in DuckDB on its threads: the last
// digits of sums of floats (and of what is made of such sums), which of several
// equal rows arg_min, arg_max, any_value, DISTINCT (0.0 and -0.0) or a LIMIT
// without a total order takes (the first in source order, while the parts are
// read in that order), and whether a sum of HUGEINT or DECIMAL(38) that leaves
// its type on the way fails. An average may differ from DuckDB's in its last
// digit, however the input is cut. Clocks are read once, while planning.
package derive

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"unicode/utf8"

	pb "github.com/millrace/millrace/api/millracev1"
)

// Querier asks DuckDB. Arguments are bound as VARCHAR parameters (`?`), every
// value comes back as text, NULL as the empty string.
type Querier interface {
	Rows(ctx context.Context, query string, args ...string) ([][]string, error)
}

// Kind is how a query is answered.
type Kind int

// The kinds, from the least split to the most.
const (
	// One runs the query once, over the whole input.
	One Kind = iota
	// Direct runs the query over each batch; the outputs in source order are
	// the answer.
	Direct
	// PartialMerge runs a partial query over each batch, and a merge once over
	// all partials.
	PartialMerge
)

// String names the kind.
func (k Kind) String() string {
	return [...]string{"one", "direct", "partial+merge"}[k]
}

// Table is what a query reads by the names input and batch.
type Table struct {
	// Columns are those that `*` stands for.
	Columns []*pb.Column
	// Virtual columns can be named, as DuckDB's filename can, but `*` leaves
	// them out. Columns of the same names hide them.
	Virtual []*pb.Column
	// PerFile names the columns that have one value in all records of a file.
	PerFile []string
	// Carried says that another query's answer is read, through Carry: batches
	// have the columns of Carry, of the same names.
	Carried bool
	// Others are the names, in lower case, of more tables: Querier knows them, with their
	// columns, and every batch has all of their rows.
	Others []string
	// Endless says that records come for ever, so that Groups are to be told.
	Endless bool
}

// Derivation is a query as stages. Its queries read the table `batch`.
type Derivation struct {
	// Kind says which of the queries are set.
	Kind Kind
	// Virtual are the virtual columns that the query names, in their order.
	Virtual []*pb.Column
	// BatchColumns are the columns of `batch` for Partial and Whole: those of
	// the input, then the virtual ones.
	BatchColumns []*pb.Column
	// FileCondition is what the query asks of the columns that have one value a
	// file, in SQL over their names; empty for nothing. Files for which it isn't
	// true may be left out. It may fail on some values, which says nothing.
	FileCondition string
	// Before are statements that run before Whole, over the same `batch`.
	Before []string
	// Partial runs over each batch of the input (Direct, PartialMerge).
	Partial string
	// PartialColumns are what Partial answers. Their types are such that Arrow
	// carries every value unharmed.
	PartialColumns []*pb.Column
	// Combine makes of several neighbouring partials, one after the other, one
	// partial of the same columns (PartialMerge). It may be applied to any
	// runs of neighbours, any number of times, in a tree. It is empty where a
	// mere concatenation does the same.
	Combine string
	// Merge makes the answer: of all partials (PartialMerge), or of the whole
	// input (One). It runs once, also over no rows at all.
	Merge string
	// MergeColumns are the columns of Merge's `batch`.
	MergeColumns []*pb.Column
	// Whole is the user's query over one batch that is all of the input. It
	// gives the answer whatever the kind.
	Whole string
	// ResultColumns are the columns of the answer. They are nil for a PIVOT whose
	// columns depend on the data.
	ResultColumns []*pb.Column
	// PerMicroBatch says that the query reads `batch`: what it answers depends
	// on where batches begin and end.
	PerMicroBatch bool
	// Reason says in a sentence why the query is split so.
	Reason string
	// PrefixLimit is set when the first so many rows of the partials, in
	// source order, are enough for the merge: later batches need not run.
	PrefixLimit *int64
	// PerBatch names functions in the query whose values differ from batch to
	// batch (random and the like).
	PerBatch []string
	// Groups are told where the input is endless, and the query can be answered for each
	// by itself.
	Groups *Groups
}

// Refusal is the error for a query that is wrong in itself: another try would
// meet it again. Its message is DuckDB's own, or says what to do.
type Refusal struct {
	// Message is what was wrong.
	Message string
	// Position is the byte of the query where it was found, -1 if unknown.
	Position int
}

// Error is the refusal's message.
func (r *Refusal) Error() string { return r.Message }

func refuse(format string, args ...any) error {
	return &Refusal{Message: fmt.Sprintf(format, args...), Position: -1}
}

// shown is the refusal with the line of the query that it is about.
func (r *Refusal) shown(query string) *Refusal {
	if r.Position < 0 || r.Position > len(query) {
		return r
	}
	start := strings.LastIndexByte(query[:r.Position], '\n') + 1
	line, _, _ := strings.Cut(query[start:], "\n")
	head := fmt.Sprintf("LINE %d: ", strings.Count(query[:start], "\n")+1)
	caret := strings.Repeat(" ", len(head)+utf8.RuneCountInString(query[start:r.Position])) + "^"
	return &Refusal{
		Message:  fmt.Sprintf("%s\n\n%s%s\n%s", r.Message, head, strings.ReplaceAll(line, "\t", " "), caret),
		Position: r.Position,
	}
}

// deriver is what one derivation knows.
type deriver struct {
	q  Querier
	in Table
	// virtual are the virtual columns that the query names.
	virtual []*pb.Column
	// columns are those of the input, the virtual ones last, and carried are
	// those of its batches: the same, or such as Carry makes.
	columns, carried []*pb.Column
	// restored is the input's columns out of a batch's; nil where they are the
	// same.
	restored node
	natures  natures
	// empties are tables without rows, by the query that makes them.
	empties map[string]node
	// renamed says that the answer's names are not those that the tree gives.
	renamed bool
}

// Derive makes the stages of a user's query over input or batch. A query that
// may not run, or is wrong in itself, is a *Refusal.
func Derive(ctx context.Context, q Querier, query string, in Table) (*Derivation, error) {
	d := &deriver{q: q, in: in, empties: map[string]node{}}
	out, err := d.derive(ctx, query)
	if r, ok := errors.AsType[*Refusal](err); ok {
		return nil, r.shown(query)
	}
	return out, err
}

func (d *deriver) derive(ctx context.Context, query string) (*Derivation, error) {
	t, types, err := d.read(ctx, query)
	if err != nil {
		return nil, err
	}
	inputs, batches, err := check(t.document, d.in.Others)
	switch {
	case err != nil:
		return nil, err
	case inputs == 0 && batches == 0:
		return nil, refuse("the query reads no data: write FROM input (all of it) or FROM batch (each micro-batch)")
	case inputs > 0 && batches > 0:
		return nil, refuse("the query reads both input and batch: write FROM input (all of it) or FROM batch (each micro-batch)")
	case batches > 0 && len(types) > 0:
		return nil, refuse("each batch would have different columns: write the values of the PIVOT, as in ON k IN ('a', 'b'), or let it read input (all records)")
	}
	if err := checkSize(t.document); err != nil {
		return nil, err
	}
	if len(d.in.Columns) == 0 {
		return overUnknown(query, batches > 0), nil
	}
	if err := d.reach(ctx, t); err != nil {
		return nil, err
	}
	if err := d.settle(ctx, t); err != nil {
		return nil, err
	}
	condition, err := d.fileCondition(ctx, t.document)
	if err != nil {
		return nil, err
	}
	var out *Derivation
	if len(types) > 0 {
		out, err = d.pivot(ctx, t, types)
	} else {
		out, err = d.stages(ctx, query, t, inputs)
	}
	if err != nil {
		return nil, err
	}
	out.Virtual, out.BatchColumns, out.FileCondition = d.virtual, d.carried, condition
	out.PerBatch, out.PerMicroBatch = d.perBatch(), batches > 0
	return out, nil
}

// stages derives a query of one statement.
func (d *deriver) stages(ctx context.Context, query string, t *tree, inputs int) (*Derivation, error) {
	written, wrong := d.bind(ctx, query)
	result, err := d.describe(ctx, t, d.columns)
	switch known := wrong == nil && inputs > 0 && len(d.virtual) == 0 && ctx.Err() == nil; {
	case known && (err != nil || !sameTypes(result, written)):
		return d.asItStands(query, written), nil
	case err != nil:
		return nil, firstError(wrong, err)
	}
	d.nameAsWritten(result, written)
	var groups *Groups
	if d.in.Endless && inputs == 1 {
		if groups, err = d.groups(ctx, t.copy()); err != nil {
			return nil, err
		}
	}
	whole, err := d.whole(ctx, t.copy(), result)
	if err != nil {
		return nil, err
	}
	out := d.direct(whole, result, "the query reads batch: each micro-batch is processed independently")
	if inputs > 0 {
		out, err = d.overInput(ctx, t, whole, inputs, result)
	}
	if err == nil {
		out.Whole, out.Groups = whole, groups
	}
	return out, err
}

// asItStands is a query that DuckDB understands, but not in the text that it
// makes of the query's tree.
func (d *deriver) asItStands(query string, written []*pb.Column) *Derivation {
	input := "FROM batch"
	if d.restored != nil {
		input = "SELECT " + castList(d.carried, d.columns) + " FROM batch"
	}
	return &Derivation{
		Kind: One, Merge: query, Whole: query, MergeColumns: d.carried, ResultColumns: written,
		Before: []string{"CREATE OR REPLACE TEMP VIEW input AS " + input},
		Reason: "one batch: the query can't be rewritten to run in parallel",
	}
}

// InputIsBatch makes batch the input, for a query that reads all as one batch.
var InputIsBatch = []string{"CREATE OR REPLACE TEMP VIEW input AS FROM batch"}

// overUnknown is a query over columns that only the data tells: it runs as it is
// written.
func overUnknown(query string, batches bool) *Derivation {
	out := &Derivation{
		Kind: One, Merge: query, Whole: query, Before: InputIsBatch,
		Reason: "one batch: the columns are known only when the previous stage has ended (`columns` declares them)",
	}
	if batches {
		out.Kind, out.Partial, out.PerMicroBatch, out.Before = Direct, query, true, nil
		out.Reason = "the query reads batch: each micro-batch is processed independently"
	}
	return out
}

// settle finds out about the functions of a query, and stops its clocks.
func (d *deriver) settle(ctx context.Context, t *tree) (err error) {
	if d.natures, err = lookUp(ctx, d.q, t.document); err != nil {
		return err
	}
	return freeze(ctx, d.q, t, d.taken(t.document))
}

// taken are names that mean a column: of the input, or one that the query
// makes.
func (d *deriver) taken(v any) map[string]bool {
	taken := map[string]bool{}
	for _, c := range d.columns {
		taken[strings.ToLower(c.GetName())] = true
	}
	walk(v, func(n node) bool {
		taken[strings.ToLower(text(n, "alias"))] = true
		for _, v := range list(n, "column_name_alias") {
			taken[strings.ToLower(fmt.Sprint(v))] = true
		}
		return true
	})
	return taken
}

func (d *deriver) overInput(ctx context.Context, t *tree, whole string, inputs int, result []*pb.Column) (*Derivation, error) {
	out, err := d.split(ctx, t, whole, inputs, result)
	var why unsplittable
	if errors.As(err, &why) {
		return &Derivation{
			Kind: One, Merge: whole, MergeColumns: d.carried, ResultColumns: result,
			Reason: "one batch: " + string(why),
		}, nil
	}
	return out, err
}

// perBatch are the functions that give other values in each batch.
func (d *deriver) perBatch() []string {
	var names []string
	for _, name := range slices.Sorted(maps.Keys(d.natures)) {
		if d.natures[name] == volatile {
			names = append(names, name)
		}
	}
	return names
}

func (d *deriver) direct(whole string, result []*pb.Column, reason string) *Derivation {
	return &Derivation{
		Kind: Direct, Partial: whole, PartialColumns: result, ResultColumns: result, Reason: reason,
	}
}

// whole is the user's query over batch.
func (d *deriver) whole(ctx context.Context, t *tree, result []*pb.Column) (string, error) {
	d.overBatch(t.root())
	query, err := printOne(ctx, d.q, t)
	if err != nil || !d.renamed {
		return query, err
	}
	return cast(query, result, result), nil
}
