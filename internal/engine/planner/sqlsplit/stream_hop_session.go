package sqlsplit

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/millrace/millrace/internal/engine/planner/logicalplan"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file plans a stream's query that groups by hopping windows or sessions (see hop_session.go). The query is cut
// into a records query and a plain GROUP BY over it. That GROUP BY is split into partials and a merge as usual, and the
// assignment of windows is then added to the partial query. Sessions are also assigned again whenever partials are
// combined, because a later record can extend a session or connect two.

// windowClosingColumn is the name of the partials' last column, from which the stream determines when a partial's
// window closes. For a hopping window, the column holds the window's start. For a session, it holds the last second in
// which a record could still join the session. That value is final only after CombineQuery has run over all partials.
const windowClosingColumn = "__closing"

// truncateToSecondExpr returns an SQL expression that rounds a time in microseconds down to a whole second.
func truncateToSecondExpr(micros string) string {
	return fmt.Sprintf("epoch_us(date_trunc('second', make_timestamp(%s)))", micros)
}

// splitHopOrSessionStream plans a query that reads a stream and groups by hopping windows or sessions.
func (sp *splitter) splitHopOrSessionStream(ctx context.Context, root node, result []*workpb.Column) (*SplitPlan, error) {
	finite := cloneNode(root)
	point, err := sp.findSplitPoint(ctx, root, nil)
	if err != nil || !anyNode(point.selectNode, isHopOrSessionCall) {
		return nil, queryErrorf("in a stream, only the first GROUP BY can have %s or %s: before it, only filter, project and join with tables", hoppingWindowFunc, sessionWindowFunc)
	}
	grouping, err := sp.extractRecordsQuery(ctx, point)
	if err != nil {
		return nil, err
	}
	point.removeAbsorbedCTEs(root)
	if err := checkNoHopOrSessionCalls([]any{root, grouping.recordsQuery}); err != nil {
		return nil, err
	}
	if point.plan.HasCollation() {
		return nil, queryErrorf("%v: use a function such as lower()", logicalplan.ErrCollation)
	}

	// The rest of the query must treat each window separately, because the stream outputs windows as they close.
	columns, err := sp.resultColumns(ctx, grouping.recordsQuery, sp.columns)
	if err != nil {
		return nil, err
	}
	rest := &splitter{querier: sp.querier, input: Input{Columns: columns, OtherTables: sp.input.OtherTables}, columns: columns}
	identifiers := rest.findWindowIdentifiers(ctx, root, windowStartColumn, grouping.sampleWindowStartExpr())
	keyed, err := rest.checkPartitionedByKey(ctx, root, identifiers...)
	switch {
	case grouping.functionName == sessionWindowFunc && (err != nil || keyed.DependsOnOtherGroups):
		return nil, queryErrorf("a stream writes each session when it ends, so it can't rank, limit or group sessions: do that in a second job, or in the database")
	case err != nil:
		return nil, crossWindowError(err)
	}

	w, err := sp.buildHopOrSessionWindow(ctx, grouping)
	if err != nil {
		return nil, err
	}
	out, keys, err := rest.splitOrPassThrough(ctx, root, result, grouping.keyColumns)
	if err != nil {
		return nil, err
	}

	// No result column identifies a session's window, because sessions with the same start can close at different
	// times.
	w.KeyedQueryInfo = keyed
	if grouping.functionName == sessionWindowFunc {
		w.KeyResultColumns = nil
	}
	if err := sp.expandHopsAndSessions(ctx, finite); err != nil {
		return nil, err
	}
	out.finiteSQL, err = printQuery(ctx, sp.querier, renameInputToBatch(finite))
	if err != nil {
		return nil, err
	}
	out.ResultColumns = result
	out.StreamGrouping = &StreamGrouping{KeyColumnCount: len(keys), Window: w}
	return out, sp.addWindowAssignment(ctx, grouping, out, keys)
}

// buildHopOrSessionWindow returns the TimeWindow that a stream needs to close the hopping windows or sessions of t.
func (sp *splitter) buildHopOrSessionWindow(ctx context.Context, grouping *hopOrSessionGrouping) (*TimeWindow, error) {
	times := cloneNode(grouping.recordsQuery)
	times["select_list"] = []any{grouping.timeExpr}
	time := sp.traceFirstColumn(ctx, times)
	if time == nil {
		return nil, cmp.Or(ctx.Err(), queryErrorf("in a stream, the time of %s must come from the input's own columns: compute it in an earlier stage", grouping.functionName))
	}

	texts, err := printExpressions(ctx, sp.querier, []node{time})
	if err != nil {
		return nil, err
	}
	w := &TimeWindow{
		Kind:                   workpb.WindowKind_WINDOW_KIND_SESSION,
		EventTimeExpr:          ifFiniteExpr(texts[0], "epoch_us("+texts[0]+")"),
		PartialWindowStartExpr: windowClosingColumn,
	}

	// closingExpr maps a time to its closing position: the start of its oldest hopping window, or its second for a
	// session.
	closingExpr := truncateToSecondExpr
	if grouping.functionName == hoppingWindowFunc {
		w.Kind = workpb.WindowKind_WINDOW_KIND_HOPPING
		closingExpr = func(micros string) string {
			return fmt.Sprintf("epoch_us(%s) - %d", grouping.lastWindowStartExpr("make_timestamp("+micros+")"), grouping.sizeOrGapMicros-grouping.hopMicros)
		}
	}
	w.RecordWindowStartExpr = closingExpr(w.EventTimeExpr)
	w.StartOfTimeQuery = "SELECT CAST(" + closingExpr("CAST(? AS BIGINT)") + " AS VARCHAR)"
	w.IsTimeComputed = isComputedTime(time)
	w.TimeOrigin = sp.findEventTimeOrigin(ctx, w.EventTimeExpr)
	return w, nil
}

// splitOrPassThrough splits a query that groups by the first columns of `input` into a partial query and a merge. If
// the aggregates can't be split, the partial query passes on the records unchanged, and the merge does all the work. It
// also returns the names of the key columns in the partials.
func (sp *splitter) splitOrPassThrough(
	ctx context.Context, root node, result []*workpb.Column, keys []string,
) (*SplitPlan, []string, error) {
	out, err := sp.split(ctx, cloneNode(root), 1, result)
	why, passesThrough := errors.AsType[unsplittableError](err)
	if !passesThrough {
		var renamed []string
		for i := range keys {
			renamed = append(renamed, keyColumnName(i))
		}
		return out, renamed, err
	}

	wire, err := withWireTypes(sp.columns)
	if err != nil {
		return nil, nil, queryErrorf("%v", err)
	}
	out = &SplitPlan{
		Kind: PartialMerge, Reason: string(why),
		PartialColumns: wire, PartialQuery: "SELECT " + castSelectList(sp.columns, wire) + " FROM batch",
	}
	out.MergeQuery, err = sp.buildMergeQuery(ctx, root, sp.columns, result)
	if err != nil {
		return out, keys, err
	}
	out.MergeQuery, err = sp.substituteInput(ctx, out.MergeQuery, "SELECT "+castSelectList(wire, sp.columns)+" FROM batch")
	return out, keys, err
}

// addWindowAssignment extends the partial and combine queries in out, so that they assign rows to windows. The partial
// query then reads the stream's input. Hopping windows are assigned after the partial aggregation, so that each
// record is aggregated only once.
func (sp *splitter) addWindowAssignment(ctx context.Context, grouping *hopOrSessionGrouping, out *SplitPlan, keys []string) error {
	records, err := printQuery(ctx, sp.querier, renameInputToBatch(grouping.recordsQuery))
	if err != nil {
		return err
	}

	name := out.StreamGrouping.Window.PartialWindowStartExpr
	value := "epoch_us(" + keys[0] + ")"
	if grouping.functionName == hoppingWindowFunc {
		out.PartialQuery = grouping.assignWindowsQuery(out.PartialQuery, keys)
	} else {
		value = truncateToSecondExpr(keys[1] + " - 1")
		records = grouping.assignWindowsQuery(records, grouping.keyColumns)
		combine := cmp.Or(out.CombineQuery, "SELECT * EXCLUDE ("+name+") FROM batch")
		out.CombineQuery, err = sp.substituteInput(ctx, combine, grouping.assignWindowsQuery("FROM batch", keys))
		if err != nil {
			return err
		}
	}

	withWindow := func(query string) string { return fmt.Sprintf("SELECT *, %s AS %s FROM (%s)", value, name, query) }
	if out.CombineQuery != "" {
		out.CombineQuery = withWindow(out.CombineQuery)
	}
	out.PartialColumns = append(slices.Clone(out.PartialColumns), &workpb.Column{Name: name, Type: "BIGINT"})
	out.PartialQuery, err = sp.substituteInput(ctx, withWindow(out.PartialQuery), records)
	return err
}

// substituteInput returns the outer query with its table `input` or `batch` replaced by the inner query.
func (sp *splitter) substituteInput(ctx context.Context, outer, inner string) (string, error) {
	root, err := parseQuery(ctx, sp.querier, outer)
	if err != nil {
		return "", err
	}
	return sp.printReplacingTables(ctx, root, func(_ int, table node) string {
		if isInputTable(table) {
			return "(" + inner + ")"
		}
		return ""
	})
}
