package sqlsplit

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/engine/planner/logicalplan"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A stream has no end, so it can run a GROUP BY in only two ways. If a grouping key is a time window, the stream
// outputs each window once it has closed. Otherwise the stream keeps a running total for each group. This file decides
// which applies. It looks for time buckets among the query's expressions, and accepts one as the window if the bound
// plan shows that the query never combines records from different buckets.

// StreamGrouping describes a query that a stream can compute group by group, or window by window.
type StreamGrouping struct {
	// KeyColumnCount is the number of leading columns that identify a partial's group.
	KeyColumnCount int
	// Window describes the grouping key that is a time window, and so increases with the records' time. It is nil
	// if there is no such key.
	Window *TimeWindow
}

// TimeWindow describes a grouping key that is a time window, such as time_bucket(INTERVAL '10 s', ts). Times are in
// microseconds since 1970.
type TimeWindow struct {
	// Kind says how records are assigned to windows. If a time is in several hopping windows, the fields
	// RecordWindowStartExpr and StartOfTimeQuery refer to the oldest of these windows.
	Kind workpb.WindowKind
	// EventTimeExpr and RecordWindowStartExpr are expressions over `batch` for a record's time and for the start of its
	// window.
	EventTimeExpr, RecordWindowStartExpr string
	// IsTimeComputed means that the time is computed rather than read from a column. Evaluating those expressions may
	// then fail for a record, and SQL's TRY can catch the error.
	IsTimeComputed bool
	// TimeOrigin says at which of the stream's stages the records' time is first available. If an earlier stage has
	// already computed the window, the exact time is available only there, and EventTimeExpr is just the window's
	// start.
	TimeOrigin EventTimeOrigin
	// PartialWindowStartExpr is an expression that computes the window's start from the columns of a partial. It is
	// empty if the query doesn't compute partial aggregates by window.
	PartialWindowStartExpr string
	// StartOfTimeQuery is a query that takes a time as its parameter, and returns the start of that time's window.
	StartOfTimeQuery string
	// ReadsClock means that StartOfTimeQuery calls a clock function, so its result depends on when the
	// job was planned.
	ReadsClock bool
	// KeyedQueryInfo says what the query does within a window.
	logicalplan.KeyedQueryInfo
}

// checkStreamQuery rejects a stream's query that reads input twice, or that has a subquery which must run only once.
func (sp *splitter) checkStreamQuery(ctx context.Context, root node, inputs int) error {
	plan, err := sp.boundPlan(ctx, root)
	if inputs > 1 || err == nil && plan.ScansTableRepeatedly(inputTableIndex(root)) {
		return streamReadTwiceError(root)
	}
	if err != nil {
		return ctx.Err()
	}
	if err := plan.CheckArbitrarySplit(inputTableIndex(root)); errors.Is(err, logicalplan.ErrNondeterministic) {
		return queryErrorf("%v, and a stream can't compute a subquery only once: save the subquery's result in a file, and read that", err)
	}
	return nil
}

// findStreamGrouping describes how a stream can compute a query group by group, or window by window. It returns nil if
// the query doesn't group, or if an output row may depend on all records.
func (sp *splitter) findStreamGrouping(ctx context.Context, root node) (*StreamGrouping, error) {
	plan, err := sp.boundPlan(ctx, root)
	if err != nil || plan.CheckArbitrarySplit(inputTableIndex(root)) == nil {
		return nil, ctx.Err()
	}
	if slices.ContainsFunc(slices.Concat(childNodes(root, "select_list"), childNodes(root, "group_expressions")), isCurrentTimeBucket) {
		return nil, queryErrorf("a stream can't group by now(), because a replay would count records in other windows: " +
			"use a time in the records, such as kafka_time, or add now() as a column in a first job and group in a second")
	}

	var keys []node
	var keysQuery node // a query that selects the keys of the innermost GROUP BY
	s, err := sp.findSplitPoint(ctx, root, plan)
	if err == nil && s.boundSelect.AggregateInput != nil {
		g, err := sp.newGroupBySplitter(ctx, s)
		if err != nil {
			return nil, ctx.Err()
		}
		keys = g.keys
		keysQuery = g.selectFromSource(g.keys)
	}

	// Take the first candidate window that all of the query respects. If the innermost GROUP BY has a window that a
	// later clause violates, remember that as the error to report.
	var refused error
	for _, c := range sp.findWindowCandidates(ctx, sp.candidateKeyExprs(root)) {
		start := sp.partialWindowStartExpr(ctx, keysQuery, c.identifiers)
		var identifierExprs []node
		for _, l := range c.identifiers {
			identifierExprs = append(identifierExprs, l.expr)
		}
		keyed, err := sp.checkPartitionedByKey(ctx, root, identifierExprs...)
		if err != nil && start != "" {
			refused = crossWindowError(err)
		}
		if err == nil && keyed.GroupingCount > 0 {
			c.PartialWindowStartExpr = start
			c.KeyedQueryInfo = keyed
			return &StreamGrouping{KeyColumnCount: len(keys), Window: c.TimeWindow}, ctx.Err()
		}
	}

	// Without a window, only the outermost SELECT can keep running totals, and only if its groups are independent.
	if keysQuery == nil || !s.isRoot || combinesGroups(s.boundSelect) {
		return nil, cmp.Or(ctx.Err(), refused)
	}
	return &StreamGrouping{KeyColumnCount: len(keys)}, ctx.Err()
}

// partialWindowStartExpr returns the expression for TimeWindow.PartialWindowStartExpr, or "" if none of the window
// identifiers is a grouping key. The ofKeys argument is a query that selects the partials' keys, and may be nil.
func (sp *splitter) partialWindowStartExpr(ctx context.Context, ofKeys node, identifiers []windowIdentifier) string {
	if len(listField(ofKeys, "select_list")) == 0 {
		return ""
	}
	for _, l := range identifiers {
		if keyed, err := sp.checkPartitionedByKey(ctx, ofKeys, l.expr); err == nil && len(keyed.KeyResultColumns) > 0 {
			return l.toStartExpr(quoteName(keyColumnName(keyed.KeyResultColumns[0])))
		}
	}
	return ""
}

// windowCandidate is a time bucket that may serve as a query's window. It includes the expressions by which the query
// identifies the bucket.
type windowCandidate struct {
	*TimeWindow
	identifiers []windowIdentifier
}

// findWindowCandidates returns the time windows that the given expressions identify. The expressions must be in terms
// of the input's columns. Windows that are written as direct calls of time_bucket or date_trunc come first.
func (sp *splitter) findWindowCandidates(ctx context.Context, terms []node) (found []*windowCandidate) {
	plain := slices.DeleteFunc(slices.Clone(terms), func(e node) bool { return !isColumnTimeBucket(e) })
	for _, e := range append(plain, slices.DeleteFunc(slices.Clone(terms), isColumnTimeBucket)...) {
		w, start := sp.windowIdentifiedBy(ctx, e)
		if w == nil {
			continue
		}
		at := slices.IndexFunc(found, func(c *windowCandidate) bool {
			return c.StartOfTimeQuery == w.StartOfTimeQuery && c.HasSameEventTime(w)
		})
		if at < 0 {
			at = len(found)
			found = append(found, &windowCandidate{TimeWindow: w})
		}
		found[at].identifiers = append(found[at].identifiers, windowIdentifier{e, start})
	}
	return found
}

// HasSameEventTime reports whether two windows of a stream are known to be based on the same time expression.
func (w *TimeWindow) HasSameEventTime(other *TimeWindow) bool {
	return w.TimeOrigin.StageIndex == other.TimeOrigin.StageIndex && w.TimeOrigin.TimeExpr == other.TimeOrigin.TimeExpr
}

// windowIdentifiedBy checks whether e, an expression over the input, identifies a time window. If so, it returns the
// window, and a function that recomputes the window's start from the value of e. Otherwise the window is nil.
func (sp *splitter) windowIdentifiedBy(ctx context.Context, e node) (*TimeWindow, func(string) string) {
	if bucket := innermostOperand(e); isColumnTimeBucket(bucket) && hasOneValuePerRecord(bucket) {
		w, samples := sp.windowFromBucketCall(ctx, bucket)
		if start := sp.invertToWindowStart(ctx, e, samples); start != nil {
			return w, start
		}
		return nil, nil
	}

	// An earlier stage may have computed the bucket. Trace e back through that stage and search there. This stage then
	// sees only the window's start, so the watermark must come from the earlier stage.
	if nodeClass(innermostOperand(e)) != "COLUMN_REF" || !slices.ContainsFunc(sp.input.UpstreamStages, mentionsTimeBucket) {
		return nil, nil
	}

	before, query := sp.previousStage(ctx)
	texts, err := printExpressions(ctx, sp.querier, []node{e})
	if before == nil || err != nil {
		return nil, nil
	}
	e = before.traceThroughQuery(ctx, query, e)
	if e == nil {
		return nil, nil
	}
	w, start := before.windowIdentifiedBy(ctx, e)
	if w != nil {
		w.RecordWindowStartExpr = start("(" + texts[0] + ")")
		w.EventTimeExpr = w.RecordWindowStartExpr
		w.IsTimeComputed = false
		w.TimeOrigin.MustComputeWatermark = true
		w.TimeOrigin.IsTimeLost = true
	}
	return w, start
}

// hasOneValuePerRecord reports whether an expression can be evaluated on its own, and gives the value that the query sees.
func hasOneValuePerRecord(e node) bool {
	return !anyNode(e, func(n node) bool { return isVolatile(n) || functionName(n) == "unnest" })
}

// checkPartitionedByKey returns an error if a query combines records with different keys. The key arguments are
// expressions over `input` that are equivalent spellings of the key.
func (sp *splitter) checkPartitionedByKey(ctx context.Context, query node, key ...node) (logicalplan.KeyedQueryInfo, error) {
	ofKey, err := sp.boundPlan(ctx, selectNode(toAnySlice(key), tableRef(batchTableName, "")))
	if err != nil {
		return logicalplan.KeyedQueryInfo{}, err
	}
	plan, err := sp.boundPlan(ctx, query)
	if err != nil {
		return logicalplan.KeyedQueryInfo{}, err
	}
	return plan.CheckKeyedBy(inputTableIndex(query), ofKey)
}

// AnalyzePerWindow analyzes a query that a stream runs on complete windows, after the stage that forms them. The window
// argument names the input columns that each identify a row's window. It returns a *QueryError if the query
// combines rows from several windows.
func (p *SplitPlan) AnalyzePerWindow(ctx context.Context, q Querier, window []string) (logicalplan.KeyedQueryInfo, error) {
	root, err := parseQuery(ctx, q, p.rewritableSQL)
	// p.rewritableSQL is empty for a query that can't be rewritten, such as a query with a PIVOT or a time key.
	if err != nil {
		return logicalplan.KeyedQueryInfo{}, queryErrorf("in a stream, a stage after a GROUP BY can't have PIVOT, %s or %s: do that in a second job", hoppingWindowFunc, sessionWindowFunc)
	}
	sp := &splitter{querier: q, columns: p.BatchColumns}
	var identifiers []node
	for _, name := range window {
		identifiers = append(identifiers, sp.findWindowIdentifiers(ctx, root, name, quoteName(timePlaceholderColumn))...)
	}
	keyed, err := sp.checkPartitionedByKey(ctx, root, identifiers...)
	if err != nil {
		return keyed, crossWindowError(err)
	}
	return keyed, nil
}

// combinesGroups reports whether an output row of an aggregating SELECT may depend on more than one group, as with
// LIMIT or a window function.
func combinesGroups(s *logicalplan.Select) bool {
	m, err := s.Modifiers()
	limited := err != nil || m.Limit >= 0 || m.Offset >= 0
	return limited || m.Distinct || s.HasWindowFunction || s.HasGroupingSets()
}

// microsConversion has the expressions that convert a time type to microseconds and back.
type microsConversion struct{ toMicrosFormat, fromMicrosFormat string }

var microsConversionByType = map[string]microsConversion{
	"TIMESTAMP":                {"epoch_us(%s)", "make_timestamp(%s)"},
	"TIMESTAMP_S":              {"epoch_us(CAST(%s AS TIMESTAMP))", "make_timestamp(%s)"},
	"TIMESTAMP_MS":             {"epoch_us(CAST(%s AS TIMESTAMP))", "make_timestamp(%s)"},
	"TIMESTAMP_NS":             {"epoch_us(CAST(%s AS TIMESTAMP))", "make_timestamp(%s)"},
	"TIMESTAMP WITH TIME ZONE": {"epoch_us(%s)", "to_timestamp(%s / 1000000.0)"},
	"DATE":                     {"epoch_us(CAST(%s AS TIMESTAMP))", "CAST(make_timestamp(%s) AS DATE)"},
}

// windowFromBucketCall returns the TimeWindow for a call of time_bucket or date_trunc over `input`. It also returns the
// sample windows on which window identifiers are tested. The TimeWindow is nil if the call doesn't take and return a
// time.
func (sp *splitter) windowFromBucketCall(ctx context.Context, key node) (*TimeWindow, sampleWindows) {
	time := childNodes(key, "children")[bucketTimeArgIndex]
	types, err := sp.resultColumns(ctx, selectNode([]any{time, key}, tableRef(batchTableName, "")), sp.columns)
	if err != nil {
		return nil, sampleWindows{}
	}

	over := cloneNode(key)
	listField(over, "children")[bucketTimeArgIndex] = columnRef(timePlaceholderColumn)
	texts, err := printExpressions(ctx, sp.querier, []node{time, over, key})
	from, takesTime := microsConversionByType[types[0].GetType()]
	to, returnsTime := microsConversionByType[types[1].GetType()]
	if err != nil || !takesTime || !returnsTime {
		return nil, sampleWindows{}
	}

	timeSQL := texts[0]
	placeholderBucketSQL := texts[1]
	bucketSQL := texts[2]
	w := &TimeWindow{
		EventTimeExpr:         ifFiniteExpr(timeSQL, fmt.Sprintf(from.toMicrosFormat, timeSQL)),
		RecordWindowStartExpr: ifFiniteExpr(timeSQL, fmt.Sprintf(to.toMicrosFormat, bucketSQL)),
		StartOfTimeQuery: fmt.Sprintf("SELECT CAST(%s AS VARCHAR) FROM (SELECT %s AS %s)",
			fmt.Sprintf(to.toMicrosFormat, placeholderBucketSQL),
			fmt.Sprintf(from.fromMicrosFormat, "CAST(? AS BIGINT)"), timePlaceholderColumn),
		ReadsClock:     anyNode(over, mayReadClock),
		IsTimeComputed: isComputedTime(time),
	}
	w.TimeOrigin = sp.findEventTimeOrigin(ctx, w.EventTimeExpr)
	return w, sampleWindows{types[0].GetType(), placeholderBucketSQL}
}

// isComputedTime reports whether a time expression is more than a column reference, and has no subquery. The result is
// the value for TimeWindow.IsTimeComputed.
func isComputedTime(time node) bool {
	return nodeClass(time) != "COLUMN_REF" && !anyNode(time, isClass("SUBQUERY"))
}

// ifFiniteExpr returns an SQL expression that equals value if the given time is finite, and is NULL otherwise.
func ifFiniteExpr(time, value string) string {
	return fmt.Sprintf("CASE WHEN isfinite(%s) THEN %s END", time, value)
}

// bucketTimeArgIndex is the index of the time among the arguments of time_bucket and date_trunc.
const bucketTimeArgIndex = 1

// isColumnTimeBucket reports whether n calls time_bucket or date_trunc, and only the time argument reads a column.
func isColumnTimeBucket(n node) bool {
	for i, argument := range childNodes(n, "children") {
		if anyOutsideSubqueries(argument, isClass("COLUMN_REF")) != (i == bucketTimeArgIndex) {
			return false
		}
	}
	return isTimeBucketCall(n)
}

// isCurrentTimeBucket reports whether n buckets the current time rather than a column, as in date_trunc('minute',
// now()).
func isCurrentTimeBucket(n node) bool {
	return isTimeBucketCall(n) && anyNode(n, isClockCall) && !anyNode(n, isClass("COLUMN_REF"))
}

var timeBucketFunctions = []string{"time_bucket", "date_trunc", "datetrunc"}

func isTimeBucketCall(n node) bool {
	return len(listField(n, "children")) > bucketTimeArgIndex && slices.Contains(timeBucketFunctions, functionName(n))
}

// mentionsTimeBucket reports whether a stage's query mentions a bucket function. This cheap test lets most stages skip
// the search for a window.
func mentionsTimeBucket(p UpstreamStage) bool {
	return slices.ContainsFunc(timeBucketFunctions, func(name string) bool { return strings.Contains(foldCase(p.Query), name) })
}
