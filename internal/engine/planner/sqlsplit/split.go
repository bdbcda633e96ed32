// Package sqlsplit splits a SQL query so that it can run in parallel over batches of its input. Split turns a query
// over the table `input` into a partial query for each batch, a query that combines neighbouring partials, and a final
// merge. For example, the partial query for count(*) counts one batch, and the merge adds up the counts. For a cluster,
// SplitPlan.Distribute also divides joins, windows and merges into stages with exchanges (shuffles) between them.
//
// The package neither reads data nor decides how the input is cut. It leaves it to package logicalplan to find out from
// DuckDB's bound plan where a query may be split, and uses the parse tree only to write the new SQL. If rewriting
// changes the plan, the query runs as one batch, and SplitPlan.Reason says why.
//
// The merge returns the same columns, types and values as DuckDB does for the whole input. Three things depend on
// how the input is cut, just as they depend on the number of threads in DuckDB:
//   - the last digits of a sum of floats;
//   - which of several equal rows is chosen (the first in source order);
//   - whether an intermediate sum of HUGEINT or DECIMAL(38) overflows.
//
// An average may also differ from DuckDB's in its last digit. Clock functions count as constants, because every
// step freezes them at the same time.
package sqlsplit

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
	"github.com/millrace/millrace/internal/engine/planner/logicalplan"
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
	// OneBatch runs the query once, over the whole input.
	OneBatch Kind = iota
	// PerBatch runs the query over each batch. The result is the batches' outputs, concatenated in source order.
	PerBatch
	// PartialMerge runs a partial query over each batch, and a merge once over all partials.
	PartialMerge
)

// Input describes the table that a query reads as `input` or `batch`.
type Input struct {
	// Columns are the columns that `*` expands to.
	Columns []*workpb.Column
	// VirtualColumns, such as filename, can be selected by name, but `*` leaves them out. A real column hides a
	// virtual column of the same name.
	VirtualColumns []*workpb.Column
	// PerFileColumns names the columns whose value is the same for all records of a file.
	PerFileColumns []string
	// OtherTables are the names of the job's other tables. These tables must exist in the Querier's database.
	OtherTables []string
	// IsAbsent means that the job has no input, so the query must not read `input`.
	IsAbsent bool
	// IsStream means that the input is a stream. Split then fills in SplitPlan.StreamGrouping.
	IsStream bool
	// UpstreamStages lists the stream's earlier stages, in the order in which the input has passed through them.
	UpstreamStages []UpstreamStage
	// IsIncremental means that later runs of an incremental job add to the input, so the query can't run as one batch.
	// See SplitPlan.PlanIncremental.
	IsIncremental bool
	// DeferPartials means that the caller doesn't expect to run partial queries. Writing them takes most of Split's
	// time, so Split skips them for a query that aggregates or sorts. The result is then a PartialMerge with an
	// empty PartialQuery, which WithPartials can fill in later.
	DeferPartials bool
}

// SplitPlan holds the queries into which Split has split a user's query. They all read the table `batch`.
type SplitPlan struct {
	Kind Kind
	// Reason explains in one sentence why this Kind was chosen.
	Reason string
	// BatchColumns are the columns of `batch` for WholeQuery and PartialQuery: the input's columns, followed by the
	// virtual columns that the query names.
	BatchColumns []*workpb.Column
	// WholeQuery is the user's query, rewritten to read `batch`. It runs over each micro-batch if the Kind is PerBatch,
	// and otherwise over the whole input.
	WholeQuery string
	// SetupStatements are statements that run before WholeQuery, over the same `batch`.
	SetupStatements []string
	// ResultColumns are the columns of the result; nil if they depend on the data.
	ResultColumns []*workpb.Column

	// PartialQuery is the query that runs over each batch if the Kind is PartialMerge.
	PartialQuery string
	// PartialColumns are the result columns of PartialQuery and CombineQuery. Their types can be stored in Arrow
	// without loss.
	PartialColumns []*workpb.Column
	// CombineQuery reduces several neighbouring partials to one, and may be applied any number of times. It is empty if
	// concatenating them has the same effect.
	CombineQuery string
	// MergeQuery computes the result from all partials. It runs exactly once, even if there are no rows.
	MergeQuery string
	// LeadingRowLimit is the number of rows that MergeQuery needs from the start of the partials, in source order. It
	// is nil if MergeQuery needs all rows.
	LeadingRowLimit *int64
	// LeadingRecordsNeeded and HasUnorderedLimit apply to an input whose columns are unknown. LeadingRecordsNeeded, if
	// set, is how many leading records the query needs. HasUnorderedLimit means that the query has a LIMIT and no ORDER
	// BY, so it might need only the first records.
	LeadingRecordsNeeded *int64
	HasUnorderedLimit    bool

	// FileCondition is the SQL of the query's condition on the Input.PerFileColumns, or empty. Files that don't satisfy
	// it can be skipped. Evaluating it may fail for some values.
	FileCondition string
	// ReadsBatchTable means that the query reads `batch`, so its result depends on how the input is cut.
	ReadsBatchTable bool
	// VolatileFunctions names the query's functions whose values differ from batch to batch, such as random.
	VolatileFunctions []string
	// StreamGrouping is set if the input is a stream, and each row depends only on the records of one group or window.
	StreamGrouping *StreamGrouping
	// OnlySelectsColumns means that WholeQuery does nothing but select columns of `batch` by name. ResultColumns lists
	// these columns.
	OnlySelectsColumns bool
	Traits

	hasOrderBy bool // the query has an ORDER BY, at any depth
	// rewritableSQL is the SQL that Distribute rewrites: WholeQuery without the casts that rename its columns. It is
	// empty if the query can't be rewritten.
	rewritableSQL string
	// finiteSQL is what WholeQuery would be in a finite job. It is set only for a stream with hopping windows or sessions,
	// which has no WholeQuery.
	finiteSQL string
	// deferredSplitter is the splitter that WithPartials uses to write the queries that Input.DeferPartials skipped. It
	// has no Querier. It is nil if nothing was skipped.
	deferredSplitter *splitter
	mergeInfo
}

// mergeInfo describes the merge of a PartialMerge, for Distribute and PlanIncremental.
type mergeInfo struct {
	// originalTypeColumns are the PartialColumns in their original types.
	originalTypeColumns []*workpb.Column
	// mergeInputColumns are the PartialColumns in the types in which the merge reads them. These are the original
	// types, except that sums of integers remain decimals until they have been added up.
	mergeInputColumns []*workpb.Column
	// uncastPartialQuery is the partial query before its columns are cast for Arrow. It is set only if the partial
	// query aggregates or has DISTINCT.
	uncastPartialQuery string
	// mergesByKey means that the merge combines rows with equal keys.
	mergesByKey bool
	// aggregatesSubquery means that the merge aggregates the groups of a subquery.
	aggregatesSubquery bool
	// expandsGroupingSets means that the merge computes grouping sets from copies of the partials' rows (see
	// groupby_sets.go). It may read the partials several times.
	expandsGroupingSets bool
	// hasSmallPartials means that each partial is small: it has a single row, or the partial query has a LIMIT.
	hasSmallPartials bool
	// sortTerms has the ORDER BY terms if the merge only sorts and limits. sortTermsForDisplay has the same terms with
	// the user's column names.
	sortTerms           []sortTerm
	sortTermsForDisplay string
	// limitOffset has the LIMIT and OFFSET of a merge that only sorts and limits.
	limitOffset logicalplan.ResultModifiers
}

// MayHaveLargePartials reports whether the partials of a PartialMerge can have as many rows as the input.
func (p *SplitPlan) MayHaveLargePartials() bool { return !p.hasSmallPartials }

// MaterializedQuery returns a variant of WholeQuery for a batch that runs on several threads. If the result consists of
// unordered groups, the variant materializes the result before returning it. This is faster, because DuckDB uses
// one thread fewer to finish the groups when it streams a result.
func (p *SplitPlan) MaterializedQuery() string {
	if !p.mergesByKey || p.hasOrderBy {
		return p.WholeQuery
	}
	return "WITH __groups AS MATERIALIZED (" + p.WholeQuery + ") " + wrapWithCasts("FROM __groups", p.ResultColumns, p.ResultColumns)
}

// QueryError is the error for an invalid query. Retrying can't help.
type QueryError struct {
	// Message is DuckDB's error message, or advice for the user.
	Message string
	// Position is the error's offset in the query, in bytes; -1 if unknown.
	Position int
	// Advice lists the alternatives to a query that a stream can't run. Message is then only the reason.
	Advice []string
}

// Error returns the message, without the advice.
func (e *QueryError) Error() string { return e.Message }

func queryErrorf(format string, args ...any) error {
	return &QueryError{Message: fmt.Sprintf(format, args...), Position: -1}
}

// credentialsPattern matches SQL that commonly contains secrets: CREATE SECRET, storage settings, connection strings,
// and URLs with a user or with parameters.
var credentialsPattern = regexp.MustCompile(`(?i)\bsecret\b[\w\s]*\(|\bs3_(secret|session)_|\bazure_storage_|\bpassword=|://[^\s']*(@|\?[\w-]+=)`)

// appendSourceLine appends the offending line of the query to the message, with a caret under the error. It hides the
// line if it may contain credentials, because errors end up in logs.
func (e *QueryError) appendSourceLine(query string) {
	start := strings.LastIndexByte(query[:e.Position], '\n') + 1
	line, _, _ := strings.Cut(query[start:], "\n")
	head := fmt.Sprintf("LINE %d: ", strings.Count(query[:start], "\n")+1)
	if credentialsPattern.MatchString(line) {
		e.Message += "\n\n" + head + "(hidden, since it may hold a secret)"
		return
	}
	caret := strings.Repeat(" ", len(head)+utf8.RuneCountInString(query[start:e.Position])) + "^"
	e.Message += fmt.Sprintf("\n\n%s%s\n%s", head, strings.ReplaceAll(line, "\t", " "), caret)
}

// splitter holds the state of planning one query.
type splitter struct {
	querier        Querier
	input          Input
	virtualColumns []*workpb.Column // the virtual columns that the query names
	columns        []*workpb.Column // the input's columns, followed by the virtual columns
	// mergesCompleteWindows means that the query is in a stream, and its merge always gets complete time windows.
	mergesCompleteWindows bool
	// hasBoundPlan means that checkReprintKeepsPlan has obtained a bound plan of the user's query.
	hasBoundPlan bool
	// relationsByName holds the tables of the query that Distribute is working on, keyed by lower-case name.
	relationsByName map[string]*Relation

	printCache memoCache[string]            // caches the results of printReplacingTables
	planCache  memoCache[*logicalplan.Plan] // caches bound plans, keyed by query text
}

// Split splits a user's query over input or batch into stages. It returns a *QueryError for a query that
// is wrong or not allowed.
func Split(ctx context.Context, q Querier, query string, in Input) (*SplitPlan, error) {
	sp := &splitter{querier: q, input: in}
	out, err := sp.analyzeAndSplit(ctx, query)
	return out, AnnotateErrorPosition(err, query)
}

// analyzeAndSplit checks a user's query, and plans it.
func (sp *splitter) analyzeAndSplit(ctx context.Context, query string) (*SplitPlan, error) {
	queries, err := sp.parseWithPivotQueries(ctx, query)
	if err != nil {
		return nil, err
	}

	inputs, batches, err := checkAndCountReads(queries, sp.input.OtherTables)
	switch {
	case err != nil:
		return nil, err
	case inputs == 0 && batches == 0 && !sp.input.IsAbsent:
		return nil, queryErrorf("the query reads no data: write FROM input (all of it) or FROM batch (each micro-batch)")
	case inputs > 0 && batches > 0:
		return nil, queryErrorf("the query reads both input and batch: write FROM input (all of it) or FROM batch (each micro-batch)")
	case batches > 0 && len(queries) > 1:
		return nil, queryErrorf("each batch would have different columns: write the values of the PIVOT, as in ON k IN ('a', 'b'), or let it read input (all records)")
	}
	if err := checkExpandedSize(queries); err != nil {
		return nil, err
	}

	traits := inferTraits(queries)
	volatile := volatileCalls(queries)

	// Inspect the trees first, because splitting modifies them. A query over unknown columns can't be bound, and so it
	// runs as written.
	var out *SplitPlan
	switch {
	case len(sp.input.Columns) > 0 || len(queries) > 1:
		out, err = sp.splitByRewriting(ctx, query, queries, inputs)
	case batches > 0:
		out = &SplitPlan{Kind: PerBatch, WholeQuery: query, Reason: readsBatchReason}
	default:
		out = oneBatchAsWritten(query, nil, "the columns are known only when the previous stage has ended (`columns` declares them)")
		out.LeadingRecordsNeeded, out.HasUnorderedLimit = leadingRecordsNeeded(queries[0].(node))
	}
	if m, ok := errors.AsType[misprintError](err); ok {
		out, err = sp.planWithoutRewriting(ctx, query, m)
	}
	if err != nil {
		return nil, err
	}

	if sp.input.IsAbsent {
		out.Kind = OneBatch
		out.Reason = protocol.SingleBatchReasonPrefix + "the query reads no table"
	}
	out.BatchColumns = sp.columns
	out.Traits = traits
	out.VolatileFunctions = volatile
	out.ReadsBatchTable = batches > 0
	return out, nil
}

// splitByRewriting plans a query by rewriting its parse trees, which it modifies. It returns a misprintError if DuckDB
// can't turn the trees back into correct SQL.
func (sp *splitter) splitByRewriting(ctx context.Context, query string, queries []any, inputs int) (out *SplitPlan, err error) {
	root := queries[len(queries)-1].(node)
	reprint, err := printQuery(ctx, sp.querier, root)
	if err != nil {
		return nil, err
	}
	if err := sp.resolveVirtualColumns(ctx, queries); err != nil {
		return nil, err
	}
	if err := sp.checkReprintKeepsPlan(ctx, root, query, reprint); err != nil {
		return nil, err
	}
	if err := sp.rewriteClockKeywords(ctx, root); err != nil {
		return nil, err
	}

	ordered := anyNode(queries, func(n node) bool { return len(listField(n, "orders")) > 0 })
	condition, err := sp.findFileCondition(ctx, queries, isInputTable, sp.isPerFileColumn)
	if err != nil {
		return nil, err
	}

	if len(queries) > 1 {
		out, err = sp.planDynamicPivot(ctx, queries)
	} else {
		out, err = sp.splitSingleStatement(ctx, query, root, inputs)
	}
	if err != nil {
		return nil, err
	}
	out.FileCondition = condition
	out.hasOrderBy = ordered
	return out, nil
}

// planWithoutRewriting plans a query whose parse tree DuckDB can't turn back into correct SQL. The query runs as the
// user wrote it. If it can't run without being rewritten, planWithoutRewriting returns a *QueryError.
func (sp *splitter) planWithoutRewriting(ctx context.Context, query string, m misprintError) (*SplitPlan, error) {
	root, err := parseQuery(ctx, sp.querier, query)
	if err != nil {
		return nil, err
	}
	needsRewriteError := func(what string) error {
		return queryErrorf("%v, and a query with %s must be rewritten before it can run: write that part in another way, or move it to a stage of its own", m, what)
	}
	switch {
	case anyNode(root, isDynamicPivotColumn):
		return nil, needsRewriteError("a PIVOT without a list of values")
	case anyNode(root, isHopOrSessionCall):
		return nil, needsRewriteError("sliding or session windows")
	}

	// Virtual columns require a rewrite. If the query binds only with them, report that instead of DuckDB's error.
	sp.setVirtualColumns(nil)
	written, err := sp.bindOriginalQuery(ctx, query)
	if err != nil {
		sp.setVirtualColumns(sp.mentionedVirtualColumns(root))
		if len(sp.virtualColumns) > 0 {
			if _, err = sp.bindOriginalQuery(ctx, query); err == nil {
				err = needsRewriteError("the column " + sp.virtualColumns[0].GetName())
			}
		}
		return nil, err
	}

	if anyNode(root, isTableNamed(batchTableName)) {
		return &SplitPlan{Kind: PerBatch, WholeQuery: query, ResultColumns: written, Reason: readsBatchReason}, nil
	}
	if sp.input.IsStream {
		return nil, needsRewriteError("a stream as its input")
	}
	return oneBatchAsWritten(query, written, "it runs as it is written, because "+m.Error()), nil
}

// splitSingleStatement plans a query that consists of a single statement.
func (sp *splitter) splitSingleStatement(ctx context.Context, query string, root node, inputs int) (*SplitPlan, error) {
	// Bind both the original text and the tree. Without virtual columns, they differ only if the tree was misprinted.
	written, bindErr := sp.bindOriginalQuery(ctx, query)
	result, err := sp.resultColumns(ctx, root, sp.columns)
	mustMatch := bindErr == nil && len(sp.virtualColumns) == 0 && ctx.Err() == nil
	switch {
	case mustMatch && (err != nil || !sameColumnTypes(result, written)):
		return nil, misprintError("its columns")
	case err != nil:
		return nil, cmp.Or(bindErr, err)
	}
	renamed := sp.restoreColumnNames(result, written)

	var groups *StreamGrouping
	hasTimeKey := anyNode(root, isHopOrSessionCall)
	switch {
	case sp.input.IsStream && inputs > 0:
		if err := sp.checkStreamQuery(ctx, root, inputs); err != nil {
			return nil, err
		}
		if hasTimeKey {
			return sp.splitHopOrSessionStream(ctx, root, result)
		}
		groups, err = sp.findStreamGrouping(ctx, root)
		sp.mergesCompleteWindows = groups != nil && groups.Window != nil
	case hasTimeKey:
		err = sp.expandHopsAndSessions(ctx, root)
	}
	if err != nil {
		return nil, err
	}

	whole, err := printQuery(ctx, sp.querier, renameInputToBatch(cloneNode(root)))
	if err != nil {
		return nil, err
	}
	tree := whole
	if renamed {
		whole = wrapWithCasts(whole, result, result)
	}
	out := &SplitPlan{
		Kind: PerBatch, Reason: readsBatchReason,
		WholeQuery: whole, ResultColumns: result, StreamGrouping: groups, rewritableSQL: tree,
	}
	out.OnlySelectsColumns = sp.onlySelectsColumns(root, format.ColumnNames(result))

	// A query over `batch` is complete now. A query over `input` must still be split.
	if inputs > 0 {
		err = out.applySplitResult(sp.split(ctx, root, inputs, result))
	}
	return out, err
}

const readsBatchReason = "the query reads batch: each micro-batch is processed independently"

// oneBatchAsWritten plans a query that runs unchanged, as one batch.
func oneBatchAsWritten(query string, result []*workpb.Column, reason string) *SplitPlan {
	return &SplitPlan{
		Kind: OneBatch, Reason: protocol.SingleBatchReasonPrefix + reason,
		WholeQuery: query, ResultColumns: result, SetupStatements: []string{createInputViewSQL},
	}
}

// createInputViewSQL makes a query's only batch available under the name `input`.
const createInputViewSQL = "CREATE OR REPLACE TEMP VIEW input AS FROM batch"
