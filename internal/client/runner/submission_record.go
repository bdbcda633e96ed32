package runner

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/journal"
	"github.com/millrace/millrace/internal/contract/jobspec"
	journalpb "github.com/millrace/millrace/internal/gen/journalv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A submission record is the journal that the client saves when it submits a job to a cluster. It is a header with the
// paths of the job's code and output file. A retry takes local paths only from the record, so a coordinator can't make
// the client read or write other files.

// clusterJobIDPattern matches the job IDs that a coordinator assigns. No record is saved under any other ID, because
// such an ID could name a local run's journal, or a path.
var clusterJobIDPattern = regexp.MustCompile(`^[a-z0-9]{5}-[0-9]{1,20}$`)

// createSubmissionRecord saves the submission record of the job that was just submitted.
func (r *jobRun) createSubmissionRecord(ctx context.Context, s Submission, uploads []*pb.Upload) {
	workDir, err := os.Getwd()
	if err != nil || s.Record == nil || r.PlanOnly || !clusterJobIDPattern.MatchString(r.latestJobStatus.Load().GetId()) {
		return
	}

	h := s.Record
	h.WorkDir = workDir
	h.Key = s.IdempotencyKey
	h.Modules = pythonPathsByStage(r.spec, workDir)
	if slices.ContainsFunc(jobspec.FlattenedStages(r.spec), isGeneratedPythonStage) && s.IdempotencyKey != "" {
		h.Output = nil
		h.Obstacle = fmt.Sprintf("runs a function of a Python session: repeat that call with key=%q", s.IdempotencyKey)
	}
	h.Identity = &workpb.JobIdentity{Incremental: r.spec.GetIncremental(), ResetsBookmark: r.spec.GetStartOver()}
	h.Code = absoluteScriptVersions(r.spec)

	temporary := pythonAttachmentPaths(r.spec)
	for _, file := range uploads {
		if jobspec.IsWorkDirUpload(file) && !slices.Contains(temporary, file.GetPath()) {
			h.Programs = append(h.Programs, file)
		}
	}

	r.submissionRecord = h
	h.Job = &pb.Job{Id: r.latestJobStatus.Load().GetId()}
	if s.IdempotencyKey != "" {
		reuseFirstSubmissionPaths(ctx, h, r.latestJobStatus.Load())
	}
	r.saveSubmissionRecord(ctx, false)
}

// reuseFirstSubmissionPaths handles a submission that repeats an earlier key. It copies the paths from the job's first
// record into h. The job still refers to its Python stages by those paths, and `millrace retry` looks for the job
// in the first working directory.
func reuseFirstSubmissionPaths(ctx context.Context, h *journalpb.Header, job *pb.Job) {
	journals, err := journal.OpenExisting(ctx, "")
	if err != nil {
		return
	}
	defer journals.Close()

	first, err := journals.Find(ctx, job.GetId())
	if err != nil || first.Key != h.Key || !proto.Equal(first.Job.GetSubmitted(), job.GetSubmitted()) {
		return
	}

	h.Modules = first.Modules
	// If programs were uploaded, keep the new working directory, because their names are relative to it.
	if first.WasStartedIn(h.WorkDir) || len(h.Programs) > 0 {
		return
	}
	if h.Output.GetFile() != "" {
		h.Output.File = absolutePath(h.WorkDir, h.Output.File)
	}
	h.WorkDir = first.WorkDir
}

// absoluteScriptVersions returns the versions of the scripts that commands name by an absolute path. Workers read these
// scripts directly.
func absoluteScriptVersions(spec *pb.JobSpec) map[string]string {
	versions := map[string]string{}
	for _, stage := range jobspec.FlattenedStages(spec) {
		for _, path := range codeFiles(stage) {
			if filepath.IsAbs(path) && strings.Contains(stage.GetCommand(), path) {
				versions[path] = FileStatVersion(path)
			}
		}
	}
	return versions
}

// refreshScriptVersions returns the paths of the scripts in a submission record that have changed since the record was
// saved. It also updates their versions in the record.
func refreshScriptVersions(h *journalpb.Header) []string {
	before := maps.Clone(h.GetCode())
	for path := range before {
		h.Code[path] = FileStatVersion(path)
	}
	return changedCodeFiles(before, h.GetCode())
}

// saveSubmissionRecord updates the job's submission record, if it has one. The parameter succeeded says that the client
// has watched the job to its end, without an error.
func (r *jobRun) saveSubmissionRecord(ctx context.Context, succeeded bool) {
	h := r.submissionRecord
	job := r.latestJobStatus.Load()
	if h == nil {
		return
	}

	h.Job = &pb.Job{Id: h.Job.Id, Title: job.GetTitle(), User: job.GetUser(), Submitted: job.GetSubmitted(), State: job.GetState()}
	h.Complete = h.Complete || succeeded && job.GetState() == pb.JobState_JOB_STATE_DONE
	if h.Output != nil && r.Output != nil && r.Output.SavedOutput() != nil {
		h.Output.Replaces = FileStatVersion(absolutePath(h.WorkDir, h.Output.File))
	}

	ctx = context.WithoutCancel(ctx)
	if journals, err := journal.Open(ctx, ""); err == nil {
		defer journals.Close()
		// Ignore the error, because submitting must work without a home folder. A later retry reports that the
		// record is missing.
		_ = journals.PutHeader(ctx, h)
	}
}

// maxResentProgramFiles is the number of program files up to which a retry request lists all of them. Above that, it
// lists only the files whose size or time has changed, so that the request stays small.
const maxResentProgramFiles = 1000

// addCurrentCodeToRetry adds the current versions of the job's code files to a retry request. The submission record h
// names these files. A file that can't be read only causes a notice, because the job can keep its earlier version.
func (r *jobRun) addCurrentCodeToRetry(request *pb.RetryJobRequest, h *journalpb.Header) error {
	request.Modules = map[string]string{}
	var unreadable error
	for stage, path := range h.GetModules() {
		text, err := readPythonFile(path)
		unreadable = cmp.Or(unreadable, err)
		if err == nil {
			request.Modules[stage] = text
		}
	}

	u := newUploadList(h.GetWorkDir())
	for _, file := range h.GetPrograms() {
		u.pythonFileSelection.MarkAlwaysSent(file.GetPath())
	}
	for _, file := range h.GetPrograms() {
		path := file.GetPath()
		info, err := os.Stat(path)
		if err != nil {
			unreadable = err
			continue
		}

		hasChanged := info.Size() != file.GetSizeBytes() || info.ModTime().UnixNano() != file.GetModifiedUnixNanos()
		isRelocated := filepath.Clean(path) != filepath.Join(h.GetWorkDir(), file.GetName())
		switch {
		case hasChanged && !isRelocated:
			// The record doesn't say which files are a command's scripts, but functions and modules of packages are not.
			_, initErr := os.Stat(filepath.Join(filepath.Dir(path), "__init__.py"))
			isFunction := slices.Contains(slices.Collect(maps.Values(h.GetModules())), path)
			err = u.addWithImports(path, initErr != nil && !isFunction)
		case hasChanged || len(h.GetPrograms()) <= maxResentProgramFiles:
			err = u.addProgramFileAs(file.GetName(), path)
		}
		if err != nil {
			return err
		}
	}

	r.warnOfOmittedPackageFiles(&u.pythonFileSelection)
	if unreadable != nil {
		r.emitNoticef("the job keeps its earlier version of a file: %v", unreadable)
	}

	for _, file := range u.files {
		// Clear SameAs, because it is an index into this list, which differs from the job's list.
		file.SameAs = 0
	}
	request.Programs = u.files
	return nil
}
