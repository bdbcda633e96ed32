package derive

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/planner/bound"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A query is spread from the inside out:
//
//  1. WITH queries are inlined. Subqueries that aggregate, limit or unite become stages of their own,
//     and their results become tables (subqueries.go).
//  2. The rest is one SELECT with joins, windows and correlated subqueries. Package bound lists the
//     valid ways to divide its tables, and the cheapest is taken (choose.go). If it needs several keys, parts of
//     its joins are stored first (subjoins.go).
//  3. Its own aggregates, DISTINCT, ORDER BY and LIMIT become partials and a merge, as in Derive. The
//     merge is a query over the partials, and is spread in turn.
//  4. A table that is divided by a key gets a stage that filters it and adds the key (exchange.go).

// spreader holds the state of spreading one query.
type spreader struct {
	*deriver
	fleet  Fleet
	stages []*Stage
	// divided maps the name of each placeholder table to the division that it represents. Queries use placeholders
	// for their divided tables until emit turns them into stages.
	divided map[string]division
	names   int // the number of names generated so far
}

// maxStages limits the stages of one query.
const maxStages = 200

// Spread divides a query into stages that run on many machines, with exchanges between them. The last stage gives
// the answer, with ResultColumns. The tables argument lists the input first, and then the other tables. If the
// query can't be spread, Spread returns no stages, and a reason.
func (of *Derivation) Spread(ctx context.Context, q Querier, tables []*Relation, fleet Fleet) (stages []*Stage, reason string, err error) {
	if of.tree == "" {
		return nil, "", nil
	}
	spread := func(copies bool) ([]*Stage, error) {
		fleet.Force.begin()
		d := &deriver{q: q, relations: map[string]*Relation{}}
		return (&spreader{deriver: d, fleet: fleet, divided: map[string]division{}}).whole(ctx, of, tables, copies)
	}
	if stages, err = spread(false); err == nil && fleet.Once && !scansOnce(stages) {
		stages, err = spread(true)
	}
	_, refused := errors.AsType[*Refusal](err)
	if _, cannot := errors.AsType[unsplittable](err); (cannot || refused) && ctx.Err() == nil {
		return nil, protocol.OneBatchLabel + firstLine(err), nil
	}
	return stages, "", cmp.Or(err, ctx.Err())
}

// scansOnce reports whether the stages scan each table of files at most once, and only in stages that read no
// other stage's output. Fleet.Once requires that.
func scansOnce(stages []*Stage) bool {
	scanned := map[*Relation]bool{}
	for _, stage := range stages {
		if in := stage.Input.Relation; !in.isStored() {
			if scanned[in] || slices.ContainsFunc(stage.Tables, func(r Read) bool { return r.isStored() }) {
				return false
			}
			scanned[in] = true
		}
	}
	return true
}

func firstLine(err error) string {
	line, _, _ := strings.Cut(err.Error(), "\n")
	return line
}

// whole returns all stages for a user's query. If the copies argument is true, the first stages store a copy of
// each table of files, so that the files are scanned only once.
func (s *spreader) whole(ctx context.Context, of *Derivation, tables []*Relation, copies bool) ([]*Stage, error) {
	root, err := parseOne(ctx, s.q, of.tree)
	if err != nil {
		return nil, err
	}
	plan, err := (&deriver{q: s.q, columns: of.BatchColumns}).boundPlan(ctx, root)
	if plan == nil {
		return nil, err
	}
	if err := checkSpread(root, plan); err != nil {
		return nil, err
	}
	input := s.fleet.Prefix + "input"
	for _, t := range tables[1:] {
		s.relations[fold(t.Name)] = t
	}
	s.relations[input] = tables[0]
	rename(root, microBatch, input)
	if copies {
		if err := s.copyAll(ctx, root); err != nil {
			return nil, err
		}
	}
	if err := s.inline(ctx, root, nil); err != nil {
		return nil, err
	}
	last, err := s.plan(ctx, root)
	if err != nil {
		return nil, err
	}
	last.give(of.ResultColumns)
	return append(s.stages, last), nil
}

// maxInlined limits the number of table references that a query may have after its WITH queries are inlined.
const maxInlined = 300

// checkSpread returns an error if a query must stay as written, and so can't be spread.
func checkSpread(root node, plan *bound.Plan) error {
	switch {
	case anywhere(root, func(n node) bool { return kind(n) == "RECURSIVE_CTE_NODE" }):
		return unsplittable("a recursive query needs all records at once")
	case anywhere(root, func(n node) bool { return kind(n) == "SHOW_REF" }):
		return unsplittable("SUMMARIZE needs all records at once")
	case plan.HasCollation():
		return because(bound.ErrCollation)
	case expandedReads(root, map[string]float64{}) > maxInlined:
		return unsplittable(fmt.Sprintf("it reads tables in more than %d places", maxInlined))
	}
	return nil
}

// plan returns the stage that outputs a query's answer. It adds the stages that must run before that stage to
// s.stages. The query must have no WITH clause, and the caller must not use it afterwards.
func (s *spreader) plan(ctx context.Context, query node) (*Stage, error) {
	if !s.readsLarge(query) {
		return s.oneBatch(ctx, query, s.whySmall())
	}
	// Search the original query for subqueries to store. asSelect wraps a set operation in a SELECT, where the
	// whole operation would look like a subquery, and be stored as a part of itself.
	written := query
	query, err := s.asSelect(ctx, query)
	if err == nil {
		err = s.prepare(ctx, query)
	}
	for err == nil {
		stage, cannot := s.divideInSteps(ctx, query, written)
		if _, ok := errors.AsType[unsplittable](cannot); !ok {
			return stage, cannot
		}
		subquery := s.largeSubquery(ctx, written)
		if subquery == nil {
			return s.oneBatch(ctx, query, firstLine(cannot))
		}
		err = s.store(ctx, subquery)
	}
	return nil, err
}

// whySmall returns the explanation for running a query over small tables as one batch.
func (s *spreader) whySmall() string {
	if slices.ContainsFunc(s.stages, func(stage *Stage) bool { return stage.Measure != nil && stage.Measure.Bytes == 0 }) {
		return "its tables count as small, unless an earlier stage measures a large result and plans again"
	}
	return "its tables are small"
}

// prepare adds stages for the subqueries of a SELECT that are always computed first, however the rest is divided.
func (s *spreader) prepare(ctx context.Context, query node) error {
	if err := s.rewriteNotIn(ctx, query); err != nil {
		return err
	}
	if subquery := s.totalledSubquery(ctx, query); subquery != nil {
		r, err := s.storeUnmeasured(ctx, subquery)
		if err == nil {
			readStored(subquery, r)
		}
		return err
	}
	return s.storeSubqueries(ctx, query)
}

// exceedsSlot reports whether data of the given size is too large for one batch. The caller then plans a feature,
// such as NOT IN, with additional stages. If Fleet.Large is 0, every size is too large.
func (s *spreader) exceedsSlot(feature string, bytes int64) bool {
	if s.fleet.Force != nil {
		return s.fleet.Force.tries(feature)
	}
	return s.fleet.Large == 0 || bytes > s.fleet.MemoryBytes
}

// divide plans a SELECT by the cheapest way of dividing its tables that works. It leaves the query unchanged, and
// adds no stages if it fails.
func (s *spreader) divide(ctx context.Context, query node) (*Stage, error) {
	if !s.readsLarge(query) {
		return nil, unsplittable(s.whySmall())
	}
	ways, cannot := s.ways(ctx, query)
	return s.followFirst(ctx, query, ways, cannot)
}

// followFirst tries the given ways of dividing a SELECT in order, and plans the SELECT with the first way that
// works. If the list is empty, it returns the error `cannot`.
func (s *spreader) followFirst(ctx context.Context, query node, ways []way, cannot error) (*Stage, error) {
	before := len(s.stages)
	failed := map[top]bool{}
	for _, w := range ways {
		if failed[w.top] {
			continue
		}
		stage, err := s.follow(ctx, copyOf(query), w)
		if err == nil && w.oversized != nil {
			stage.Oversized = w.oversized
		}
		if _, ok := errors.AsType[unsplittable](err); !ok {
			return stage, err
		}
		s.stages = s.stages[:before]
		failed[w.top] = true
		cannot = err
	}
	return nil, cannot
}

// follow plans a SELECT with its tables divided as w says, and returns the last stage.
func (s *spreader) follow(ctx context.Context, query node, w way) (*Stage, error) {
	columns, err := s.describe(ctx, query, nil)
	if err != nil {
		return nil, err
	}
	s.mark(query, w)
	if w.top == noMerge {
		return s.emit(ctx, query, "")
	}
	split := s.splitRows
	if w.top == mergeGroups {
		split = s.splitGroups
	}
	at := rootSpot(query, w.plan)
	if w.top == mergeGroups && at.bound.Keys() > 0 {
		at.largeGroups = (at.bound.HasSets() || contains(query, isDistinctCall)) && s.exceedsSlot("large groups", s.bytesOf(query))
	}
	parts, err := split(ctx, at, columns)
	if err != nil {
		return nil, err
	}
	partial, err := parseOne(ctx, s.q, parts.Partial)
	if err != nil {
		return nil, err
	}
	bytes := s.bytesOf(partial)
	stage, err := s.emit(ctx, partial, parts.Reason)
	if err != nil {
		return nil, err
	}
	partials, err := s.add(parts.mergeInput, stage)
	if err != nil {
		return nil, err
	}
	partials.Bytes = bytes
	partials.partial = true
	rename(query, microBatch, partials.Name)
	last, err := s.merge(ctx, query, parts, partials)
	if err == nil {
		last.give(columns)
	}
	return last, err
}

// merge plans the merge query, which reads the partial results of the previous stage. It returns the last stage.
func (s *spreader) merge(ctx context.Context, query node, parts *Derivation, partials *Relation) (*Stage, error) {
	producer := partials.Stages[0]
	sorts := partials.canSortBy(parts.sortKey)
	limited := parts.limits.Limit >= 0 || parts.limits.Offset > 0
	switch {
	case sorts && limited && s.sortsMany(partials, parts.limits):
		return s.limitRanges(ctx, partials, parts.merging, len(list(query, "select_list")))
	case sorts && !limited:
		partials.sortBy(parts.sortKey)
		rename(query, partials.Name, s.standFor(division{Read: Read{Relation: partials, Mode: ranged, Key: parts.sortShown}}))
		return s.emit(ctx, query, "each batch sorts one range of the key")
	case parts.copiesSets:
		partials.partial = false
		if s.fleet.Measures {
			partials.Bytes = s.measure(partials)
		}
		return s.plan(ctx, query)
	case parts.nested:
		return s.plan(ctx, query)
	case parts.byKeys:
		stage, err := s.divide(ctx, query)
		if _, ok := errors.AsType[unsplittable](err); !ok {
			return stage, err
		}
		*producer = partials.unkeyed
	}
	stage, err := s.oneBatch(ctx, query, "the partial results are merged")
	if err == nil && len(stage.Tables) == 0 {
		producer.Combine = parts.Combine
		producer.PrefixLimit = parts.PrefixLimit
	}
	return stage, err
}

// give changes a stage so that it outputs the given columns. It renames and casts the stage's columns where they
// differ.
func (stage *Stage) give(columns []*workpb.Column) {
	if !sameTypes(stage.Result, columns) || !sameNames(stage.Result, columns) {
		stage.Query = cast(stage.Query, stage.Result, columns)
	}
	stage.Result = columns
}

// add appends stages to the plan, and returns a new table that consists of their outputs. The stages must already
// output types that Arrow can store without loss.
func (s *spreader) add(columns []*workpb.Column, stages ...*Stage) (*Relation, error) {
	s.stages = append(s.stages, stages...)
	if len(s.stages) >= maxStages {
		return nil, unsplittable(fmt.Sprintf("it would need more than %d stages", maxStages))
	}
	r := &Relation{Name: s.newName(), Columns: columns, Whole: true, Stages: stages, unkeyed: *stages[0]}
	s.relations[r.Name] = r
	return r, nil
}

// carry is like add, but first casts the stages' columns to types that Arrow can store without loss.
func (s *spreader) carry(columns []*workpb.Column, stages ...*Stage) (*Relation, error) {
	columns = distinctNames(columns)
	wire, err := wired(columns)
	if err != nil {
		return nil, unsplittable(err.Error())
	}
	for _, stage := range stages {
		stage.give(columns)
		stage.give(wire)
	}
	return s.add(columns, stages...)
}

func (s *spreader) newName() string {
	s.names++
	return fmt.Sprint(s.fleet.Prefix, s.names)
}

// rename changes a query's references to the table `from` so that they read the table `to`. They keep their
// aliases.
func rename(query node, from, to string) {
	for _, t := range tablesBelow(query) {
		if tableName(t) == from {
			t["alias"] = alias(t)
			t["table_name"] = to
		}
	}
}

// tablesBelow returns all table references in a query, at any depth and in a fixed order.
func tablesBelow(query node) []node {
	return slices.DeleteFunc(slices.Collect(objects(query)), func(n node) bool { return !isTable(n) })
}

// bytesOf returns the size of all tables of a query.
func (s *spreader) bytesOf(query node) (bytes int64) {
	for _, t := range tablesBelow(query) {
		if r := s.relations[tableName(t)]; r != nil {
			bytes += r.Bytes
		}
	}
	return bytes
}

func (s *spreader) readsLarge(query node) bool { return s.bytesOf(query) > s.fleet.Large }
