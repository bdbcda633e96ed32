// Package derive splits a query over the table `input` into a partial query for each batch, a query that combines
// neighbouring partials, and a final merge. For a cluster, Spread also divides joins, windows and merges into
// stages with exchanges. The package neither reads data nor decides how the input is cut.
//
// Package bound analyzes DuckDB's bound plan to find out where a query may be split. The parse tree is used only
// to write the new SQL. If rewriting changes the plan, the query runs as one batch, and the derivation says why.
//
// The merge returns the same columns, types and values as DuckDB does for the whole input. Three things depend on
// how the input is cut, just as they depend on the number of threads in DuckDB:
//   - the last digits of a sum of floats;
//   - which of several equal rows is chosen (the first in source order);
//   - whether an intermediate sum of HUGEINT or DECIMAL(38) overflows.
//
// An average may also differ from DuckDB's in its last digit. Clock functions count as constants, because every
// step freezes them at the same time.
package derive

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"regexp"
	"strings"
	"unicode/utf8"

	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/bound"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Querier runs queries in DuckDB. Its methods are those of duckdb.DB.
type Querier interface {
	Rows(ctx context.Context, query string, args ...string) ([][]string, error)
	Describe(ctx context.Context, query string) ([]*workpb.Column, error)
}

// Kind says how a query's work is split among batches.
type Kind int

// The values of Kind, ordered by how much they split the query.
const (
	// One runs the query once, over the whole input.
	One Kind = iota
	// Direct runs the query over each batch. The answer is the batches' outputs, concatenated in source order.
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
	// PerFile names the columns whose value is the same for all records of a file.
	PerFile []string
	// Others are the names of the job's other tables. These tables must exist in the Querier's database.
	Others []string
	// Absent means that the job has no input, so the query must not read `input`.
	Absent bool
	// Endless means that the input is a stream. Derive then fills in Derivation.Groups.
	Endless bool
	// Earlier lists the stream's earlier stages, in the order in which the input has passed through them.
	Earlier []Passage
	// Grows means that later runs of an incremental job add to the input, so the query can't run as one batch. See
	// Carried.
	Grows bool
	// NoPartials means that the caller doesn't expect to run partial queries. Deriving them takes most of Derive's
	// time, so Derive skips them for a query that aggregates or sorts. The result is then a PartialMerge with an
	// empty Partial, which WithPartials can fill in later.
	NoPartials bool
}

// Derivation holds the queries into which Derive has split a user's query. They all read the table `batch`.
type Derivation struct {
	Kind Kind
	// Reason explains in one sentence why this Kind was chosen.
	Reason string
	// BatchColumns are the columns of `batch` for Whole and Partial: the input's columns, followed by the virtual
	// columns that the query names.
	BatchColumns []*workpb.Column
	// Whole is the user's query, rewritten to read `batch`. It runs over each micro-batch if the Kind is Direct,
	// and otherwise over the whole input.
	Whole string
	// Before are statements that run before Whole, over the same `batch`.
	Before []string
	// ResultColumns are the columns of the answer; nil if they depend on the data.
	ResultColumns []*workpb.Column

	// Partial is the query that runs over each batch if the Kind is PartialMerge.
	Partial string
	// PartialColumns are the result columns of Partial and Combine. Their types can be stored in Arrow without
	// loss.
	PartialColumns []*workpb.Column
	// Combine reduces several neighbouring partials to one, and may be applied any number of times. It is empty if
	// concatenating them has the same effect.
	Combine string
	// Merge computes the answer from all partials. It runs exactly once, even if there are no rows.
	Merge string
	// PrefixLimit is the number of rows that Merge needs from the start of the partials, in source order. It is
	// nil if Merge needs all rows.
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
	// OnlySelects means that Whole does nothing but select columns of `batch` by name. ResultColumns lists these
	// columns.
	OnlySelects bool
	Traits

	ordered bool // the query has an ORDER BY, at any depth
	// tree is the SQL that Spread rewrites: Whole without the casts that rename its columns. It is empty if the
	// query can't be rewritten.
	tree string
	// postponed is the deriver that WithPartials uses to derive the queries that Table.NoPartials skipped. It has
	// no Querier. It is nil if nothing was skipped.
	postponed *deriver
	merging
}

// merging describes the merge of a PartialMerge, for Spread and Carried.
type merging struct {
	// restored are the PartialColumns in their original types.
	restored []*workpb.Column
	// mergeInput are the PartialColumns in the types in which the merge reads them. These are the original types,
	// except that sums of integers remain decimals until they have been added up.
	mergeInput []*workpb.Column
	// grouped is the partial query before its columns are cast for Arrow. It is set only if the partial query
	// aggregates or has DISTINCT.
	grouped string
	// byKeys means that the merge combines rows with equal keys.
	byKeys bool
	// nested means that the merge aggregates the groups of a subquery.
	nested bool
	// copiesSets means that the merge computes grouping sets from copies of the partials' rows (see sets.go). It
	// may read the partials several times.
	copiesSets bool
	// fewRows means that each partial is small: it has a single row, or the partial query has a LIMIT.
	fewRows bool
	// sortKey has the ORDER BY terms if the merge only sorts and limits. sortShown has the same terms with the
	// user's column names.
	sortKey   []sortTerm
	sortShown string
	// limits has the LIMIT and OFFSET of a merge that only sorts and limits.
	limits bound.Modifiers
}

// MergesRows reports whether the partials of a PartialMerge can have as many rows as the input.
func (d *Derivation) MergesRows() bool { return !d.fewRows }

// Materialized returns a variant of Whole for a batch that runs on several threads. If the answer consists of
// unordered groups, the variant materializes the answer before returning it. This is faster, because DuckDB uses
// one thread fewer to finish the groups when it streams an answer.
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
	// Advice lists the alternatives to a query that a stream can't run. Message is then only the reason.
	Advice []string
}

// Error is the refusal's message.
func (r *Refusal) Error() string { return r.Message }

func refuse(format string, args ...any) error {
	return &Refusal{Message: fmt.Sprintf(format, args...), Position: -1}
}

// credentials matches SQL that commonly contains secrets: CREATE SECRET, storage settings, connection strings, and
// URLs with a user or with parameters.
var credentials = regexp.MustCompile(`(?i)\bsecret\b[\w\s]*\(|\bs3_(secret|session)_|\bazure_storage_|\bpassword=|://[^\s']*(@|\?[\w-]+=)`)

// show appends the faulty line of the query to the message, with a caret under the fault. It hides the line if it
// may contain credentials, because errors end up in logs.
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
	// windowed means that the query is in a stream, and its merge always gets complete time windows.
	windowed bool
	// hasPlan means that checkReprint has got a bound plan of the user's query.
	hasPlan bool
	// relations holds the tables of the query that Spread is working on, keyed by lower-case name.
	relations map[string]*Relation

	printed recent[string]      // caches the results of printOver
	plans   recent[*bound.Plan] // caches bound plans, keyed by query text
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
	traits := traitsOf(queries)
	volatile := volatileCalls(queries)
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
		out.Kind = One
		out.Reason = protocol.OneBatchLabel + "the query reads no table"
	}
	out.BatchColumns = d.columns
	out.Traits = traits
	out.PerBatch = volatile
	out.PerMicroBatch = batches > 0
	return out, nil
}

// rewritten derives a query by rewriting its parse trees, which it modifies. It returns a misprint error if DuckDB
// can't turn the trees back into correct SQL.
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
	out.FileCondition = condition
	out.ordered = ordered
	return out, nil
}

// unprinted derives a query whose parse tree DuckDB can't turn back into correct SQL. The query runs as the user
// wrote it. If it can't run without being rewritten, unprinted returns a refusal.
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
		d.setVirtual(d.mentionedVirtual(root))
		if len(d.virtual) > 0 {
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

// stages derives a query that consists of a single statement.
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
