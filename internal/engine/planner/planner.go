// Package planner makes a job's plan: which stages run, and how their inputs are cut. It asks connectors for their
// traits, and names none. Package derive decides how a query is split, and the coordinator decides where each batch
// ends.
//
// # Phases
//
// A plan is made in four phases. Each has a file, and changes no earlier phase's result.
//
//  1. List (phase_list.go): each input's connector returns a connector.Listing. An incremental job gets only what is
//     new, and the objects that a query's conditions on folders seem to exclude are held back.
//  2. Describe (phase_describe.go): package describe finds each listing's format and dialect. It finds the types when
//     the first step needs them, because a program can read files that have none. A stream describes its first records.
//  3. Build (phase_build.go): the builder adds the user's stages and the sink. It works on its own copy of each
//     description, from which a query's filters remove files, rows and columns.
//  4. Scan (phase_scan.go): the remaining fragments get their positions, and each stage learns which ones it reads.
//
// Planning again repeats all phases with more input: measured sizes (Replan), wider types (JobContext.widenings), a
// stream's new columns (Grow), or the objects that were held back wrongly (errHeldBack).
package planner

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/advice"
	"github.com/millrace/millrace/internal/contract/endpoint"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/network"
	"github.com/millrace/millrace/internal/engine/planner/catalog"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/function"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	"github.com/millrace/millrace/internal/engine/roots"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/uploads"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
	"github.com/millrace/millrace/internal/storage/store"
)

// Deps is what the planner needs from its worker.
type Deps struct {
	// Functions are the Go functions in the worker's binary. It may be nil.
	Functions *function.Registry
	// Threads is the number of threads for listing and indexing. Zero means all cores.
	Threads int
	// FleetSlots is the number of slots in the cluster that may run the job. It is 0 if there is only this
	// machine.
	FleetSlots int
	// ForHosts means that the hosts of `run --ssh` run the batches. They must fetch local files over the network,
	// like objects in a bucket.
	ForHosts bool
	// Resumable means that the user wants finished batches to survive a failure of this process.
	Resumable bool
	// SlotBytes is how much memory the job gets in one of this worker's slots.
	SlotBytes int64
	// Try runs a query over a sample of the input, so that the planner can see how many rows it returns. It is
	// used only on one machine, and may be nil.
	Try func(ctx context.Context, step *workpb.SqlStep, in processor.Input, out processor.Output) error
	// IsAsync asks Python whether the function of a stage is async. If IsAsync is nil, no function counts as
	// async.
	IsAsync func(context.Context, *workpb.JobContext, *pb.Stage) (bool, error)
	// Imports returns the user's own files that a Python file imports. It is nil unless the worker runs only the jobs of
	// its own user.
	Imports func(path string) []string
	// Queries opens the SQL engine. If it is nil, sql.OpenPlanner is used.
	Queries func() (*sql.Planner, error)
	// NoSQL means that the worker must not open DuckDB. It then plans and verifies as a build without cgo does.
	NoSQL bool
	// Open finds the connector of an input. If it is nil, the registered connectors are asked.
	Open func(connector.Env, context.Context, *pb.Source) (connector.Source, *connector.Connector, error)
	// Derived caches the derivations of queries. It may be nil.
	Derived *derive.Memo
	// Force makes the planner divide queries in a given way. It is nil except in tests.
	Force *derive.Force
	// Warm starts a DuckDB instance in advance. The planner calls it if batches can't reuse the planner's own
	// instance. It may be nil.
	Warm func()
	// Roots are the folders whose files may be read and written. Nil allows all folders.
	Roots *roots.Roots
	// Network holds the addresses that may be reached. Nil allows all addresses.
	Network *network.Rules
	// Store has the bookmarks.
	Store store.Store
	// Uploads are the files that the job's client has uploaded.
	Uploads *uploads.Files
	// TempDir is the folder for unpacked copies of archives. Each copy is limited to TempBytes, unless TempBytes
	// is 0.
	TempDir   string
	TempBytes int64
	// OwnFolders are the folders that hold this process's store. An incremental job leaves them out of its input.
	OwnFolders []string
	// Begin waits for the first records of a stream's input.
	Begin func(ctx context.Context, of *pb.JobSpec) (*Beginning, error)
	// EarlierStream returns the plan that a stream's earlier job has stored in the bookmark. Workers set it to
	// stream.Earlier.
	EarlierStream func(
		context.Context, store.Store, *bookmark.Draft, sink.Sink,
	) (_ *workpb.Plan, canLoad func(*workpb.StreamStep) bool, _ error)
	// DryRun means that a stream ends with the existing data, and that a webhook's requests are only printed.
	DryRun bool
	// DryRunOf is the real job whose commands this dry run prints, or nil. The real job determines which inputs
	// need an invocation.
	DryRunOf *pb.JobSpec
}

func (d *Deps) env() connector.Env { return connector.Env{Roots: d.Roots, Network: d.Network} }

func (d Deps) withDefaults() Deps {
	if d.Queries == nil {
		d.Queries = sql.OpenPlanner
	}
	if d.Open == nil {
		d.Open = connector.Env.Open
	}
	return d
}

func (d *Deps) hasSQL() bool { return duckdb.Built && !d.NoSQL }

// Beginning is the start of a stream's input.
type Beginning struct {
	// Path is a temporary file with the first records. The caller removes it. Name is how messages refer to the
	// input.
	Path, Name string
	// Sample is the text of the file at Path. It is empty for messages with schemas.
	Sample []byte
	// Positions holds the position at which reading begins, for each fragment that is not read from its start.
	Positions map[string]int64
	// Since is the time before which windows are left out. If it is zero, no windows are left out.
	Since time.Time
}

// Plan makes a job's plan, and creates the staging area in the job's output. A failure has the class FATAL if it
// would recur on a retry. It has the class INPUT_MISSING if a worker that sees other files might succeed, and
// UNAVAILABLE after an I/O error or an outage.
func Plan(ctx context.Context, job *workpb.JobContext, deps Deps) (*workpb.Plan, error) {
	return newPlanner(job, deps).run(ctx)
}

func newPlanner(job *workpb.JobContext, deps Deps) *planner {
	p := &planner{
		job:      job,
		spec:     job.GetSpec(),
		before:   job.GetPlan(),
		pinned:   job.GetPlan().GetSnapshots(),
		planOnly: job.GetPlanOnly(),
		deps:     deps.withDefaults(),
		plan:     &workpb.Plan{Encoding: job.GetSpec().GetSource().GetEncoding()},
		writes:   endpoint.OutputOf(job.GetSpec().GetSink()),
		inputs:   map[string]*input{},
		listings: map[*workpb.Table]*workpb.ListedTable{},
	}
	p.useOutputOf(job)
	return p
}

// again returns a new planner for another try at the same job.
func (p *planner) again() *planner {
	next := newPlanner(p.job, p.deps)
	next.pinned = slices.Concat(p.plan.GetSnapshots(), p.pinned)
	next.now = p.now
	next.planOnly = p.planOnly
	next.measured = p.measured
	next.finished = p.finished
	return next
}

func (p *planner) useOutputOf(job *workpb.JobContext) {
	p.target = p.deps.env().Staging(job)
	p.output = p.deps.env().SinkOf(job)
	p.folder, _ = p.target.(sink.FileTarget)
}

// addNote adds a note to the plan, unless the plan already has it. Duplicates occur because a table may be listed
// twice.
func (p *planner) addNote(n *pb.Note) { p.plan.Notes = note.Add(p.plan.Notes, n) }

func (p *planner) run(ctx context.Context) (*workpb.Plan, error) {
	plan, err := p.runOnce(ctx)
	if failed, _ := errors.AsType[*processor.Failure](err); p.holdsBack() &&
		(failed == nil || failed.Class == pb.OutcomeClass_OUTCOME_CLASS_FATAL) {
		// Plan again with more objects, because the query may name a column that only the held-back objects have.
		return p.withMoreObjects().run(ctx)
	} else if failed != nil {
		for _, n := range p.finished { // a refused job has no plan, so put its notes into the error
			failed.Detail.Message = n.GetText() + "; then: " + failed.Error()
		}
	}
	p.adviseInnerFormats(err)
	return plan, err
}

func (p *planner) runOnce(ctx context.Context) (*workpb.Plan, error) {
	defer p.close()
	if err := jobspec.UnknownPart(p.spec); err != nil {
		return nil, processor.Ineligible("%v: this worker is older than its coordinator, so upgrade it", err)
	}
	err := p.make(ctx)
	if err == nil {
		p.noteUnreadColumns()
	}
	p.warnOfGoneFiles(ctx, err) // do this before planNothing, whose commit deletes the list of known files
	if errors.Is(err, errNothingNew) {
		err = p.planNothing(ctx)
	} else if err == nil && p.increment != nil && p.bookmark.Head != nil { // only for an incremental job, since a stream's driver adds these notes
		p.plan.Notes = note.Add(p.plan.Notes, advice.ForContinued(p.spec)...)
	}
	if err != nil {
		return nil, cmp.Or(context.Cause(ctx), failure(sink.BookmarkFailure(p.plan.GetBookmark().GetMarker().GetId(), err)))
	}
	// Discard the plan if planning was canceled, because an interrupted query may have been mistaken for a real
	// result.
	if ctx.Err() != nil {
		return nil, context.Cause(ctx)
	}
	advice.WarnOfRepeatedCalls(p.spec, p.plan.GetNotes()...)
	p.markReplans()
	return p.plan, nil
}

// planner holds the state of planning one job.
type planner struct {
	job      *workpb.JobContext
	spec     *pb.JobSpec
	deps     Deps
	planOnly bool // the plan is only shown, and the job will not run
	plan     *workpb.Plan
	queries  *sql.Planner // nil before the first query
	now      int64        // the time that queries see (see clock); 0 until a query reads it

	// These are the inputs of planning again.
	before      *workpb.Plan           // the plan of the job that this job replaces; nil if there is none
	pinned      []*workpb.LakeSnapshot // the versions of tables that earlier plans have read
	measured    []int64                // the measured sizes of results
	grown       []*workpb.Column       // the source's new columns, when Grow replans a stream
	opensAll    bool                   // holdBack is disabled for the source's objects
	opensTables bool                   // holdBack is disabled for the tables' objects
	finished    []*pb.Note             // notes about the interrupted commits that finishCommits has completed

	source   *input            // nil until it is opened
	inputs   map[string]*input // the tables that have been opened, by name
	catalog  *catalog.Catalog
	graph    *graph                                // the job's stages
	tables   []*workpb.Table                       // the tables that the job reads
	named    []*workpb.Table                       // the tables that the job's spec names
	listings map[*workpb.Table]*workpb.ListedTable // the listings of the tables that are not uploads
	defaults *pb.Source                            // the format options that several tables share; nil if there are none
	unparsed error                                 // the first error that tablesIn got when it parsed a query

	writes         endpoint.Output // the traits of the output
	output         sink.Sink       // nil if the result goes to the client
	target         sink.Target     // the output, if the job stages its result there
	folder         sink.FileTarget // the target, if it is a folder
	held           *source.Held    // the existing files that the job adds to; nil if there are none
	replacesOutput bool            // whether the commit may delete existing data; see wouldReplace

	bookmark  *bookmark.Draft               // nil if the job has none
	increment *increment                    // nil unless the job is incremental
	newValues *bookmarkpb.NewValues         // the source, if an incremental job recognizes records by their values
	canLoad   func(*workpb.StreamStep) bool // whether a step can load the stream's saved state; nil if none is saved
	// changedQuery means that the job differs from the earlier runs of its bookmark, and that this change is
	// allowed.
	changedQuery bool
}

func (p *planner) close() {
	for _, in := range p.inputs {
		in.access.Uploads.Close()
	}
	if p.queries != nil {
		_ = p.queries.Close()
	}
}

// startSQL opens p.queries on first use.
func (p *planner) startSQL(ctx context.Context) error {
	if p.queries != nil {
		return nil
	}
	opened, err := p.deps.Queries()
	if err != nil {
		return processor.Fatal("the job needs SQL, but %v", err)
	}
	// Don't let ctx interrupt this statement, because the next job reuses the instance.
	if err := opened.Exec(context.WithoutCancel(ctx), "SET TimeZone = "+duckdb.QuoteString(cmp.Or(p.spec.GetTimeZone(), "UTC"))); err != nil {
		return errors.Join(processor.Fatal("time_zone: %v", err), opened.Close())
	}
	p.queries = opened
	return nil
}

// engine is like startSQL, but returns p.queries.
func (p *planner) engine(ctx context.Context) (*sql.Planner, error) {
	err := p.startSQL(ctx)
	return p.queries, err
}

// failure converts an error to a *processor.Failure, if it is a problem with the source, a failed request, an I/O
// error or a refused query.
func failure(err error) error {
	if known, ok := errors.AsType[*processor.Failure](err); ok {
		return known
	}
	if failed := source.RequestFailure(err); failed != nil {
		return failed
	}
	if failed := processor.IOFailure(err); failed != nil {
		return failed
	}
	if refused, ok := errors.AsType[*derive.Refusal](err); ok {
		return processor.Fatal("%s", refused.Message)
	}
	switch problem, ok := errors.AsType[*source.Problem](err); {
	case !ok:
		return err
	case problem.Elsewhere() && !isUnservedURL(problem):
		return processor.InputMissing("%v", problem).WithKind(note.InputNotFound)
	case problem.Elsewhere(), errors.Is(problem, fs.ErrPermission):
		return processor.InputMissing("%v", problem)
	default:
		return processor.Fatal("%v", problem)
	}
}

// isUnservedURL reports whether an error is about a URL that this worker may not open.
func isUnservedURL(err error) bool {
	outside, ok := errors.AsType[*roots.Outside](err)
	return ok && location.IsURL(outside.Path)
}

// reword changes the message of a failure. It leaves other errors unchanged.
func reword(err error, change func(message string) string) error {
	if f, ok := errors.AsType[*processor.Failure](err); ok {
		f.Detail.Message = change(f.Detail.GetMessage())
	}
	return err
}

// make builds the plan. It does the cheap checks first. The spec has already passed jobspec.Check.
func (p *planner) make(ctx context.Context) (err error) {
	for _, s := range jobspec.Stages(p.spec) {
		if _, err := p.function(s.GetFunction()); s.GetFunction() != "" && err != nil {
			return err
		}
	}
	if faults := catalog.CheckParams(p.spec); len(faults) > 0 {
		return processor.Fatal("%v", faults)
	}
	for _, step := range []func(context.Context) error{
		p.findOutputTable, p.finishCommits, p.openBookmark, p.openIncrement, p.findTables, p.checkDefinition,
	} {
		if err := step(ctx); err != nil {
			return err
		}
	}
	p.graph, err = newGraph(p.spec, p.tables, func(query string) ([]string, error) { return p.catalog.Reads(ctx, query) })
	if err != nil {
		return err
	}
	if p.spec.GetFollow() != nil {
		return p.follow(ctx)
	}
	if p.output != nil && !p.deps.DryRun {
		if err := p.output.Check(ctx); err != nil {
			return p.adviseOnOutput(ctx, err)
		}
		p.replacesOutput = p.wouldReplace(ctx)
	}
	for _, step := range []func(context.Context) error{p.look, p.noteMissingParts, p.compareTables, p.readSource, p.describeTables} {
		if err := step(ctx); err != nil {
			return err
		}
	}
	b, err := p.build(ctx)
	err = p.explainNoMessage(err)
	if err == nil && p.holdsBack() {
		err = errHeldBack
	}
	if err == nil {
		err = cmp.Or(p.checkOptions(), b.explainScans(), b.draftCarried())
	}
	if err == nil {
		err = b.sink(ctx)
	}
	if err == nil {
		err = cmp.Or(p.unparsed, p.checkValueStage(), p.checkLimits(b.stages), b.placeScans(ctx))
	}
	if err == nil {
		b.noteUntyped(ctx)
		b.linkPipelines()
		err = p.draftBookmark(ctx)
	}
	if err == nil && p.target != nil && !p.planOnly { // do this last, so that failed planning leaves nothing behind
		p.plan.SinkMarker, err = p.mark(ctx)
	}
	return err
}

// finishCommits finishes interrupted commits to the output folder, before anything looks at its files.
func (p *planner) finishCommits(ctx context.Context) error {
	if _, isFolder := p.output.(sink.FileTarget); !isFolder || p.planOnly {
		return nil
	}
	// Open the sink here instead of using p.folder, which is nil for a stream.
	jobs, err := sink.In(p.deps.Roots, p.job).FinishCommits(ctx)
	for _, job := range jobs {
		p.finished = append(p.finished, note.FinishedCommit.New("job", job, "folder", p.spec.GetSink().GetFiles().GetFolder()))
	}
	for _, n := range p.finished {
		p.addNote(n)
	}
	return err
}
