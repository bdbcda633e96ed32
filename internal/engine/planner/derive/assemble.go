package derive

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/planner/bound"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// split derives the stages of a query that reads `input`. It returns an unsplittable error if the query must run
// as one batch.
func (d *deriver) split(ctx context.Context, root node, inputs int, result []*workpb.Column) (*Derivation, error) {
	if inputs > 1 {
		return nil, unsplittable("the query reads input more than once")
	}
	if byKeys, plain := d.aggregatesPlainly(root); plain {
		return d.postpone(byKeys), nil
	}
	plan, err := d.boundPlan(ctx, root)
	switch input := inputNumber(root); {
	case err != nil:
		plan = nil // continue without the plan, because a subquery may still be splittable
	case !plan.Reads(input):
		return nil, because(bound.ErrUnread)
	case plan.CheckSplit(input) == nil:
		return &Derivation{Kind: Direct, Reason: "rows are filtered and projected: each batch is processed independently, in source order"}, nil
	}
	s, err := d.findSpot(ctx, root, plan)
	if err != nil {
		return nil, err
	}
	columns := result
	if !s.root {
		if columns, err = d.describe(ctx, s.alone(), d.columns); err != nil {
			return nil, unsplittable("its SELECT over input can't stand alone")
		}
		if err := d.checkTyped(ctx, s.alone(), columns); err != nil {
			return nil, err
		}
	}
	splitSelect := d.splitRows
	if s.bound.Records != nil {
		if d.in.NoPartials {
			return d.postpone(s.bound.Keys() > 0), nil
		}
		splitSelect = d.splitGroups
	} else if d.in.NoPartials && sortsPlainly(s, columns) {
		return d.postpone(false), nil
	}
	parts, err := splitSelect(ctx, s, columns)
	if err != nil {
		return nil, err
	}
	s.forget(root)
	parts.Merge, err = d.mergeQuery(ctx, root, parts.PartialColumns, result)
	if err == nil && parts.Combine != "" {
		err = d.verify(ctx, parts.Combine, parts.PartialColumns, parts.PartialColumns)
	}
	parts.Kind = PartialMerge
	return parts, err
}

// adopt copies the result of split into the derivation. If split found the query unsplittable, adopt sets the
// derivation to run as one batch.
func (of *Derivation) adopt(parts *Derivation, err error) error {
	if why, ok := errors.AsType[unsplittable](err); ok {
		parts = &Derivation{Kind: One, Reason: protocol.OneBatchLabel + string(why)}
	} else if err != nil {
		return err
	}
	of.Kind = parts.Kind
	of.Reason = parts.Reason
	of.postponed = parts.postponed
	of.merging = parts.merging
	of.Partial = parts.Partial
	of.PartialColumns = parts.PartialColumns
	of.Combine = parts.Combine
	of.Merge = parts.Merge
	of.PrefixLimit = parts.PrefixLimit
	return nil
}

// WithPartials completes a derivation that was made with Table.NoPartials, and returns a copy that has the missing
// queries. If the query turns out to be unsplittable, the copy's Kind is One.
func (of *Derivation) WithPartials(ctx context.Context, q Querier) (*Derivation, error) {
	if of.postponed == nil {
		return of, nil
	}
	root, err := parseOne(ctx, q, of.tree)
	if err != nil {
		return nil, err
	}
	// Work on copies, because a Memo may have handed the originals to other callers.
	d := *of.postponed
	out := *of
	d.q = q
	d.in.NoPartials = false
	err = out.adopt(d.split(ctx, root, 1, of.ResultColumns))
	return &out, err
}

// parseMerge parses the SQL of a merge query. It returns an unsplittable error if DuckDB can't parse it.
func (d *deriver) parseMerge(ctx context.Context, merge string) (node, error) {
	n, err := parseOne(ctx, d.q, merge)
	if err != nil {
		return nil, cmp.Or(ctx.Err(), error(unsplittable("its merge can't be written: "+err.Error())))
	}
	return n, nil
}

// verify checks that a derived query has the wanted types.
func (d *deriver) verify(ctx context.Context, query string, over, want []*workpb.Column) error {
	got, err := d.describeText(ctx, query, over)
	if err != nil {
		return unsplittable("its parts do not bind: " + err.Error())
	}
	if !sameTypes(got, want) {
		return unsplittable("its parts do not keep the types")
	}
	return nil
}

// mergeQuery returns the SQL of the merge query. If the merge's columns differ from the wanted result in name or
// type, it renames and casts them.
func (d *deriver) mergeQuery(ctx context.Context, root node, over, result []*workpb.Column) (string, error) {
	query, err := printOne(ctx, d.q, root)
	if err != nil {
		return "", err
	}
	got, err := d.describe(ctx, root, over)
	switch {
	case err != nil:
		return "", unsplittable("its merge does not bind: " + err.Error())
	case len(got) != len(result):
		return "", unsplittable("its merge does not keep the columns")
	case sameTypes(got, result) && sameNames(got, result):
		return query, nil
	}
	query = cast(query, got, result)
	return query, d.verify(ctx, query, over, result)
}

func sameNames(a, b []*workpb.Column) bool {
	return slices.EqualFunc(a, b, func(a, b *workpb.Column) bool { return a.GetName() == b.GetName() })
}
