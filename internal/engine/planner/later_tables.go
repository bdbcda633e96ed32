package planner

import (
	"bytes"
	"context"
	"crypto/sha256"
	"fmt"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/planner/catalog"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A table's files are listed before any stage runs. So if an earlier stage writes files into the table's folder, a
// later stage won't see them. The planner can't know where the user's code writes. To detect this mistake, a
// worker that has run the user's code lists the tables of later stages again. A difference is only a warning,
// because an unrelated writer may have added the file. A listed file that has changed fails the stage that reads it.

// stageWrittenFilesAdvice tells the user how to pass files from one stage to a later stage.
const stageWrittenFilesAdvice = "tables are listed before the job starts, so let a program write to {out}, and read its files with FROM input, or run two jobs"

// tablesReadAfter returns the tables of files that are read by the stages after the given one.
func (b *stageBuilder) tablesReadAfter(s *pb.Stage) (tables []*workpb.Table) {
	all := jobspec.FlattenedStages(b.spec)
	for _, later := range all[slices.Index(all, s)+1:] {
		tables = append(tables, catalog.FilterTablesByName(b.tables, later.GetReads())...)
		if later.GetSql() != "" {
			tables = append(tables, b.tablesReadBy(later.GetSql())...)
		} else {
			tables = append(tables, b.declaredTables...)
		}
	}
	return tables
}

// addTableChangeChecks makes the current stage check whether the user's code in s changes a table that a later stage
// reads.
func (b *stageBuilder) addTableChangeChecks(s *pb.Stage) {
	if s.GetSql() != "" || b.spec.GetFollow() != nil || b.currentStage == nil {
		return
	}
	for _, t := range b.tablesReadAfter(s) {
		if listed := b.listingsByTable[t]; listed != nil && !slices.Contains(b.currentStage.LaterTables, listed) {
			b.currentStage.LaterTables = append(b.currentStage.LaterTables, listed)
		}
	}
}

// digestTableListing describes a table's files. The times must be left out if workers have their own copies of the files.
func digestTableListing(t *workpb.Table, files []*workpb.Fragment, withTimes bool) *workpb.ListedTable {
	sum := sha256.New()
	for _, f := range files {
		if withTimes {
			fmt.Fprintln(sum, f.GetPath(), f.GetSizeBytes(), f.GetModifiedUnixNanos())
		} else {
			fmt.Fprintln(sum, f.GetPath(), f.GetSizeBytes())
		}
	}
	return &workpb.ListedTable{
		Table:  &workpb.Table{Name: t.GetName(), Source: t.GetSource()},
		Files:  int64(len(files)),
		Digest: sum.Sum(nil),
	}
}

// WarnIfLaterTablesChanged reports a warning for each table of a later stage whose files have changed. Call it after
// each batch. Large tables are listed only after the stage's first batch.
func WarnIfLaterTablesChanged(ctx context.Context, stage *workpb.StagePlan, isFirst bool, r *dataroots.Roots, report func(*pb.Note)) {
	for _, planned := range stage.GetLaterTables() {
		t := planned.GetTable()
		outOfReach := func(entry string) bool {
			return location.Parse(entry).IsWeb() || r.Origin() != nil && !location.IsURL(entry)
		}
		isTooLargeToRelist := planned.GetFiles() > protocol.MaxInlineFiles && !isFirst
		if slices.ContainsFunc(t.GetSource().GetFiles(), outOfReach) || isTooLargeToRelist {
			continue
		}
		// Ignore a listing error here. The stage that reads the table will report it.
		files, err := source.List(ctx, t.GetSource(), source.Options{Roots: r})
		matches := func(withTimes bool) bool {
			return bytes.Equal(digestTableListing(t, files, withTimes).GetDigest(), planned.GetDigest())
		}
		if err == nil && !matches(true) && !matches(false) {
			report(note.UnlistedFiles.New("name", t.GetName()))
		}
	}
}
