package derive

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/millrace/millrace/internal/engine/planner/bound"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// closingName is the name of the partials' last column, from which the stream determines when a partial's window
// closes. For a hopping window, the column holds the window's start. For a session, it holds the last second in
// which a record could still join the session. That value is final only after Combine has run over all partials.
const closingName = "__closing"

// secondOf returns an SQL expression that rounds a time in microseconds down to a whole second.
func secondOf(micros string) string {
	return fmt.Sprintf("epoch_us(date_trunc('second', make_timestamp(%s)))", micros)
}

// splitTimeKey derives a query that reads a stream and groups by hopping windows or sessions.
func (d *deriver) splitTimeKey(ctx context.Context, root node, result []*workpb.Column) (*Derivation, error) {
	s, err := d.findSpot(ctx, root, nil)
	if err != nil || !anywhere(s.target, isTimeKey) {
		return nil, refuse("in a stream, only the first GROUP BY can have %s or %s: before it, only filter, project and join with tables", hopKey, sessionKey)
	}
	t, err := d.cutRecords(ctx, s)
	if err != nil {
		return nil, err
	}
	s.forget(root)
	if err := refuseTimeKeys([]any{root, t.records}); err != nil {
		return nil, err
	}
	if s.plan.HasCollation() {
		return nil, refuse("%v: use a function such as lower()", bound.ErrCollation)
	}
	columns, err := d.describe(ctx, t.records, d.columns)
	if err != nil {
		return nil, err
	}
	rest := &deriver{q: d.q, in: Table{Columns: columns, Others: d.in.Others}, columns: columns}
	keyed, err := rest.keyedBy(ctx, root, rest.labelsOf(ctx, root, startName, t.sampleStart())...)
	switch {
	case t.name == sessionKey && (err != nil || keyed.Ranks):
		return nil, refuse("a stream writes each session when it ends, so it can't rank, limit or group sessions: do that in a second job, or in the database")
	case err != nil:
		return nil, refuseAcrossWindows(err)
	}
	w, err := d.timeWindow(ctx, t)
	if err != nil {
		return nil, err
	}
	out, keys, err := rest.splitOrKeep(ctx, root, result, t.keys)
	if err != nil {
		return nil, err
	}
	// No result column identifies a session's window, because sessions with the same start can close at different
	// times.
	w.Keyed = keyed
	if t.name == sessionKey {
		w.Columns = nil
	}
	out.ResultColumns = result
	out.Groups = &Groups{Keys: len(keys), Window: w}
	return out, d.assignPartials(ctx, t, out, keys)
}

// timeWindow returns the Window that a stream needs to close the hopping windows or sessions of t.
func (d *deriver) timeWindow(ctx context.Context, t *timeGroups) (*Window, error) {
	times := copyOf(t.records)
	times["select_list"] = []any{t.time}
	time := d.firstColumn(ctx, times)
	if time == nil {
		return nil, cmp.Or(ctx.Err(), refuse("in a stream, the time of %s must come from the input's own columns: compute it in an earlier stage", t.name))
	}
	texts, err := printExpressions(ctx, d.q, []node{time})
	if err != nil {
		return nil, err
	}
	w := &Window{Time: ifFinite(texts[0], "epoch_us("+texts[0]+")"), Start: closingName, Kind: workpb.WindowKind_WINDOW_KIND_SESSION}
	of := secondOf
	if t.name == hopKey {
		w.Kind = workpb.WindowKind_WINDOW_KIND_HOPPING
		of = func(micros string) string {
			return fmt.Sprintf("epoch_us(%s) - %d", t.newestStart("make_timestamp("+micros+")"), t.size-t.hop)
		}
	}
	w.In, w.Of = of(w.Time), "SELECT CAST("+of("CAST(? AS BIGINT)")+" AS VARCHAR)"
	w.Computed, w.First = isComputed(time), d.firstTime(ctx, w.Time)
	return w, nil
}

// splitOrKeep splits a query that groups by the first columns of `input` into a partial query and a merge. If the
// aggregates can't be split, the partial query passes on the records unchanged, and the merge does all the work.
// It also returns the names of the key columns in the partials.
func (d *deriver) splitOrKeep(ctx context.Context, root node, result []*workpb.Column, keys []string) (*Derivation, []string, error) {
	out, err := d.split(ctx, copyOf(root), 1, result)
	why, keeps := errors.AsType[unsplittable](err)
	if !keeps {
		var renamed []string
		for i := range keys {
			renamed = append(renamed, keyName(i))
		}
		return out, renamed, err
	}
	wire, err := wired(d.columns)
	if err != nil {
		return nil, nil, refuse("%v", err)
	}
	out = &Derivation{Kind: PartialMerge, Reason: string(why), PartialColumns: wire, Partial: "SELECT " + castList(d.columns, wire) + " FROM batch"}
	out.Merge, err = d.mergeQuery(ctx, root, d.columns, result)
	if err == nil {
		out.Merge, err = d.nest(ctx, out.Merge, "SELECT "+castList(wire, d.columns)+" FROM batch")
	}
	return out, keys, err
}

// assignPartials extends the partial and combine queries in out, so that they assign rows to windows. The partial
// query then reads the stream's input. Hopping windows are assigned after the partial aggregation, so that each
// record is aggregated only once.
func (d *deriver) assignPartials(ctx context.Context, t *timeGroups, out *Derivation, keys []string) error {
	records, err := printOne(ctx, d.q, overBatch(t.records))
	if err != nil {
		return err
	}
	name := out.Groups.Window.Start
	value := "epoch_us(" + keys[0] + ")"
	if t.name == hopKey {
		out.Partial = t.assign(out.Partial, keys)
	} else {
		value = secondOf(keys[1] + " - 1")
		records = t.assign(records, t.keys)
		combine := cmp.Or(out.Combine, "SELECT * EXCLUDE ("+name+") FROM batch")
		out.Combine, err = d.nest(ctx, combine, t.assign("FROM batch", keys))
		if err != nil {
			return err
		}
	}
	withWindow := func(query string) string { return fmt.Sprintf("SELECT *, %s AS %s FROM (%s)", value, name, query) }
	if out.Combine != "" {
		out.Combine = withWindow(out.Combine)
	}
	out.PartialColumns = append(slices.Clone(out.PartialColumns), &workpb.Column{Name: name, Type: "BIGINT"})
	out.Partial, err = d.nest(ctx, withWindow(out.Partial), records)
	return err
}

// nest returns the outer query with its table `input` or `batch` replaced by the inner query.
func (d *deriver) nest(ctx context.Context, outer, inner string) (string, error) {
	root, err := parseOne(ctx, d.q, outer)
	if err != nil {
		return "", err
	}
	return d.printOver(ctx, root, func(_ int, table node) string {
		if isData(table) {
			return "(" + inner + ")"
		}
		return ""
	})
}
