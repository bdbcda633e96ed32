package runner

import (
	"context"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/cluster/telemetry"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/access/temp"
	"github.com/millrace/millrace/internal/engine/planner/sqlscript"
	"github.com/millrace/millrace/internal/engine/source"
	journalpb "github.com/millrace/millrace/internal/gen/journalv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file submits a job to a cluster. The workers share neither the client's working directory nor its pipes, so the
// job is first made independent of them:
//
//  1. submitWithInputs makes paths absolute, and puts standard input into the spec or lists the files to upload.
//  2. submitToCluster sends the spec, and saves a submission record for later retries.
//  3. submitWithUploads (uploads.go), which wraps the previous step if there are files, then sends their content.
//  4. awaitClusterJob (watch.go) waits for the job and delivers its result, if the caller wants that. For a stream
//     that reads standard input, appendStdinAndAwait (stream_input.go) sends that input meanwhile.

// Submission configures a job that runs on a cluster.
type Submission struct {
	// IdempotencyKey makes the submission safe to repeat. A repeated submission finds the same job, and continues the
	// job if it is incomplete. It may be empty.
	IdempotencyKey string
	// Record is the local journal of this submission, for later retries. The caller sets the server and the
	// output, and Submit fills in the rest and saves it. It may be nil.
	Record *journalpb.Header
	// DeliveredJobID is the ID of a complete job whose result is already in the output file, or "".
	DeliveredJobID string
	// SubmitOptions holds further options for api.Client.Submit, such as the user's name.
	SubmitOptions []api.SubmitOption
	// UploadAll sends the job's input, tables and programs to the cluster.
	UploadAll bool
	// ExtraUploadPaths are additional files and folders to upload for the job's programs. If there are any, UploadAll
	// is implied.
	ExtraUploadPaths []string
	// UploadTables names the tables to upload even without UploadAll.
	UploadTables []string
	// Wait makes Submit wait until the job ends, and read the job's result. A stream that reads standard input needs it.
	Wait bool
	// CancelOnInterrupt cancels the job if the user interrupts the wait. If it is false, an interruption
	// leaves the job running, except for a stream that reads standard input and has no key.
	CancelOnInterrupt bool
}

// Submit submits a job to a cluster. It may modify spec.
func Submit(ctx context.Context, client *api.Client, spec *pb.JobSpec, s Submission, o Options) error {
	r := newJobRun(client, spec, o)
	r.cancelsOnInterrupt = s.CancelOnInterrupt || FollowsStdin(spec) && s.IdempotencyKey == ""
	waitsForJob := s.Wait || r.PlanOnly
	if waitsForJob {
		ctx = api.WithRetryTimeout(ctx, api.RetryForever)
	}

	if err := r.submitWithInputs(ctx, s); err != nil {
		return r.emitEndEvent(ctx, preferInterruptCause(ctx, err))
	}
	if s.Wait && r.isAlreadyDelivered {
		r.addResultToSummary(r.latestJobStatus.Load())
	}
	if !waitsForJob || r.isAlreadyDelivered {
		return r.emitEndEvent(ctx, nil)
	}

	job := r.latestJobStatus.Load()
	await := r.awaitClusterJob
	if FollowsStdin(spec) {
		await = r.appendStdinAndAwait
	}
	err := await(ctx, job)
	r.saveSubmissionRecord(ctx, err == nil)

	if (s.UploadAll || len(s.ExtraUploadPaths) > 0) && note.OutputUnreachable.Caused(r.latestJobStatus.Load().GetFailure()) {
		r.emitNote(note.OutputOnWorkers.New())
	}
	if r.PlanOnly {
		_ = client.Remove(ctx, job.GetId()) // the job was only planned, so don't leave it in the cluster's job list
	}
	return r.emitEndEvent(ctx, err)
}

// submitWithInputs makes the job's inputs available to the workers, and submits the job.
func (r *jobRun) submitWithInputs(ctx context.Context, s Submission) error {
	s.UploadAll = s.UploadAll || len(s.ExtraUploadPaths) > 0
	if err := checkIncrementalInput(r.spec); err != nil {
		return err
	}
	if err := checkClusterInputs(r.spec, s.UploadAll); err != nil {
		return err
	}

	if FollowsStdin(r.spec) {
		r.spec.Source.Stdin = true
		r.spec.Source.Files = nil
	} else if ReadsStdin(r.spec) && !s.UploadAll {
		if err := r.inlineStdin(ctx); err != nil {
			return err
		}
	}
	if err := makePathsAbsolute(r.spec); err != nil {
		return err
	}

	hasUploads := s.UploadAll || len(s.UploadTables) > 0 || len(pythonAttachmentPaths(r.spec)) > 0 ||
		slices.ContainsFunc(jobspec.FlattenedStages(r.spec), uploadsPythonModules)
	if !hasUploads {
		return r.submitToCluster(ctx, s, nil)
	}
	return temp.WithFolder(func(folder string) error {
		if err := r.replacePipesWithFiles(ctx, folder); err != nil {
			return err
		}

		// toUpload is the subset of the job whose files are uploaded.
		toUpload := &pb.JobSpec{Source: &pb.Source{}, Tables: map[string]string{}}
		for _, name := range s.UploadTables {
			toUpload.Tables[name] = r.spec.GetTables()[name]
			if toUpload.Tables[name] == "" {
				return invalidRequestf("--upload-table: the job has no table %q: add --table %[1]s=FILE", name)
			}
		}
		if s.UploadAll {
			toUpload = r.spec
		}

		files, err := r.collectUploads(ctx, toUpload, s.ExtraUploadPaths...)
		if err != nil {
			return err
		}
		return r.submitWithUploads(ctx, s, files, folder)
	})
}

// submitToCluster submits the job together with the list of its uploads, but not their content. If the job's key
// already exists, it attaches to that job instead.
func (r *jobRun) submitToCluster(ctx context.Context, s Submission, uploads []*pb.Upload) error {
	ctx, span := telemetry.StartSpan(ctx, "submit")
	defer span.End()
	if len(uploads) > 0 { // giving up could leave a job that waits for files from a client that has exited
		ctx = api.WithRetryTimeout(ctx, api.RetryForever)
	}

	if err := r.submitSpec(ctx, s.IdempotencyKey, append(s.SubmitOptions, api.With(uploads), markNoAsyncFunctions)...); err != nil {
		r.warnIfStartUnconfirmed(ctx)
		return err
	}

	if s.IdempotencyKey != "" && r.submitResponse.GetExisted() {
		if err := r.attachToExistingJob(ctx, s, r.submitResponse); err != nil {
			return err
		}
		if r.isAlreadyDelivered || r.onlyReprintsResult(s) {
			return nil // keep the earlier submission record
		}
	}
	r.createSubmissionRecord(ctx, s, uploads)
	return nil
}

// warnIfStartUnconfirmed is called when a request that starts a job has failed. If the user has interrupted the
// request, the coordinator may have received it nevertheless.
func (r *jobRun) warnIfStartUnconfirmed(ctx context.Context) {
	if ctx.Err() != nil {
		r.emitAsNotice(note.ClientNotice.New("message", "the coordinator has not confirmed the job, but may still run it: check with millrace list"))
	}
}

// submitSpec sends r.spec to the coordinator, and stores the returned job in r.latestJobStatus.
func (r *jobRun) submitSpec(ctx context.Context, key string, options ...api.SubmitOption) (err error) {
	r.startedAt = time.Now()
	if r.Output.CanReset() {
		options = append(options, jobspec.WithClientOptions(&workpb.ClientOptions{CanReread: true}))
	}
	addsToFile := r.spec.GetIncremental() && !r.spec.GetStartOver()
	if jobspec.HasProgram(r.spec) && !addsToFile && FileStatVersion(r.Output.Path()) != "" {
		options = append(options, jobspec.WithClientOptions(&workpb.ClientOptions{ReplacesFile: true}))
	}

	var job *pb.Job
	if r.PlanOnly {
		job, err = r.client.Plan(ctx, r.spec, options...)
	} else {
		r.submitResponse, err = r.client.Ensure(ctx, r.spec, key, options...)
		job = r.submitResponse.GetJob()
	}
	r.latestJobStatus.Store(job)
	return err
}

// checkClusterInputs returns an error if the job reads a pipe that can't reach a cluster's workers. The
// parameter upload says whether the user passed --upload.
func checkClusterInputs(spec *pb.JobSpec, upload bool) error {
	isStream := spec.GetFollow() != nil
	for pipe := range pipeInputs(spec) {
		if isStream {
			return invalidRequestf("a stream can follow a pipe only as standard input: write PROGRAM | millrace submit --follow … -")
		}
		if !upload {
			return invalidRequestf("the workers can't read the pipe %s: save it to a file that they can read, or add --upload", pipe)
		}
	}
	return nil
}

// quotedParentPathPattern matches a quoted text in a query that may be a path with `..`.
var quotedParentPathPattern = regexp.MustCompile(`['"$]([^'"$\n]*/)?\.\./[^'"$\n]*['"$]`)

// makePathsAbsolute resolves a job's relative paths against the working directory, because the workers
// have a different working directory. It refuses `..` after a symbolic link, because workers shorten link/../x to x.
func makePathsAbsolute(spec *pb.JobSpec) error {
	workDir, err := os.Getwd()
	if err != nil {
		return fmt.Errorf("find the working directory: %w", err)
	}

	paths := []string{spec.GetSource().GetFolder(), spec.GetSink().GetFiles().GetFolder()}
	entries := slices.Concat(spec.GetSource().GetFiles(), slices.Sorted(maps.Values(spec.GetTables())))
	for _, query := range jobspec.SQLQueryFields(spec) {
		bound, _ := sqlscript.BindParams(*query, spec.GetParams()) // the planner reports the error
		for _, literal := range quotedParentPathPattern.FindAllString(bound, -1) {
			entries = append(entries, strings.Trim(literal, `'"$`))
		}
	}
	for _, entry := range entries {
		paths = append(paths, source.JoinSourceFolder(spec.GetSource(), entry))
	}
	for _, path := range paths {
		if err := dataroots.CheckDotDotAfterSymlink(path); err != nil {
			return invalidRequestf("%v", err)
		}
	}

	// Input paths, table paths and paths in queries stay as they were given. Only the folder that they are
	// relative to is made absolute.
	if len(spec.GetSource().GetFiles()) > 0 || len(spec.GetTables()) > 0 || len(jobspec.SQLQueryFields(spec)) > 0 {
		s := ensureSource(spec)
		s.Folder = location.Clean(absolutePath(workDir, s.GetFolder()))
	}
	for _, stage := range jobspec.FlattenedStages(spec) {
		if p, ok := stage.GetProcessor().(*pb.Stage_Python); ok && !filepath.IsAbs(p.Python) && !isGeneratedPythonStage(stage) {
			p.Python = filepath.Join(workDir, p.Python)
		}
	}
	if files := spec.GetSink().GetFiles(); files != nil {
		files.Folder = location.Clean(absolutePath(workDir, files.GetFolder()))
	}
	return nil
}

// absolutePath resolves a path against a folder. It leaves absolute paths and URLs unchanged.
func absolutePath(folder, path string) string {
	if location.IsAbs(path) {
		return path
	}
	return location.Join(folder, path)
}

// ensureSource returns a job's source, and creates it if necessary.
func ensureSource(spec *pb.JobSpec) *pb.Source {
	if spec.Source == nil {
		spec.Source = &pb.Source{}
	}
	return spec.Source
}

// replaceInputPath replaces an old path with a new one in the job's input files and tables.
func replaceInputPath(spec *pb.JobSpec, old, path string) {
	for i, file := range spec.GetSource().GetFiles() {
		if file == old {
			spec.Source.Files[i] = path
		}
	}
	for table, file := range spec.GetTables() {
		if file == old {
			spec.Tables[table] = path
		}
	}
}
