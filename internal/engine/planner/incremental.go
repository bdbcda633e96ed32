package planner

import (
	"context"
	"errors"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/processor"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
)

// An incremental job processes only the input that is new since its last run. This file loads what earlier runs have
// saved in the bookmark, asks the source's connector to list only the new input, and records the connector's next
// position in the bookmark's draft. Related files handle aggregates across runs (incremental_aggregate.go and
// incremental_state.go), corrected input files (incremental_replace.go) and lists of values (incremental_values.go).

// columnsBookmarkPart names the part of a bookmark that holds infer.TableSchema.NextRunSchema. Each job also keeps the
// version that it has started from, under the same name.
const columnsBookmarkPart = "columns"

// incrementalState holds the columns and queries that an incremental job's earlier runs have saved.
type incrementalState struct {
	savedSchema  *workpb.Plan               // see infer.Request.LastRunSchema
	savedQueries *bookmarkpb.CarriedQueries // the queries whose state earlier runs have saved
	newFilePaths []string                   // the paths of the source's new fragments, as they were listed
	// mustCommit means that even a run without new input commits, to record moved part files or a changed lookup table.
	mustCommit       bool
	definitionHashes []string // see connector.IncrementalFileSettings.JobDefinitionHashes
}

// loadIncrementalState reads the bookmark's data that an incremental job needs. It comes from earlier runs, or from the
// job's own first plan if the job is being planned again.
func (p *planner) loadIncrementalState(ctx context.Context) (err error) {
	if !p.spec.GetIncremental() {
		return nil
	}
	state := &incrementalState{savedSchema: &workpb.Plan{}, savedQueries: &bookmarkpb.CarriedQueries{}}
	p.incremental = state
	if p.bookmark.IsReplanned() {
		err = p.bookmark.ReadKeptForReplan(ctx, columnsBookmarkPart, state.savedSchema)
	} else {
		err = p.bookmark.ReadPart(ctx, columnsBookmarkPart, state.savedSchema)
	}
	if err != nil {
		return err
	}
	return p.bookmark.ReadPart(ctx, statefulQueriesPart, state.savedQueries)
}

// saveSourceColumns stores the source's columns for the next run.
func (p *planner) saveSourceColumns(next *workpb.Plan) {
	p.bookmark.KeepForReplan(columnsBookmarkPart, p.incremental.savedSchema)
	if !proto.Equal(next, p.incremental.savedSchema) {
		p.bookmark.ReplacePart(columnsBookmarkPart, next)
	}
}

func (p *planner) hasIfChangedPolicy(choice pb.IfChanged) bool {
	return slices.Contains(p.spec.GetIfChanged(), choice)
}

// programReadsWholeFiles reports whether a program reads one whole file in each batch. See finalizeBatching.
func (p *planner) programReadsWholeFiles() bool {
	readsBatches := func(s *pb.Stage) bool {
		return s.GetCommand() != "" && jobspec.StageInvocationMode(p.spec, s) == jobspec.InvokePerBatch
	}
	return p.batchingPolicy().GetRule() == workpb.CutRule_CUT_RULE_LATE &&
		slices.ContainsFunc(jobspec.FlattenedStages(p.spec), readsBatches)
}

// incrementalListRequest is like listRequest, but requests only the new input.
func (p *planner) incrementalListRequest(ctx context.Context, in *input) connector.ListRequest {
	part := in.connector.BookmarkSectionName
	r := p.listRequest(in)
	r.Job = p.spec
	r.FileOptions.PreviousRunFormat = p.incremental.savedSchema.GetFormat()
	r.FileOptions.PreviousRunSchema = p.incremental.savedSchema
	r.Increment = &connector.IncrementalRequest{
		ReadLastPosition: func(into proto.Message) error { return p.bookmark.ReadPart(ctx, part, into) },
		IfChanged:        p.spec.GetIfChanged(),
		Output:           p.originalSpec().GetSink(),
		OutputTableID:    p.plan.GetOutputTable().GetId(),
		FileSettings: connector.IncrementalFileSettings{
			IsFirstRun:            p.bookmark.GetBaseTag() == "",
			RetriesDeadLetters:    p.bookmark.GetRetry(),
			ReadsWholeFiles:       p.programReadsWholeFiles(),
			Upserts:               len(p.upsertKeyColumns()) > 0 && !p.hasSavedState(), // a DISTINCT would drop the corrected rows
			HasRunningTotals:      p.hasSavedTotals(),
			StoreFolders:          p.deps.StoreFolders,
			CheckSettingUnchanged: func(what string, value proto.Message) error { return p.pinDefinitionEntry(what, hashProto(value)) },
		},
	}
	r.Increment.AmendLastPosition = func(position proto.Message) error {
		if p.isPlanOnly || p.deps.IsDryRun {
			return nil
		}
		return p.bookmark.AmendBasePart(ctx, part, position)
	}
	r.Increment.FileSettings.RunNumber = p.bookmark.GetMarker().GetNumber()
	r.Increment.FileSettings.JobDefinitionHashes = p.incremental.definitionHashes
	r.Increment.FileSettings.WhyRunsNotReplaceable = func(runs map[uint64]bool) (string, error) { return p.whyCannotReplaceRuns(ctx, runs) }

	if p.hasFilePerInput() {
		r.Increment.FileSettings.OutputNamePattern = p.outputNamePattern()
	}
	if p.hasFilePerInput() && jobspec.PublishesOutputsPerItem(p.originalSpec()) {
		r.Increment.FileSettings.OutputModTimes = p.originalOutputFolder().ModTimes
	}

	if p.bookmark.IsReplanned() {
		r.Increment.ReadPlannedSelection = func(into proto.Message) error { return p.bookmark.ReadKeptForReplan(ctx, part, into) }
	} else {
		r.Increment.FileSettings.FailedRangeBounds = p.bookmark.FailedItemRanges()
	}
	return r
}

// findGrowingTable finds the source of an incremental job that names its inputs in a query. That is the query's only
// table, or else the only one that grows. It also returns the table's fragments, if finding it has listed them.
func (p *planner) findGrowingTable(ctx context.Context, tables []*workpb.Table) (found *workpb.Table, listed []*workpb.Fragment, _ error) {
	growing := 0
	for _, t := range tables {
		in, err := p.openTable(ctx, t)
		if err != nil {
			return nil, nil, err
		}
		var fragments []*workpb.Fragment
		grows := !in.traits.IsStatic
		if detector, ok := in.Source.(connector.GrowthDetector); ok {
			if fragments, grows, err = detector.ListAndDetectGrowth(ctx, p.incrementalListRequest(ctx, in)); err != nil {
				return nil, nil, wrapTableError(t, err)
			}
		}
		if grows || len(tables) == 1 {
			found, listed = t, fragments
			growing++
		}
	}

	if growing != 1 {
		return nil, nil, processor.Fatal("--incremental can't tell which of the query's tables gets new files: " +
			"write FROM input for that table, and name its files after the query; the other tables are read whole")
	}
	return found, listed, nil
}

// prepareIncrementalSource is like prepareSource, for an incremental job.
func (p *planner) prepareIncrementalSource(ctx context.Context) error {
	has := func(part string) bool { return len(p.bookmark.PartObjects(part)) > 0 }
	hasInput := slices.ContainsFunc(connector.All(), func(c *connector.Connector) bool { return has(c.BookmarkSectionName) })

	// Earlier runs have tracked either files or values, and this run must track the same.
	switch byValue := p.tracksInputByValue(); {
	case byValue && hasInput:
		return processor.FatalWithNote(note.ValuesDiffer.New("old", "its files", "now", "its values"))
	case byValue:
		return p.useNewValuesAsSource(ctx)
	case has(protocol.BookmarkValuesKey):
		return processor.FatalWithNote(note.ValuesDiffer.New("old", "its values", "now", "its files"))
	case p.source.connector.BookmarkSectionName == "":
		return processor.Fatal("--incremental can't tell what is new in %s: leave that flag out", p.source.traits.DisplayName)
	case hasInput && !has(p.source.connector.BookmarkSectionName) && !p.hasIfChangedPolicy(pb.IfChanged_IF_CHANGED_KEEP):
		return processor.Fatal("the input has changed between files, a table and a topic since the earlier runs: name the same input, " +
			"or add --if-changed keep once if all records of this one are new")
	case len(p.spec.GetSource().GetLists()) > 0:
		return processor.Fatal("with --incremental, only the first stage can read the lists, and it must be a program: make a job for each program, or put the values in a file")
	}
	return p.prepareNewInput(ctx, p.incrementalListRequest(ctx, p.source))
}

// prepareNewInput lists the source, infers its schema, and records its progress in the bookmark's draft. It returns
// errNoNewInput if there is no input.
func (p *planner) prepareNewInput(ctx context.Context, r connector.ListRequest) error {
	if err := p.listSource(ctx, r); err != nil {
		return err
	}

	listing := p.source.listing
	part := p.source.connector.BookmarkSectionName
	p.bookmark.ReplaceableFiles = append(p.bookmark.ReplaceableFiles, listing.ReplaceableOutputs...)
	if listing.NextPosition != nil {
		p.bookmark.ReplacePart(part, listing.NextPosition)
		p.bookmark.TakesFailed = p.source.traits.Layout == connector.LayoutFiles
	}

	if listing.NothingNewDetail != "" {
		if err := p.warnIfTotalsFilesMissing(ctx); err != nil {
			return err
		}
		return p.reportNoNewInput(listing.NothingNewDetail)
	}

	for _, f := range listing.Fragments {
		p.incremental.newFilePaths = append(p.incremental.newFilePaths, f.GetPath())
	}
	if listing.Selection != nil {
		p.bookmark.KeepForReplan(part, listing.Selection)
	}
	if err := p.recordReplaceableRun(ctx, listing.ReplacedRuns); err != nil {
		return err
	}
	return p.inferSourceSchema(ctx, r)
}

// trackFailuresPerFile sets BookmarkDraft.has_items if the first stage's fragments are the listed files, and if a
// failure there concerns a whole file. The stages must be final.
func (p *planner) trackFailuresPerFile() {
	if p.incremental == nil || p.newValues != nil || p.bookmark.IsReplanned() || p.source.traits.Layout != connector.LayoutFiles {
		return
	}

	first := p.plan.GetStages()[0]
	hasInvocationPerFile := first.GetInvocations().GetOfItems() && first.GetCut().GetWholeFiles()
	isItem := hasInvocationPerFile || p.hasFilePerInput() || p.plan.GetFormat() == pb.Format_FORMAT_FILES
	files := p.plan.GetFragments()
	if first.GetScan() != nil {
		files = files[:first.GetScan().GetCount()]
	}
	isOnlyScan := scansJobSource(first) && !slices.ContainsFunc(p.plan.GetStages()[1:], scansJobSource)
	isListed := func(f *workpb.Fragment, path string) bool { return f.GetPath() == path && f.GetMember() == nil }
	if !isItem || !isOnlyScan || !slices.EqualFunc(files, p.incremental.newFilePaths, isListed) {
		return
	}

	p.bookmark.HasItems = true
	for _, f := range files[len(files)-p.source.listing.PreviouslyFailedCount:] {
		p.bookmark.FailedBefore += f.GetExtent()
	}
}

// warnOfPendingDeadLetters warns of the records that earlier jobs have dead-lettered, and that this job won't add.
// Unless a limit on bad records has allowed them, the job is partial.
func (p *planner) warnOfPendingDeadLetters() {
	if p.incremental == nil {
		return
	}
	waiting := p.bookmark.JobsWithOmittedRecords()
	if len(waiting) == 0 {
		return
	}

	job := lastOf(waiting).GetJobId()
	jobs := "job " + job + " has"
	if len(waiting) > 1 {
		jobs = "job " + job + " and " + note.FormatCount(int64(len(waiting)-1), "earlier job") + " have"
	}
	kind := note.RecordsWait
	if lastOf(waiting).GetUnretriable() {
		kind = note.RecordsUnreadable
	}
	p.addNote(kind.New("jobs", jobs, "job", job))

	isNotAllowed := func(job *bookmarkpb.KeptJob) bool { return !job.GetAllowed() }
	p.plan.LeavesInput = p.plan.LeavesInput || slices.ContainsFunc(waiting, isNotAllowed)
}

// CheckIncrementalInput fails if the input of a continued incremental job has changed other than by growing. Otherwise
// the job's finished batches would commit content that the user has since corrected, or it would run values that were
// removed.
func CheckIncrementalInput(ctx context.Context, job *workpb.JobContext, deps Deps) error {
	draft := job.GetPlan().GetBookmark()
	isContinued := job.GetSubmittedUnixNanos() != 0 && !draft.GetRetry()
	all := connector.All()
	at := slices.IndexFunc(all, func(c *connector.Connector) bool {
		return c.CheckSelectionUnchanged != nil && draft.GetKept()[c.BookmarkSectionName] != nil
	})
	// A value that has succeeded is done, whatever has become of its file.
	commitsValues := job.GetStage().GetCommits() && protocol.TracksItemsByValue(draft)
	if !isContinued || commitsValues || at < 0 {
		return nil
	}

	d, err := bookmark.ReopenDraft(ctx, deps.BookmarkStore, draft)
	isCommittedByOther := errors.Is(err, bookmark.ErrConcurrentChange)
	isCommittedByThis := err == nil && d.BaseCommit.GetMarker().GetTag() == draft.GetMarker().GetTag()
	if isCommittedByOther || isCommittedByThis {
		return nil // the commit stage handles both cases
	}
	if err != nil {
		return err
	}
	return all[at].CheckSelectionUnchanged(ctx, deps.connectorEnv().ForSource(), job, func(into proto.Message) error {
		return d.ReadKeptForReplan(ctx, all[at].BookmarkSectionName, into)
	})
}
