// Package derive splits a query over the table `input` into a partial query for each batch, a
// query that combines neighbouring partials, and a final merge. For a cluster, Spread also divides
// joins, windows and merges into stages with exchanges. DuckDB's bound plan says what a query means
// and where it may be split (package bound). The parse tree is used only to write the SQL. If the rewritten SQL
// has a different plan, the query runs as one batch, with a reason. Nothing here reads data or
// decides how the input is cut.
//
// The merge returns the same columns, types and values as DuckDB does for the whole input. As with
// DuckDB's threads, three things depend on how the input is cut: the last digits of sums of floats, the choice
// among equal rows (the first in source order), and whether an intermediate sum of HUGEINT or
// DECIMAL(38) overflows. An average may differ from DuckDB's in its last digit. Clock functions count as
// constants, because the steps freeze them.
package derive

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"regexp"
	"strings"
	"unicode/utf8"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/bound"
	"github.com/millrace/millrace/internal/protocol"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// Querier runs queries in DuckDB. Its methods are those of duckdb.DB.
type Querier interface {
	Rows(ctx context.Context, query string, args ...string) ([][]string, error)
	Describe(ctx context.Context, query string) ([]*workpb.Column, error)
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

// Table describes the table that a query reads as `input` or `batch`.
type Table struct {
	// Columns are the columns that `*` expands to.
	Columns []*workpb.Column
	// Virtual columns, such as filename, can be selected by name, but `*` leaves them out. A real column hides a
	// virtual column of the same name.
	Virtual []*workpb.Column
	// PerFile names the columns that have one value in all records of a file.
	PerFile []string
	// Others are the names of the job's other tables. The Querier has their columns.
	Others []string
	// Absent means that the job has no input, so the query must not read `input`.
	Absent bool
	// Endless means that the input is a stream, so that Derivation.Groups is needed.
	Endless bool
	// Earlier are the stages of a stream through which the input's values have passed, in order.
	Earlier []Passage
	// Grows means that later runs add to the input, so that a query can't run as one batch. See Carried.
	Grows bool
	// NoPartials means that the caller doesn't expect to run partials. Deriving them takes most of the time, so a
	// query with groups becomes a PartialMerge whose Partial stays empty until WithPartials is called.
	NoPartials bool
}

// Derivation is a query as stages. Its queries read the table `batch`.
type Derivation struct {
	Kind Kind
	// Reason explains the kind in one sentence.
	Reason string
	// BatchColumns are the columns of `batch` for Whole and Partial: the input's columns, followed by the virtual
	// columns that the query names.
	BatchColumns []*workpb.Column
	// Whole is the user's query over one batch: all of the input, or each micro-batch for Direct.
	Whole string
	// Before are statements that run before Whole, over the same `batch`.
	Before []string
	// ResultColumns are the columns of the answer; nil if they depend on the data.
	ResultColumns []*workpb.Column

	// Partial runs over each batch of a PartialMerge.
	Partial string
	// PartialColumns are the columns of Partial and Combine. Arrow carries their values unchanged.
	PartialColumns []*workpb.Column
	// Combine reduces several neighbouring partials to one, and may be applied any number of times. It is empty if
	// concatenating them has the same effect.
	Combine string
	// Merge computes the answer from all partials. It runs exactly once, even if there are no rows.
	Merge string
	// PrefixLimit is how many of the partials' first rows, in source order, Merge needs. It is nil if Merge needs
	// all rows.
	PrefixLimit *int64
	// FirstRecords and Limited apply to an input whose columns are unknown. FirstRecords, if set, is how many
	// leading records the query needs. Limited means that the query has a LIMIT and no ORDER BY, so it might need
	// only the first records.
	FirstRecords *int64
	Limited      bool

	// FileCondition is the SQL of the query's condition on the PerFile columns, or empty. Files that don't satisfy
	// it can be skipped. Evaluating it may fail for some values.
	FileCondition string
	// PerMicroBatch means that the query reads `batch`, so its answer depends on how the input is cut.
	PerMicroBatch bool
	// PerBatch names the query's functions whose values differ from batch to batch, such as random.
	PerBatch []string
	// Groups is set if the input is a stream, and each row depends only on the records of one group or window.
	Groups *Groups
	// OnlySelects means that Whole only selects the columns of `batch` that ResultColumns name.
	OnlySelects bool
	Traits

	ordered bool   // the query has an ORDER BY, at any depth
	tree    string // Whole without its casts, for Spread; empty if the query can't be rewritten
	// postponed is the deriver for WithPartials, with its Querier removed. It is nil if nothing was left out.
	postponed *deriver
	merging
}

// merging describes the merge of a PartialMerge, for Spread and Carried.
type merging struct {
	// restored are the PartialColumns in their original types.
	restored []*workpb.Column
	// grouped is the partial query with those original types, if it aggregates or has DISTINCT. Otherwise it is
	// empty.
	grouped string
	// byKeys means that the merge unites rows with equal keys.
	byKeys bool
	// nested means that the merge aggregates the groups of a subquery.
	nested bool
	// copiesSets means that the merge is written as sets.go explains, and may read the partials several times.
	copiesSets bool
	// fewRows means that a partial has one row, or a LIMIT.
	fewRows bool
	// sortKey has the ORDER BY terms if the merge only sorts and limits. sortShown has the same terms with the
	// user's column names.
	sortKey   []sortTerm
	sortShown string
	// limits has the LIMIT and OFFSET of such a merge.
	limits bound.Modifiers
}

// MergesRows reports whether the partials of a PartialMerge can have as many rows as the input.
func (d *Derivation) MergesRows() bool { return !d.fewRows }

// Materialized returns a variant of Whole for a batch that runs on several threads. If the answer consists of
// unordered groups, the variant materializes it first. The reason is that DuckDB has one thread fewer to finish
// the groups while it streams an answer.
func (d *Derivation) Materialized() string {
	if !d.byKeys || d.ordered {
		return d.Whole
	}
	return "WITH __groups AS MATERIALIZED (" + d.Whole + ") " + cast("FROM __groups", d.ResultColumns, d.ResultColumns)
}

// Refusal is the error for an invalid query. Retrying can't help.
type Refusal struct {
	// Message is DuckDB's error message, or advice for the user.
	Message string
	// Position is the fault's offset in the query, in bytes; -1 if unknown.
	Position int
}

// Error is the refusal's message.
func (r *Refusal) Error() string { return r.Message }

func refuse(format string, args ...any) error {
	return &Refusal{Message: fmt.Sprintf(format, args...), Position: -1}
}

// credentials matches the places where DuckDB's users write secrets: CREATE SECRET, settings, connection
// strings, and a URL's user and parameters.
var credentials = regexp.MustCompile(`(?i)\bsecret\b[\w\s]*\(|\bs3_(secret|session)_|\bazure_storage_|\bpassword=|://[^\s']*(@|\?[\w-]+=)`)

// show adds the query's line and a caret to the message. Errors end up in logs, so it hides a line with credentials.
func (r *Refusal) show(query string) {
	start := strings.LastIndexByte(query[:r.Position], '\n') + 1
	line, _, _ := strings.Cut(query[start:], "\n")
	head := fmt.Sprintf("LINE %d: ", strings.Count(query[:start], "\n")+1)
	if credentials.MatchString(line) {
		r.Message += "\n\n" + head + "(hidden, since it may hold a secret)"
		return
	}
	caret := strings.Repeat(" ", len(head)+utf8.RuneCountInString(query[start:r.Position])) + "^"
	r.Message += fmt.Sprintf("\n\n%s%s\n%s", head, strings.ReplaceAll(line, "\t", " "), caret)
}

// deriver holds the state of one derivation.
type deriver struct {
	q       Querier
	in      Table
	virtual []*workpb.Column // the virtual columns that the query names
	columns []*workpb.Column // the input's columns, followed by the virtual columns
	// windowed means that the merge of a stream gets whole windows.
	windowed bool
	// relations maps the lower-case table names in a query that is being spread to their tables.
	relations map[string]*Relation

	printed recent[string]      // see printOver
	plans   recent[*bound.Plan] // by their queries
}

// Derive splits a user's query over input or batch into stages. It returns a *Refusal for a query that
// is wrong or not allowed.
func Derive(ctx context.Context, q Querier, query string, in Table) (*Derivation, error) {
	d := &deriver{q: q, in: in}
	out, err := d.derive(ctx, query)
	return out, Locate(err, query)
}

func (d *deriver) derive(ctx context.Context, query string) (*Derivation, error) {
	queries, err := d.read(ctx, query)
	if err != nil {
		return nil, err
	}
	inputs, batches, err := check(queries, d.in.Others)
	switch {
	case err != nil:
		return nil, err
	case inputs == 0 && batches == 0 && !d.in.Absent:
		return nil, refuse("the query reads no data: write FROM input (all of it) or FROM batch (each micro-batch)")
	case inputs > 0 && batches > 0:
		return nil, refuse("the query reads both input and batch: write FROM input (all of it) or FROM batch (each micro-batch)")
	case batches > 0 && len(queries) > 1:
		return nil, refuse("each batch would have different columns: write the values of the PIVOT, as in ON k IN ('a', 'b'), or let it read input (all records)")
	}
	if err := checkSize(queries); err != nil {
		return nil, err
	}
	traits, volatile := traitsOf(queries), volatileCalls(queries)
	var out *Derivation
	switch {
	case len(d.in.Columns) > 0 || len(queries) > 1:
		out, err = d.rewritten(ctx, query, queries, inputs)
	case batches > 0:
		out = &Derivation{Kind: Direct, Whole: query, Reason: eachBatch}
	default:
		out = asWritten(query, nil, "the columns are known only when the previous stage has ended (`columns` declares them)")
		out.FirstRecords, out.Limited = firstRecords(queries[0].(node))
	}
	if m, ok := errors.AsType[misprint](err); ok {
		out, err = d.unprinted(ctx, query, m)
	}
	if err != nil {
		return nil, err
	}
	if d.in.Absent {
		out.Kind, out.Reason = One, protocol.OneBatchLabel+"the query reads no table"
	}
	out.BatchColumns, out.Traits = d.columns, traits
	out.PerBatch, out.PerMicroBatch = volatile, batches > 0
	return out, nil
}

// rewritten derives a query from its parse trees, and modifies the trees. It returns a misprint if they can't be
// printed.
func (d *deriver) rewritten(ctx context.Context, query string, queries []any, inputs int) (out *Derivation, err error) {
	root := queries[len(queries)-1].(node)
	reprint, err := printOne(ctx, d.q, root)
	if err != nil {
		return nil, err
	}
	if err := d.reach(ctx, queries); err != nil {
		return nil, err
	}
	if err := d.checkReprint(ctx, root, query, reprint); err != nil {
		return nil, err
	}
	if err := d.callClocks(ctx, root); err != nil {
		return nil, err
	}
	ordered := anywhere(queries, func(n node) bool { return len(list(n, "orders")) > 0 })
	condition, err := d.fileCondition(ctx, queries, isData, d.isPerFile)
	if err != nil {
		return nil, err
	}
	if len(queries) > 1 {
		out, err = d.pivot(ctx, queries)
	} else {
		out, err = d.stages(ctx, query, root, inputs)
	}
	if err != nil {
		return nil, err
	}
	out.FileCondition, out.ordered = condition, ordered
	return out, nil
}

// unprinted derives a query that DuckDB can't print correctly. The query runs as written, unless it needs a
// rewrite.
func (d *deriver) unprinted(ctx context.Context, query string, m misprint) (*Derivation, error) {
	root, err := parseOne(ctx, d.q, query)
	if err != nil {
		return nil, err
	}
	needs := func(what string) error {
		return refuse("%v, and a query with %s can't run without that: write that part in another way, or move it to a stage of its own", m, what)
	}
	switch {
	case anywhere(root, lacksValues):
		return nil, needs("a PIVOT without a list of values")
	case anywhere(root, isTimeKey):
		return nil, needs("sliding or session windows")
	}
	d.setVirtual(nil)
	written, err := d.bind(ctx, query)
	if err != nil {
		if d.setVirtual(d.mentionedVirtual(root)); len(d.virtual) > 0 {
			if _, err = d.bind(ctx, query); err == nil {
				err = needs("the column " + d.virtual[0].GetName())
			}
		}
		return nil, err
	}
	if anywhere(root, isTableCalled(microBatch)) {
		return &Derivation{Kind: Direct, Whole: query, ResultColumns: written, Reason: eachBatch}, nil
	} else if d.in.Endless {
		return nil, needs("a stream as its input")
	}
	return asWritten(query, written, "it runs as it is written, because "+m.Error()), nil
}

// stages derives a query of one statement.
func (d *deriver) stages(ctx context.Context, query string, root node, inputs int) (*Derivation, error) {
	written, wrong := d.bind(ctx, query)
	result, err := d.describe(ctx, root, d.columns)
	switch known := wrong == nil && len(d.virtual) == 0 && ctx.Err() == nil; {
	case known && (err != nil || !sameTypes(result, written)):
		return nil, misprint("its columns")
	case err != nil:
		return nil, cmp.Or(wrong, err)
	}
	renamed := d.nameAsWritten(result, written)
	var groups *Groups
	switch endless, timed := d.in.Endless && inputs > 0, anywhere(root, isTimeKey); {
	case endless:
		if err := d.checkEndless(ctx, root, inputs); err != nil {
			return nil, err
		} else if timed {
			return d.splitTimeKey(ctx, root, result)
		}
		groups, err = d.groups(ctx, root)
		d.windowed = groups != nil && groups.Window != nil
	case timed:
		err = d.expandTimeKeys(ctx, root)
	}
	if err != nil {
		return nil, err
	}
	whole, err := printOne(ctx, d.q, overBatch(copyOf(root)))
	if err != nil {
		return nil, err
	}
	tree := whole
	if renamed {
		whole = cast(whole, result, result)
	}
	out := &Derivation{Kind: Direct, Reason: eachBatch, Whole: whole, ResultColumns: result, Groups: groups, tree: tree}
	out.OnlySelects = d.onlySelects(root, format.NamesOf(result))
	if inputs > 0 {
		err = out.adopt(d.split(ctx, root, inputs, result))
	}
	return out, err
}

const eachBatch = "the query reads batch: each micro-batch is processed independently"

// asWritten derives a query that runs unchanged, as one batch.
func asWritten(query string, result []*workpb.Column, reason string) *Derivation {
	return &Derivation{Kind: One, Whole: query, ResultColumns: result, Before: []string{inputView}, Reason: protocol.OneBatchLabel + reason}
}

// inputView makes a query's only batch available under the name `input`.
const inputView = "CREATE OR REPLACE TEMP VIEW input AS FROM batch"
