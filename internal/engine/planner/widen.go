package planner

import (
	"cmp"
	"context"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// rescanBytes is how much of the input the planner reads to find wider column types for a restarted job. A single
// worker does that reading, so it can't cover all of a large input.
const rescanBytes = 1 << 30

// refineGuesses prepares for values that don't fit the guessed column types. It finds the columns that could be
// read as text if the job has to restart. If the job has already been restarted, it also applies the wider types.
func (p *planner) refineGuesses(ctx context.Context) (err error) {
	guessed := slices.DeleteFunc(slices.Clone(p.plan.GetColumns()), func(c *workpb.Column) bool { return !c.GetGuessed() })
	var queries []string // the queries of the leading SQL stages
	for _, s := range p.spec.GetStages() {
		if s.GetSql() == "" {
			break
		}
		queries = append(queries, s.GetSql())
	}
	// later means that queries will get values that were not in the sample.
	later := (len(queries) > 0 || p.graph != nil && p.graph.branches) && len(guessed) > 0 && (!p.seen || p.spec.GetFollow() != nil)
	if later && !p.graph.branches && (protocol.Restartable(p.spec) || slices.ContainsFunc(guessed, (*workpb.Column).GetEmpty)) {
		p.plan.PassedOn, err = derive.PassedOn(ctx, p.queries, queries, p.sourceTable(p.columns))
		if err != nil {
			return err
		}
		p.plan.PassedOn = slices.DeleteFunc(p.plan.PassedOn, func(name string) bool { return format.Find(guessed, name) == nil })
	}
	for _, c := range guessed {
		c.Empty = c.GetEmpty() && later && !slices.Contains(p.plan.GetPassedOn(), c.GetName())
	}
	for _, c := range p.plan.GetColumns() {
		// Turn off the check that detects version numbers, such as 1.1 and 1.10, where it isn't needed or isn't
		// reliable. In a stream, for example, the first few records can't tell prices from versions. The check
		// would then treat 12.50 as bad after seeing 12.5.
		if p.seen || p.spec.GetFollow() != nil || c.GetType() != "DOUBLE" {
			c.Versions = ""
		}
	}
	if len(p.widenings) > 0 {
		p.widen(p.widenings)
		p.rescan(ctx, guessed)
	}
	return nil
}

// widen applies wider types, and returns the columns that have changed. A hostile worker may have chosen the
// types, so they are applied only to guessed columns, and only if they really are wider. The columns still count
// as guessed: a value that would lose information in the new type is a bad record.
func (p *planner) widen(list []*pb.Widening) (changed []*workpb.Column) {
	for _, w := range list {
		if w.GetTable() != p.tableName {
			continue
		}
		c := format.Find(p.plan.GetColumns(), w.GetColumn())
		if w.GetTimeFormat() != "" && c.GetOrderGuessed() {
			changed = append(changed, p.reorder()...)
		}
		// The column was empty in the sample, but has values after all. Start from BIGINT, which text still widens
		// to VARCHAR.
		if c.GetEmpty() {
			c.Type = "BIGINT"
			c.Empty = false
			p.plan.PassedOn = append(p.plan.PassedOn, c.GetName())
		} else if t := reader.Widen(c.GetType(), w.GetWider()); !c.GetGuessed() || t == "" || t == c.GetType() {
			continue
		}
		c.Type = cmp.Or(reader.Widen(c.GetType(), w.GetWider()), c.GetType())
		if !slices.Contains(changed, c) {
			changed = append(changed, c)
		}
	}
	return changed
}

// reorder swaps day and month in all columns whose order was guessed, and returns those columns.
func (p *planner) reorder() (changed []*workpb.Column) {
	for _, c := range p.plan.GetColumns() {
		if c.GetOrderGuessed() {
			c.TimeFormat = new(reader.OtherOrder(c.GetTimeFormat()))
			c.OrderGuessed = false
			changed = append(changed, c)
		}
	}
	return changed
}

// rescan widens columns until they can hold the values in the first rescanBytes of the input. The restart was
// caused by one batch, but other batches may need even wider types. After a column is widened, it is scanned
// again, because a DOUBLE can't hold every BIGINT.
func (p *planner) rescan(ctx context.Context, columns []*workpb.Column) {
	var splits []*workpb.Split
	for _, f := range p.plan.GetFragments() {
		splits = append(splits, &workpb.Split{To: f.GetExtent(), Source: f})
	}
	for len(columns) > 0 {
		found := &source.Widenings{Plan: p.plan, Table: p.tableName, Splits: splits}
		read := int64(0)
		scan, stop := context.WithCancel(ctx)
		request := format.Request{
			Columns: columns, TimeZone: p.spec.GetTimeZone(), Threads: p.deps.Threads,
			Skip: func(bad *processor.BadRecord) error { found.Add(bad); return nil },
			Count: func(_, bytes int64) {
				read += bytes
				if read >= rescanBytes {
					stop()
				}
			},
		}
		for range format.Read(scan, p.reader().Input(splits), request) {
			// Discard the records and errors, because only the bad records matter here. If a file can't be read,
			// the job's batches will report that.
		}
		stop()
		columns = p.widen(found.List)
		if len(columns) > 0 {
			p.source.Note(protocol.RestartNote(found.List))
		}
	}
}
