package sqlsplit

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/planner/logicalplan"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file chooses how a query over `input` runs, which is its Kind. If every row of the result depends on only one
// record, the query runs unchanged over each batch. Otherwise the innermost SELECT that combines rows (split_point.go)
// is split into a partial query and a merge, by groupby.go if it aggregates and by non_aggregate.go if it doesn't.
// Whatever surrounds that SELECT becomes part of the merge. If any step fails, the query runs as one batch.

// split returns the plan of a query that reads `input`, and modifies root. The argument inputs is the number of
// references to that table. It returns an unsplittableError if the query must run as one batch.
func (sp *splitter) split(ctx context.Context, root node, inputs int, result []*workpb.Column) (*SplitPlan, error) {
	if inputs > 1 {
		return nil, unsplittableError("the query reads input more than once")
	}
	if byKeys, plain := sp.isSimpleAggregation(root); plain {
		return sp.deferredSplitPlan(byKeys), nil
	}

	plan, err := sp.boundPlan(ctx, root)
	switch input := inputTableIndex(root); {
	case err != nil:
		plan = nil // continue without the plan, because a subquery may still be splittable
	case !plan.ScansTable(input):
		return nil, toUnsplittableError(logicalplan.ErrTableNotScanned)
	case plan.CheckArbitrarySplit(input) == nil:
		return &SplitPlan{Kind: PerBatch, Reason: "rows are filtered and projected: each batch is processed independently, in source order"}, nil
	}

	point, err := sp.findSplitPoint(ctx, root, plan)
	if err != nil {
		return nil, err
	}
	columns := result
	if !point.isRoot {
		if columns, err = sp.resultColumns(ctx, point.standaloneQuery(), sp.columns); err != nil {
			return nil, unsplittableError("its SELECT over input can't stand alone")
		}
		if err := sp.checkNoUntypedNulls(ctx, point.standaloneQuery(), columns); err != nil {
			return nil, err
		}
	}

	splitSelect := sp.splitNonAggregate
	if point.boundSelect.AggregateInput != nil {
		if sp.input.DeferPartials {
			return sp.deferredSplitPlan(point.boundSelect.GroupingKeyCount() > 0), nil
		}
		splitSelect = sp.splitGroupBy
	} else if sp.input.DeferPartials && isSimpleSort(point, columns) {
		return sp.deferredSplitPlan(false), nil
	}
	parts, err := splitSelect(ctx, point, columns)
	if err != nil {
		return nil, err
	}

	// splitSelect has replaced the SELECT in the tree, so root is now the merge.
	point.removeAbsorbedCTEs(root)
	parts.Kind = PartialMerge
	parts.MergeQuery, err = sp.buildMergeQuery(ctx, root, parts.PartialColumns, result)
	if err != nil || parts.CombineQuery == "" {
		return parts, err
	}
	return parts, sp.checkResultTypes(ctx, parts.CombineQuery, parts.PartialColumns, parts.PartialColumns)
}

// applySplitResult copies the results of split into p. If split found the query unsplittable, p runs as one batch.
func (p *SplitPlan) applySplitResult(parts *SplitPlan, err error) error {
	if why, ok := errors.AsType[unsplittableError](err); ok {
		parts = &SplitPlan{Kind: OneBatch, Reason: protocol.SingleBatchReasonPrefix + string(why)}
	} else if err != nil {
		return err
	}

	p.Kind = parts.Kind
	p.Reason = parts.Reason
	p.deferredSplitter = parts.deferredSplitter
	p.mergeInfo = parts.mergeInfo
	p.PartialQuery = parts.PartialQuery
	p.PartialColumns = parts.PartialColumns
	p.CombineQuery = parts.CombineQuery
	p.MergeQuery = parts.MergeQuery
	p.LeadingRowLimit = parts.LeadingRowLimit
	return nil
}

// WithPartials completes a SplitPlan that was made with Input.DeferPartials, and returns a copy that has the missing
// queries. If the query turns out to be unsplittable, the copy's Kind is OneBatch.
func (p *SplitPlan) WithPartials(ctx context.Context, q Querier) (*SplitPlan, error) {
	if p.deferredSplitter == nil {
		return p, nil
	}
	root, err := parseQuery(ctx, q, p.rewritableSQL)
	if err != nil {
		return nil, err
	}

	// Work on copies, because a Cache may have handed the originals to other callers.
	sp := *p.deferredSplitter
	out := *p
	sp.querier = q
	sp.input.DeferPartials = false
	err = out.applySplitResult(sp.split(ctx, root, 1, p.ResultColumns))
	return &out, err
}

// parseMerge parses the SQL of a merge query. It returns an unsplittableError if DuckDB can't parse it.
func (sp *splitter) parseMerge(ctx context.Context, merge string) (node, error) {
	n, err := parseQuery(ctx, sp.querier, merge)
	if err != nil {
		return nil, cmp.Or(ctx.Err(), error(unsplittableError("its merge can't be written: "+err.Error())))
	}
	return n, nil
}

// checkResultTypes checks that a generated query has the wanted types.
func (sp *splitter) checkResultTypes(ctx context.Context, query string, inputColumns, want []*workpb.Column) error {
	got, err := sp.resultColumnsOfSQL(ctx, query, inputColumns)
	if err != nil {
		return unsplittableError("its parts do not bind: " + err.Error())
	}
	if !sameColumnTypes(got, want) {
		return unsplittableError("its parts do not keep the types")
	}
	return nil
}

// buildMergeQuery returns the SQL of the merge query. If the merge's columns differ from the wanted result in name or
// type, it renames and casts them.
func (sp *splitter) buildMergeQuery(ctx context.Context, root node, inputColumns, result []*workpb.Column) (string, error) {
	query, err := printQuery(ctx, sp.querier, root)
	if err != nil {
		return "", err
	}

	got, err := sp.resultColumns(ctx, root, inputColumns)
	switch {
	case err != nil:
		return "", unsplittableError("its merge does not bind: " + err.Error())
	case len(got) != len(result):
		return "", unsplittableError("its merge does not keep the columns")
	case sameColumnTypes(got, result) && sameColumnNames(got, result):
		return query, nil
	}
	query = wrapWithCasts(query, got, result)
	return query, sp.checkResultTypes(ctx, query, inputColumns, result)
}

func sameColumnNames(a, b []*workpb.Column) bool {
	return slices.EqualFunc(a, b, func(a, b *workpb.Column) bool { return a.GetName() == b.GetName() })
}
