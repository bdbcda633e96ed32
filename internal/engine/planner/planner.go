// Package planner turns a job's spec into a plan: which stages run, which steps each stage has, and how its input is
// cut into batches. It leaves the analysis of SQL to package sqlsplit, and the exact end of each batch to the
// coordinator. It asks connectors for their traits, and names none.
//
// # Phases
//
// A plan is made in four phases. Each has a file, and changes no earlier phase's result.
//
//  1. List (phase_list.go): each input's connector returns a connector.Listing. An incremental job gets only what is
//     new, and the objects that a query's conditions on folders seem to exclude are pruned tentatively.
//  2. Infer (phase_infer.go): package infer finds each listing's format and dialect. It finds the types when the
//     first step needs them, because a program can read files that have none. A stream uses its first records.
//  3. Build (phase_build.go): the stageBuilder adds the user's stages and the sink. It works on its own copy of each
//     input's files and columns, which a query's filters narrow. query_strategy.go chooses how each query runs.
//  4. Scan (phase_scan.go): the remaining fragments get their positions, and each stage learns which ones it reads.
//
// Planning again repeats all phases with more information: measured sizes (ReplanProcessor), wider types
// (JobContext.widenings), a stream's new columns (ReplanForNewColumns), the objects that were pruned wrongly
// (errPrunedNeededObjects), or the doubtful columns with which the job computes (errNeedsDoubtfulValue).
package planner

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/advice"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/access/netpolicy"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/planner/catalog"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/function"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/source/uploads"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
	"github.com/millrace/millrace/internal/storage/store"
)

// Deps is what the planner needs from its worker.
type Deps struct {
	// GoFunctions are the Go functions in the worker's binary. It may be nil.
	GoFunctions *function.Registry
	// DeployedFunctions are the worker's Python functions, by name.
	DeployedFunctions map[string]DeployedFunction
	// Threads is the number of threads for listing and indexing. Zero means all cores.
	Threads int
	// ClusterSlots is the number of slots in the cluster that may run the job. It is 0 if there is only this
	// machine.
	ClusterSlots int
	// RunsOnSSHHosts means that the hosts of `run --ssh` run the batches. They must fetch local files over the network,
	// like objects in a bucket.
	RunsOnSSHHosts bool
	// IsResumable means that the user wants finished batches to survive a failure of this process.
	IsResumable bool
	// SlotMemoryBytes is how much memory the job gets in one of this worker's slots.
	SlotMemoryBytes int64
	// RunSampleQuery runs a query over a sample of the input, so that the planner can see how many rows it returns. It
	// is used only on one machine, and may be nil.
	RunSampleQuery func(ctx context.Context, step *workpb.SqlStep, in processor.Input, out processor.Output) error
	// IsPythonAsync asks Python whether the function of a stage is async. If IsPythonAsync is nil, no function counts
	// as async.
	IsPythonAsync func(context.Context, *workpb.JobContext, *pb.Stage) (bool, error)
	// PythonImports returns the user's own files that a Python file imports. It is nil unless the worker runs only the
	// jobs of its own user.
	PythonImports func(path string) []string
	// OpenSQL opens the SQL engine. If it is nil, sql.OpenPlanner is used.
	OpenSQL func() (*sql.Planner, error)
	// DisableSQL means that the worker must not open DuckDB. A job that needs DuckDB then waits for another worker.
	DisableSQL bool
	// OpenConnector finds the connector of an input. If it is nil, the registered connectors are asked.
	OpenConnector func(connector.Env, context.Context, *pb.Source) (connector.Source, *connector.Connector, error)
	// QueryAnalysisCache caches the analyses of queries. It may be nil.
	QueryAnalysisCache *sqlsplit.Cache
	// ForcedStrategy makes the planner divide queries in a given way. It is nil except in tests.
	ForcedStrategy *sqlsplit.StrategyEnumerator
	// PrewarmDuckDB starts a DuckDB instance in advance. The planner calls it if batches can't reuse the planner's own
	// instance. It may be nil.
	PrewarmDuckDB func()
	// DataRoots are the folders whose files may be read and written. Nil allows all folders.
	DataRoots *dataroots.Roots
	// NestedDataRoots are the data roots of other workers that lie inside DataRoots.
	NestedDataRoots []string
	// ComparesCopies makes the planner fingerprint the listed files, because workers have different folders at their path.
	ComparesCopies bool
	// NetworkRules holds the addresses that may be reached. Nil allows all addresses.
	NetworkRules *netpolicy.Rules
	// BookmarkStore has the bookmarks.
	BookmarkStore store.Store
	// Uploads are the files that the job's client has uploaded.
	Uploads *uploads.JobFiles
	// TempDir is the folder for unpacked copies of archives. Each copy is limited to MaxTempCopyBytes, unless
	// MaxTempCopyBytes is 0.
	TempDir          string
	MaxTempCopyBytes int64
	// StoreFolders are the folders that hold this process's store. An incremental job leaves them out of its input.
	StoreFolders []string
	// SampleStreamStart waits for the first records of a stream's input, and then until hooks.IsEnough accepts them.
	SampleStreamStart func(ctx context.Context, of *pb.JobSpec, hooks SampleHooks) (*StreamStart, error)
	// OnWait receives the notes to show while a stream waits for its input. Each call replaces the earlier notes.
	OnWait func([]*pb.Note)
	// LoadPreviousStreamPlan returns the plan that a stream's earlier job has stored in the bookmark. Workers set it to
	// stream.LoadPreviousPlan.
	LoadPreviousStreamPlan func(
		context.Context, store.Store, *bookmark.Draft, sink.Sink,
	) (_ *workpb.Plan, canLoad func(*workpb.StreamStep) bool, _ error)
	// IsDryRun means that a stream ends with the existing data, and that a webhook's requests are only printed.
	IsDryRun bool
	// DryRunSpec is the real job whose commands this dry run prints, or nil. The real job determines which inputs
	// need an invocation.
	DryRunSpec *pb.JobSpec
}

func (d *Deps) connectorEnv() connector.Env {
	return connector.Env{Roots: d.DataRoots, Network: d.NetworkRules}
}

func (d Deps) withDefaults() Deps {
	if d.OpenSQL == nil {
		d.OpenSQL = sql.OpenPlanner
	}
	if d.OpenConnector == nil {
		d.OpenConnector = connector.Env.OpenSource
	}
	return d
}

func (d *Deps) hasSQL() bool { return drivers.DuckDB.IsLinked() && !d.DisableSQL }

// StreamStart is the start of a stream's input.
type StreamStart struct {
	// SamplePath is a temporary file with the first records. The caller removes it. InputName is how messages refer to
	// the input.
	SamplePath, InputName string
	// Sample is the text of the file at SamplePath. It is empty for messages with schemas.
	Sample []byte
	// PositionsByFragment holds the position at which reading begins, for each fragment that is not read from its
	// start.
	PositionsByFragment map[string]int64
	// AwaitedFiles becomes workpb.StreamStep.AwaitedFiles.
	AwaitedFiles []byte
	// WindowCutoff is the time before which windows are left out. If it is zero, no windows are left out.
	WindowCutoff time.Time
	// IsAppended means that producers append the input, in contrast to a local pipe.
	IsAppended bool

	rejectsPreamble bool // as in workpb.StreamStep
}

// Plan makes a job's plan, and creates the staging area in the job's output. A failure has the class FATAL if it
// would recur on a retry. It has the class INPUT_MISSING if a worker that sees other files might succeed, and
// UNAVAILABLE after an I/O error or an outage.
func Plan(ctx context.Context, job *workpb.JobContext, deps Deps) (*workpb.Plan, error) {
	// The coordinator gives this plan to other jobs of the same shape, so plan from nothing but what they have in common.
	if template := jobspec.ShapeTemplate(job.GetSpec()); template != nil {
		job = proto.CloneOf(job)
		job.Spec = template
	}
	return newPlanner(job, deps).planWithRetries(ctx)
}

func newPlanner(job *workpb.JobContext, deps Deps) *planner {
	p := &planner{
		job:               job,
		spec:              withDeployedFunctionsAsPython(job.GetSpec(), deps.DeployedFunctions),
		previousPlan:      job.GetPlan(),
		pinnedSnapshots:   job.GetPlan().GetSnapshots(),
		isPlanOnly:        job.GetPlanOnly(),
		deps:              deps.withDefaults(),
		plan:              &workpb.Plan{Encoding: job.GetSpec().GetSource().GetEncoding()},
		sinkTraits:        connectorspec.TraitsForSink(job.GetSpec().GetSink()),
		tableInputsByName: map[string]*input{},
		prefixes:          &source.Prefixes{},
		listingsByTable:   map[*workpb.Table]*workpb.ListedTable{},
		doubtfulUses:      map[inputColumn]sqlsplit.Use{},
		tracedQueries:     map[string]string{},
	}
	p.openSinks(job)
	return p
}

// cloneForRetry returns a new planner for another try at the same job.
func (p *planner) cloneForRetry() *planner {
	next := newPlanner(p.job, p.deps)
	next.pinnedSnapshots = slices.Concat(p.plan.GetSnapshots(), p.pinnedSnapshots)
	next.queryTimeMicros = p.queryTimeMicros
	next.isPlanOnly = p.isPlanOnly
	next.forgetsSourceColumns = p.forgetsSourceColumns
	next.prefixes = p.prefixes
	next.measuredResultBytes = p.measuredResultBytes
	next.finishedCommits = p.finishedCommits
	next.doubtfulUses = p.doubtfulUses
	return next
}

func (p *planner) openSinks(job *workpb.JobContext) {
	p.stagingTarget = p.deps.connectorEnv().NewStagedSink(job)
	p.outputSink = p.deps.connectorEnv().NewSink(job)
	p.outputFolder, _ = p.stagingTarget.(sink.OutputFolder)
}

// addNote adds a note to the plan, unless the plan already has it. Duplicates occur because a table may be listed
// twice.
func (p *planner) addNote(n *pb.Note) { p.plan.Notes = note.AppendUnique(p.plan.Notes, n) }

// planWithRetries plans the job. It starts over if a file has grown whose last record was taken to be complete, if
// the job computes with a doubtful column, if objects were pruned that the job may need, or if types were guessed
// without any values.
func (p *planner) planWithRetries(ctx context.Context) (*workpb.Plan, error) {
	plan, err := p.planOnce(ctx)
	if p.prefixes.RestartIfGrown(p.deps.DataRoots) || p.hasNewDoubtfulUses {
		return p.cloneForRetry().planWithRetries(ctx)
	}

	failed, _ := errors.AsType[*processor.Failure](err)
	if p.hasUnconfirmedPruning() && (failed == nil || failed.Class == pb.OutcomeClass_OUTCOME_CLASS_FATAL) {
		// Plan again with more objects, because the query may name a column that only the pruned objects have.
		return p.cloneWithLessPruning().planWithRetries(ctx)
	}
	if p.mayBindWithUnknownColumns(err) {
		again := p.cloneForRetry()
		again.forgetsSourceColumns = true
		return again.planWithRetries(ctx)
	}

	// If planning has failed or was interrupted, keep the receipts, so that the next run can still adopt a commit.
	if err == nil && p.finishesCommits() {
		sink.NewOutputFolder(p.deps.DataRoots, p.job).EndHandover(ctx, p.finishedCommits)
	}
	if failed != nil {
		for _, n := range p.finishedCommitNotes() { // a refused job has no plan, so put its notes into the error
			failed.Detail.Message = n.GetText() + "; then: " + failed.Error()
		}
	}
	p.addFormatHintsToError(err)
	return plan, err
}

func (p *planner) planOnce(ctx context.Context) (*workpb.Plan, error) {
	defer p.close()
	if err := jobspec.CheckNoUnknownFields(p.spec); err != nil {
		return nil, processor.Ineligible("%v: this worker is older than its coordinator, so upgrade it", err)
	}

	err := p.runPlanningPhases(ctx)
	if err == nil {
		p.warnOfUnparsedColumns()
	}
	p.plan.LeavesInput = p.plan.LeavesInput || slices.ContainsFunc(p.plan.GetNotes(), note.ForbidsSuccess)
	p.warnOfDeletedInputFiles(ctx, err) // do this before planEmptyRun, whose commit deletes the list of known files
	if errors.Is(err, errNoNewInput) {
		err = p.planEmptyRun(ctx)
	} else if err == nil && p.incremental != nil && p.bookmark.BaseCommit != nil {
		// For a stream, the driver adds these notes.
		p.plan.Notes = note.AppendUnique(p.plan.Notes, advice.ForLostFunctionState(p.spec)...)
	}
	if err != nil {
		if p.wasRefusedSQL { // the callers of ensureSQLEngine may have reworded its error
			err = processor.MissingDriver(drivers.DuckDB)
		}
		failure := classifyError(sink.ToBookmarkFailure(p.plan.GetBookmark().GetMarker().GetId(), err))
		return nil, cmp.Or(context.Cause(ctx), failure)
	}

	// Discard the plan if planning was canceled, because an interrupted query may have been mistaken for a real
	// result.
	if ctx.Err() != nil {
		return nil, context.Cause(ctx)
	}
	advice.AppendRepeatedCallsCaution(p.spec, p.plan.GetNotes()...)
	p.requireDrivers()
	p.fingerprintReplanSteps()
	p.plan.DataFolders = p.findDataFolders(ctx)
	if ctx.Err() != nil { // the digests are incomplete
		return nil, context.Cause(ctx)
	}
	return p.plan, nil
}

// planner holds the state of planning one job.
type planner struct {
	job             *workpb.JobContext
	spec            *pb.JobSpec
	deps            Deps
	isPlanOnly      bool // the plan is only shown, and the job will not run
	plan            *workpb.Plan
	sqlEngine       *sql.Planner // nil before the first query
	wasRefusedSQL   bool         // planning has needed DuckDB despite Deps.DisableSQL
	queryTimeMicros int64        // the time that queries see (see pinQueryTime); 0 until a query reads it

	// These are the inputs of planning again.
	previousPlan         *workpb.Plan           // the plan of the job that this job replaces; nil if there is none
	pinnedSnapshots      []*workpb.LakeSnapshot // the versions of tables that earlier plans have read
	measuredResultBytes  []int64                // the measured sizes of results
	distinctKeyTypes     []string               // see ReplanForNewColumns
	newStreamColumns     []*workpb.Column       // the source's new columns; see ReplanForNewColumns
	skipsSourcePruning   bool                   // pruneObjectsTentatively is disabled for the source's objects
	skipsTablePruning    bool                   // pruneObjectsTentatively is disabled for the tables' objects
	forgetsSourceColumns bool                   // the queries didn't bind to a source without values; see forgetMadeUpColumns
	finishedCommits      []sink.FinishedCommit  // the interrupted commits that finishInterruptedCommits has completed

	// doubtfulUses holds what the job is known to do with its doubtful columns. All tries at planning share it.
	doubtfulUses       map[inputColumn]sqlsplit.Use
	hasNewDoubtfulUses bool // this try has added to doubtfulUses
	// tracedQueries maps the job's queries to their sqlsplit.DoubtTrace.Query, if they read doubtful columns.
	tracedQueries map[string]string

	source            *input            // nil until it is opened
	tableInputsByName map[string]*input // the tables that have been opened, by name
	catalog           *catalog.Catalog
	graph             *jobGraph                             // the job's stages
	tables            []*workpb.Table                       // the tables that the job reads
	declaredTables    []*workpb.Table                       // the tables that the job's spec names
	listingsByTable   map[*workpb.Table]*workpb.ListedTable // the listings of the tables that are not uploads
	// prefixes has the part of each growing file that the job reads. All tries at planning the job share it.
	prefixes            *source.Prefixes
	sharedFormatOptions *pb.Source // the format options that several tables share; nil if there are none
	queryParseErr       error      // the first error that tablesReadBy got when it parsed a query

	sinkTraits     connectorspec.OutputTraits // the traits of the output
	outputSink     sink.Sink                  // nil if the result goes to the client
	stagingTarget  sink.StagedTarget          // the output, if the job stages its result there
	outputFolder   sink.OutputFolder          // the target, if it is a folder
	existingOutput *source.ExistingOutput     // the existing files that the job adds to; nil if there are none
	replacesOutput bool                       // whether the commit may delete existing data; see wouldReplaceExistingData

	bookmark           *bookmark.Draft               // nil if the job has none
	incremental        *incrementalState             // nil unless the job is incremental
	newValues          *bookmarkpb.NewValues         // the source, if an incremental job recognizes records by their values
	canLoadStreamState func(*workpb.StreamStep) bool // whether a step can load the stream's saved state; nil if none is saved
	// hasQueryChanged means that the job differs from the earlier runs of its bookmark, and that this change is
	// allowed.
	hasQueryChanged bool

	readsAppendedInput bool // see StreamStart.IsAppended
}

func (p *planner) close() {
	for _, in := range p.tableInputsByName {
		in.fileAccess.Uploads.Close()
	}
	if p.sqlEngine != nil {
		_ = p.sqlEngine.Close()
	}
}

// ensureSQLEngine opens p.sqlEngine on first use.
func (p *planner) ensureSQLEngine(ctx context.Context) error {
	if p.sqlEngine != nil {
		return nil
	}
	opened, err := p.deps.OpenSQL()
	if err != nil {
		p.wasRefusedSQL = p.deps.DisableSQL
		return processor.Fatal("the job needs SQL, but %v", err)
	}
	// Don't let ctx interrupt this statement, because the next job reuses the instance.
	if err := opened.Exec(context.WithoutCancel(ctx), "SET TimeZone = "+duckdb.QuoteString(cmp.Or(p.spec.GetTimeZone(), "UTC"))); err != nil {
		return errors.Join(processor.Fatal("time_zone: %v", err), opened.Close())
	}
	p.sqlEngine = opened
	return nil
}

// openSQLEngine is like ensureSQLEngine, but returns p.sqlEngine.
func (p *planner) openSQLEngine(ctx context.Context) (*sql.Planner, error) {
	err := p.ensureSQLEngine(ctx)
	return p.sqlEngine, err
}

// classifyError converts an error to a *processor.Failure, if it is a problem with the source, a missing driver, a
// failed request, an I/O error or a refused query.
func classifyError(err error) error {
	if known, ok := errors.AsType[*processor.Failure](err); ok {
		return known
	}
	if failed := processor.AsMissingDriver(err); failed != nil {
		return failed
	}
	// A worker without the driver for buckets has no URL among its data roots, so those are not the real obstacle.
	if isForbiddenURLError(err) && !drivers.Buckets.IsLinked() {
		return processor.MissingDriver(drivers.Buckets)
	}
	if failed := source.AsRequestFailure(err); failed != nil {
		return failed
	}
	if failed := processor.AsIOFailure(err); failed != nil {
		return failed
	}
	if refused, ok := errors.AsType[*sqlsplit.QueryError](err); ok {
		return processor.Fatal("%s", refused.Message)
	}
	switch problem, ok := errors.AsType[*source.InputError](err); {
	case !ok:
		return err
	case problem.MaySucceedOnOtherWorker() && !isForbiddenURLError(problem):
		return processor.InputMissing("%v", problem).WithNoteKind(note.InputNotFound)
	case problem.MaySucceedOnOtherWorker(), errors.Is(problem, fs.ErrPermission):
		return processor.InputMissing("%v", problem)
	default:
		return processor.Fatal("%v", problem)
	}
}

// isForbiddenURLError reports whether an error is about a URL that this worker may not open.
func isForbiddenURLError(err error) bool {
	outside, ok := errors.AsType[*dataroots.DeniedPathError](err)
	return ok && location.IsURL(outside.Path)
}

// rewriteFailureMessage changes the message of a failure. It leaves other errors unchanged.
func rewriteFailureMessage(err error, change func(message string) string) error {
	if f, ok := errors.AsType[*processor.Failure](err); ok {
		f.Detail.Message = change(f.Detail.GetMessage())
	}
	return err
}

// runPlanningPhases builds the plan. It does the cheap checks first. The spec has already passed jobspec.Check.
func (p *planner) runPlanningPhases(ctx context.Context) (err error) {
	for _, s := range jobspec.FlattenedStages(p.spec) {
		if err := p.checkFunctionStage(s); err != nil {
			return err
		}
	}
	if problems := catalog.CheckParams(p.spec); len(problems) > 0 {
		return processor.Fatal("%v", problems)
	}

	for _, step := range []func(context.Context) error{
		p.detectOutputTable,
		p.finishInterruptedCommits,
		p.openBookmark,
		p.loadIncrementalState,
		p.resolveSourceAndTables,
		p.chooseGoResultRules,
		p.checkJobMatchesBookmark,
	} {
		if err := step(ctx); err != nil {
			return err
		}
	}
	p.graph, err = newJobGraph(p.spec, p.tables, func(query string) ([]string, error) { return p.catalog.TableNamesReadBy(ctx, query) })
	if err != nil {
		return err
	}

	if p.spec.GetFollow() != nil {
		return p.planStream(ctx)
	}
	return p.planFiniteJob(ctx)
}

// planFiniteJob runs the remaining phases for a job that is not a stream.
func (p *planner) planFiniteJob(ctx context.Context) error {
	if p.outputSink != nil && !p.deps.IsDryRun {
		if err := p.outputSink.Check(ctx); err != nil {
			return p.refineOutputNotEmptyError(ctx, err)
		}
		p.replacesOutput = p.wouldReplaceExistingData(ctx)
	}
	for _, step := range []func(context.Context) error{
		p.inspectOutputFolder, p.warnIfPartFilesMissing, p.recordLookupTableVersions, p.prepareSource, p.inferTableSchemas,
	} {
		if err := step(ctx); err != nil {
			return err
		}
	}

	b, err := p.buildStages(ctx)
	if err != nil {
		return p.addEmptyTopicHint(err)
	}
	if p.hasUnconfirmedPruning() {
		return errPrunedNeededObjects
	}
	if err := p.checkUnusedOptions(); err != nil {
		return err
	}
	if err := b.reportConnectorScans(); err != nil {
		return err
	}
	if err := b.recordStateInBookmark(); err != nil {
		return err
	}
	if err := b.addSink(ctx); err != nil {
		return err
	}

	// The stages are now final.
	if p.queryParseErr != nil {
		return p.queryParseErr
	}
	if err := p.checkFailedValuesTraceable(); err != nil {
		return err
	}
	if err := p.checkLimitsEnforceable(b.stages); err != nil {
		return err
	}
	if err := b.assignScanFragments(ctx); err != nil {
		return err
	}
	b.markPipelinedStages()

	if isRepeated, err := p.skipRepeatedAppend(ctx); isRepeated || err != nil {
		return err
	}

	// Write last, so that failed planning leaves nothing behind.
	if err := p.saveBookmarkDraft(ctx); err != nil {
		return err
	}
	if p.stagingTarget != nil && !p.isPlanOnly {
		p.plan.SinkMarker, err = p.createStagingArea(ctx)
	}
	return err
}

// finishInterruptedCommits finishes interrupted commits to the output folder, before anything looks at its files.
func (p *planner) finishInterruptedCommits(ctx context.Context) error {
	if !p.finishesCommits() {
		return nil
	}
	// Open the sink here instead of using p.outputFolder, which is nil for a stream.
	commits, err := sink.NewOutputFolder(p.deps.DataRoots, p.job).FinishCommits(ctx)
	p.finishedCommits = append(p.finishedCommits, commits...)
	for _, n := range p.finishedCommitNotes() {
		p.addNote(n)
	}
	return err
}

// finishesCommits reports whether the job is going to write to a folder, and so must finish the commits there.
func (p *planner) finishesCommits() bool {
	_, isFolder := p.outputSink.(sink.OutputFolder)
	return isFolder && !p.isPlanOnly
}

func (p *planner) finishedCommitNotes() (notes []*pb.Note) {
	for _, c := range p.finishedCommits {
		notes = append(notes, note.FinishedCommit.New("job", c.Job, "folder", p.spec.GetSink().GetFiles().GetFolder()))
	}
	return notes
}
