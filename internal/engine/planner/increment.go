package planner

import (
	"cmp"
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

// columnsPart names the part of a bookmark that holds describe.Table.Next. Each job also keeps the version that it has
// started from, under the same name.
const columnsPart = "columns"

// increment holds the columns and queries that an incremental job's earlier runs have saved.
type increment struct {
	earlier *workpb.Plan               // see describe.Request.Earlier
	carried *bookmarkpb.CarriedQueries // the queries whose state earlier runs have saved
	listed  []string                   // the paths of the source's new fragments, as they were listed
	// mustCommit means that even a run without new input commits, to record moved part files or a changed lookup table.
	mustCommit  bool
	definitions []string // see connector.FileIncrement.Definitions
}

// openIncrement reads the bookmark's data that an incremental job needs. It comes from earlier runs, or from the
// job's own first plan if the job is being planned again.
func (p *planner) openIncrement(ctx context.Context) (err error) {
	if !p.spec.GetIncremental() {
		return nil
	}
	n := &increment{earlier: &workpb.Plan{}, carried: &bookmarkpb.CarriedQueries{}}
	if p.bookmark.Repeats() {
		err = p.bookmark.Kept(ctx, columnsPart, n.earlier)
	} else {
		err = p.bookmark.Read(ctx, columnsPart, n.earlier)
	}
	p.increment = n
	return cmp.Or(err, p.bookmark.Read(ctx, carriedPart, n.carried))
}

// saveColumns stores the source's columns for the next run.
func (p *planner) saveColumns(next *workpb.Plan) {
	p.bookmark.Keep(columnsPart, p.increment.earlier)
	if !proto.Equal(next, p.increment.earlier) {
		p.bookmark.Replace(columnsPart, next)
	}
}

func (p *planner) ifChanged(choice pb.IfChanged) bool {
	return slices.Contains(p.spec.GetIfChanged(), choice)
}

// programGetsFiles reports whether a program reads one whole file in each batch. See settleCut.
func (p *planner) programGetsFiles() bool {
	readsBatches := func(s *pb.Stage) bool {
		return s.GetCommand() != "" && jobspec.InvocationsOf(p.spec, s) == jobspec.InvocationsPerBatch
	}
	return p.cut().GetRule() == workpb.CutRule_CUT_RULE_LATE && slices.ContainsFunc(jobspec.Stages(p.spec), readsBatches)
}

// incrementRequest is like request, but asks for only the new input.
func (p *planner) incrementRequest(ctx context.Context, in *input) connector.Request {
	part := in.connector.BookmarkPart
	r := p.request(in)
	r.Job = p.spec
	r.Files.EarlierFormat = p.increment.earlier.GetFormat()
	r.Increment = &connector.Increment{
		Reached:     func(into proto.Message) error { return p.bookmark.Read(ctx, part, into) },
		IfChanged:   p.spec.GetIfChanged(),
		Output:      p.realSpec().GetSink(),
		OutputTable: p.plan.GetOutputTable().GetId(),
		ForFiles: connector.FileIncrement{
			IsFirstRun: p.bookmark.GetBaseTag() == "",
			Retries:    p.bookmark.GetRetry(),
			WholeFiles: p.programGetsFiles(),
			Upserts:    len(p.tableKey()) > 0 && !p.hasState(), // a DISTINCT would drop the corrected rows
			HasTotals:  p.hasTotals(),
			OwnFolders: p.deps.OwnFolders,
			Define:     func(what string, value proto.Message) error { return p.define(what, hashOf(value)) },
		},
	}
	r.Increment.ForFiles.Run = p.bookmark.GetMarker().GetNumber()
	r.Increment.ForFiles.Definitions = p.increment.definitions
	r.Increment.ForFiles.WhyNotReplace = func(runs map[uint64]bool) (string, error) { return p.whyNotReplace(ctx, runs) }
	if p.hasFilePerInput() {
		r.Increment.ForFiles.OutputName = p.outputName()
	}
	if p.hasFilePerInput() && jobspec.PublishesOutputs(p.realSpec()) {
		r.Increment.ForFiles.OutputTimes = p.realFolder().Times
	}
	if p.bookmark.Repeats() {
		r.Increment.Chosen = func(into proto.Message) error { return p.bookmark.Kept(ctx, part, into) }
	} else {
		r.Increment.ForFiles.Failed = p.bookmark.FailedItems()
	}
	return r
}

// growingTable finds the source of an incremental job that names its inputs in a query. That is the query's only table,
// or else the only one that grows. It also returns the table's fragments, if finding it has listed them.
func (p *planner) growingTable(ctx context.Context, tables []*workpb.Table) (found *workpb.Table, listed []*workpb.Fragment, _ error) {
	growing := 0
	for _, t := range tables {
		in, err := p.openTable(ctx, t)
		if err != nil {
			return nil, nil, err
		}
		var fragments []*workpb.Fragment
		grows := !in.traits.Fixed
		if surveyor, is := in.Source.(connector.Surveyor); is {
			if fragments, grows, err = surveyor.Survey(ctx, p.incrementRequest(ctx, in)); err != nil {
				return nil, nil, ofTable(t, err)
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

// readIncrement is like readSource, for an incremental job.
func (p *planner) readIncrement(ctx context.Context) error {
	has := func(part string) bool { return len(p.bookmark.Objects(part)) > 0 }
	hasInput := slices.ContainsFunc(connector.All(), func(c *connector.Connector) bool { return has(c.BookmarkPart) })
	switch byValue := p.knowsByValue(); {
	case byValue && hasInput:
		return processor.Refuse(note.ValuesDiffer.New("old", "its files", "now", "its values"))
	case byValue:
		return p.readValues(ctx)
	case has(protocol.ValuesPart):
		return processor.Refuse(note.ValuesDiffer.New("old", "its values", "now", "its files"))
	case p.source.connector.BookmarkPart == "":
		return processor.Fatal("--incremental can't tell what is new in %s: leave that flag out", p.source.traits.Name)
	case hasInput && !has(p.source.connector.BookmarkPart) && !p.ifChanged(pb.IfChanged_IF_CHANGED_KEEP):
		return processor.Fatal("the input has changed between files, a table and a topic since the earlier runs: name the same input, " +
			"or add --if-changed keep once if all records of this one are new")
	case len(p.spec.GetSource().GetLists()) > 0:
		return processor.Fatal("with --incremental, only the first stage can read the lists, and it must be a program: make a job for each program, or put the values in a file")
	}
	return p.readNew(ctx, p.incrementRequest(ctx, p.source))
}

// readNew lists and describes the source, and records its progress in the bookmark's draft. It returns errNothingNew if
// there is no input.
func (p *planner) readNew(ctx context.Context, r connector.Request) error {
	if err := p.listSource(ctx, r); err != nil {
		return err
	}
	l := p.source.listing
	part := p.source.connector.BookmarkPart
	p.plan.LeavesInput = p.plan.LeavesInput || l.LeavesInput
	p.bookmark.ReplaceableFiles = append(p.bookmark.ReplaceableFiles, l.Replaceable...)
	if l.Reached != nil {
		p.bookmark.Replace(part, l.Reached)
		p.bookmark.TakesFailed = p.source.traits.Layout == connector.Files
	}
	if l.NothingNew != "" {
		return cmp.Or(p.noteMissingTotals(ctx), p.nothingNew(l.NothingNew))
	}
	for _, f := range l.Fragments {
		p.increment.listed = append(p.increment.listed, f.GetPath())
	}
	if l.Chosen != nil {
		p.bookmark.Keep(part, l.Chosen)
	}
	if err := p.draftRun(ctx, l.ReplacedRuns); err != nil {
		return err
	}
	return p.describeSource(ctx, r)
}

// markFilesAsItems sets BookmarkDraft.has_items if the first stage's fragments are the listed files, and if a failure
// there concerns a whole file. The stages must be final.
func (p *planner) markFilesAsItems() {
	if p.increment == nil || p.newValues != nil || p.bookmark.Repeats() || p.source.traits.Layout != connector.Files {
		return
	}
	first := p.plan.GetStages()[0]
	hasInvocationPerFile := first.GetInvocations().GetOfItems() && first.GetCut().GetWholeFiles()
	isItem := hasInvocationPerFile || p.hasFilePerInput() || p.plan.GetFormat() == pb.Format_FORMAT_FILES
	files := p.plan.GetFragments()
	if first.GetScan() != nil {
		files = files[:first.GetScan().GetCount()]
	}
	isOnlyScan := scansInput(first) && !slices.ContainsFunc(p.plan.GetStages()[1:], scansInput)
	isListed := func(f *workpb.Fragment, path string) bool { return f.GetPath() == path && f.GetMember() == nil }
	if !isItem || !isOnlyScan || !slices.EqualFunc(files, p.increment.listed, isListed) {
		return
	}
	p.bookmark.HasItems = true
	for _, f := range files[len(files)-p.source.listing.FailedBefore:] {
		p.bookmark.FailedBefore += f.GetExtent()
	}
}

// noteEarlierRecords warns of the records that earlier jobs have dead-lettered, and that this job won't add. Unless a limit on bad
// records has allowed them, the job is partial.
func (p *planner) noteEarlierRecords() {
	if p.increment == nil {
		return
	}
	waiting := p.bookmark.Waiting()
	if len(waiting) == 0 {
		return
	}
	job := lastOf(waiting).GetJobId()
	jobs := "job " + job + " has"
	if len(waiting) > 1 {
		jobs = "job " + job + " and " + note.Plural(int64(len(waiting)-1), "earlier job") + " have"
	}
	kind := note.RecordsWait
	if lastOf(waiting).GetUnretriable() {
		kind = note.RecordsUnreadable
	}
	p.addNote(kind.New("jobs", jobs, "job", job))
	isUnexcused := func(job *bookmarkpb.KeptJob) bool { return !job.GetAllowed() }
	p.plan.LeavesInput = p.plan.LeavesInput || slices.ContainsFunc(waiting, isUnexcused)
}

// CheckInput fails if the input of a continued incremental job has changed other than by growing. Otherwise the job's
// finished batches would commit content that the user has since corrected, or it would run values that were removed.
func CheckInput(ctx context.Context, job *workpb.JobContext, deps Deps) error {
	draft := job.GetPlan().GetBookmark()
	isContinued := job.GetSubmittedUnixNanos() != 0 && !draft.GetRetry()
	all := connector.All()
	at := slices.IndexFunc(all, func(c *connector.Connector) bool {
		return c.CheckChosen != nil && draft.GetKept()[c.BookmarkPart] != nil
	})
	// A value that has succeeded is done, whatever has become of its file.
	commitsValues := job.GetStage().GetCommits() && protocol.HasValues(draft)
	if !isContinued || commitsValues || at < 0 {
		return nil
	}
	d, err := bookmark.Continue(ctx, deps.Store, draft)
	if errors.Is(err, bookmark.ErrMovedOn) || err == nil && d.Head.GetMarker().GetTag() == draft.GetMarker().GetTag() {
		// Another job has committed to the bookmark, or this job has. The commit stage handles both cases.
		return nil
	} else if err != nil {
		return err
	}
	return all[at].CheckChosen(ctx, deps.env().ForSource(), job, func(into proto.Message) error {
		return d.Kept(ctx, all[at].BookmarkPart, into)
	})
}
