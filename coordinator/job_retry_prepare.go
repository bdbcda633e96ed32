package coordinator

import (
	"bytes"
	"cmp"
	"context"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/rpc"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/output"
)

// preparedRetry is a validated request to retry a job. It is prepared outside the owner goroutine, because the job's spec
// may have to be read from the store.
type preparedRetry struct {
	ledger.JobRetried
	encodedLargeFields []byte   // the encoded large fields, which go into the store; see wire.ExtractSpecOverflow
	changedCodeFiles   []string // the names of the changed Python files and programs

	// The state of the job when the change was prepared.
	requiredFacts uint64
	settings      *facts.JobSettings
	stages        []*workpb.StagePlan
	wasJobLive    bool
	keepsPlan     bool // the job ended with finished batches
	lacksUploads  bool // the job ended during an upload
}

// prepareRetry applies a retry request's changes to a copy of the job's definition, and validates the changed copy.
func (l *leader) prepareRetry(ctx context.Context, id model.JobID, r *pb.RetryJobRequest) (*preparedRetry, error) {
	retry := &preparedRetry{JobRetried: ledger.JobRetried{Job: id, DiscardFailedRetry: r.GetDiscardFailedRetry(), RequestID: r.GetRequestId()}}
	var suspended *workpb.BookmarkDraft
	old, err := callLoopWithJob(ctx, l, id, func(sj *state.Job) (*workpb.JobContext, error) {
		retry.requiredFacts = sj.RequiredFacts
		retry.settings = sj.Settings
		retry.wasJobLive = !sj.Phase.HasEnded()
		if err := l.checkRetriable(sj); err != nil && !wasStartedByRequest(sj, retry.RequestID) {
			return nil, err
		}
		retry.keepsPlan = !retry.wasJobLive && sj.HasReusableProgress()
		retry.lacksUploads = !retry.wasJobLive && sj.AwaitsUploads
		retry.stages = sj.Plan.GetStages()
		if sj.SuspendedRetry != nil {
			suspended = sj.SuspendedRetry.Plan.GetBookmark()
		}
		return jobDefinition(sj), nil
	})
	if err != nil {
		return nil, err
	}
	retry.DiscardFailedRetry = retry.DiscardFailedRetry || suspended != nil && l.c.hasBookmarkAdvanced(ctx, suspended)
	if old, err = l.c.overflowReader.Context(ctx, old); err != nil {
		return nil, storeReadError(err)
	}
	spec, violations := jobspec.Retried(old.Spec, r)
	if err := cmp.Or(rpc.Invalid(violations), checkUploads(r.GetPrograms(), l.c.config.MaxUploadBytes)); err != nil {
		return nil, err
	}
	files, replaced := appendChangedPrograms(old.Uploads, r.GetPrograms())
	addsFiles := len(files) > len(old.Uploads)
	if !addsFiles && proto.Equal(spec, old.Spec) {
		return retry, nil
	}
	if err := l.checkRevisedJob(ctx, retry, old, &pb.SubmitJobRequest{Spec: spec, Uploads: files, User: r.GetUser()}); err != nil {
		return nil, err
	}
	retry.changedCodeFiles = slices.Compact(slices.Sorted(slices.Values(append(replaced, changedPythonModules(old.Spec, spec)...))))
	retry.Revision, retry.encodedLargeFields = wire.BuildJobRevision(retry.settings, spec, files)
	retry.Revision.AwaitsUploads = addsFiles || retry.lacksUploads
	s := retry.Revision.Settings
	s.FormerSecrets = mergeFormerSecrets(s.FormerSecrets, old.Spec, spec)
	if !retry.keepsPlan {
		s.PlannedLimits = nil
		s.PlannedStepLimits = nil
	} else if s.PlannedLimits == nil {
		s.PlannedLimits = cmp.Or(old.Spec.Limits, &pb.Limits{})
		s.PlannedStepLimits = jobspec.AllLimits(old.Spec)
	}
	return retry, nil
}

// jobDefinition returns a job's spec and uploads. The caller must fill in their large fields with an
// overflow.Reader.
func jobDefinition(sj *state.Job) *workpb.JobContext {
	return &workpb.JobContext{Spec: wire.DecodeSpec(sj.EncodedSpec), Uploads: wire.DecodeUploads(sj.EncodedUploads), Overflow: sj.SpecOverflow()}
}

// checkRevisedJob validates the changed job in the same way as a new submission. It also checks that this kind of
// change is allowed in a retry.
func (l *leader) checkRevisedJob(ctx context.Context, retry *preparedRetry, old *workpb.JobContext, r *pb.SubmitJobRequest) error {
	caller, err := identifySubmitter(ctx, r)
	if err = cmp.Or(err, checkSubmission(r, l.c.config.InProcessWorker), checkUploads(r.Uploads, l.c.config.MaxUploadBytes)); err != nil {
		return err
	}
	name := l.jobIDs.format(retry.Job)
	isOwner := caller.user == retry.settings.User || l.c.config.InProcessWorker
	needsOwner := len(r.Uploads) > len(old.Uploads) || len(jobspec.OwnersChanges(old.Spec, r.Spec)) > 0
	conflict := jobspec.AllLimits(r.Spec).Conflict(retry.stages)
	switch planned := jobspec.PlanChanges(old.Spec, r.Spec); {
	case needsOwner && !isOwner:
		return rpc.Errorf(api.Forbidden, "only its owner, %q, may change the variables, the code or the labels of job %s: retry it without these changes", retry.settings.User, name)
	case len(planned) > 0 && retry.keepsPlan:
		return rpc.Errorf(api.Invalid, "job %s has finished batches, whose plan depends on %s: leave that as it was, or start a new job", name, strings.Join(planned, ", "))
	case conflict != "" && retry.keepsPlan:
		return rpc.Errorf(api.Invalid, "in job %s, %s: change it for both, or start a new job", name, conflict)
	case proto.Size(r) > protocol.MaxMessageBytes:
		return rpc.Errorf(api.Invalid, "with these changes, job %s has more than %d bytes: put large values in files", name, protocol.MaxMessageBytes)
	case r.Spec.Priority > old.Spec.Priority:
		return checkPriority(ctx, r.Spec)
	}
	return nil
}

// appendChangedPrograms appends new and changed programs to a job's list of uploads. It returns the extended list and the
// names of the changed programs. Objects are immutable, so a changed program gets a new entry in the list, and the
// job uses the last entry with that name.
func appendChangedPrograms(files, current []*pb.Upload) (all []*pb.Upload, replaced []string) {
	all = slices.Clip(files)
	latest := output.LatestPrograms(files)
	for n, f := range current {
		i, known := latest[f.GetName()]
		if !f.GetProgram() || known && haveSameContent(resolveDuplicateUpload(files, i), resolveDuplicateUpload(current, n)) {
			continue
		}
		f = proto.CloneOf(f)
		f.Sha256 = resolveDuplicateUpload(current, n).GetSha256()
		f.SameAs = 0
		all = append(all, f)
		if known {
			replaced = append(replaced, f.GetName())
		}
	}
	return all, replaced
}

// resolveDuplicateUpload returns the upload that holds the content of files[i]. If that file duplicates another upload, it
// returns the other upload.
func resolveDuplicateUpload(files []*pb.Upload, i int) *pb.Upload {
	return files[cmp.Or(int(files[i].GetSameAs()), i+1)-1]
}

func haveSameContent(a, b *pb.Upload) bool {
	return len(a.GetSha256()) > 0 && bytes.Equal(a.GetSha256(), b.GetSha256()) || proto.Equal(a, b)
}

// changedPythonModules names the Python files whose code differs between two versions of a job.
func changedPythonModules(before, after *pb.JobSpec) (paths []string) {
	old := jobspec.Stages(before)
	for i, stage := range jobspec.Stages(after) {
		if path, _, _ := jobspec.SplitPython(stage.GetPython()); pythonModuleVersion(stage) != pythonModuleVersion(old[i]) {
			paths = append(paths, path)
		}
	}
	return paths
}

// pythonModuleVersion returns a string that identifies the code of a stage's Python module. This is the version that the
// module declares, or else its source text. Generated modules declare a version, because their text differs in
// each run.
func pythonModuleVersion(stage *pb.Stage) string {
	text := stage.GetPythonOptions().GetModule()
	if _, rest, found := strings.Cut(text, "# millrace-version:"); found && strings.HasPrefix(stage.GetPython(), "<") {
		text, _, _ = strings.Cut(rest, "\n")
	}
	return text
}
