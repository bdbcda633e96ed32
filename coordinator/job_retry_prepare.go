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
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// preparedRetry is a validated request to retry a job. It is prepared outside the event loop, because the job's spec
// may have to be read from the store.
type preparedRetry struct {
	ledger.JobRetried
	encodedLargeSpecFields []byte   // the encoded large fields, which go into the store; see wire.ExtractLargeSpecFields
	changedCodeFiles       []string // the names of the changed Python files and programs

	// The state of the job when the retry was prepared.
	jobVersion           uint64
	settings             *facts.JobSettings
	stages               []*workpb.StagePlan
	wasJobUnfinished     bool
	reusesExistingPlan   bool // the job ended with finished batches
	mayPlanStreamAgain   bool // see state.Job.MayPlanStreamAgain
	hasIncompleteUploads bool // the job ended during an upload
}

// prepareRetry applies a retry request's changes to a copy of the job's definition, and validates the changed copy. The
// result has a Revision only if the request changes something.
func (l *leader) prepareRetry(ctx context.Context, id model.JobID, r *pb.RetryJobRequest) (*preparedRetry, error) {
	retry := &preparedRetry{JobRetried: ledger.JobRetried{
		Job:                id,
		DiscardFailedRetry: r.GetDiscardFailedRetry(),
		RequestID:          r.GetRequestId(),
	}}

	// Copy the job's state and definition.
	var suspendedDraft *workpb.BookmarkDraft
	old, err := runOnEventLoopWithJob(ctx, l, id, func(job *state.Job) (*workpb.JobContext, error) {
		retry.jobVersion = job.FactCountAtLastReset
		retry.settings = job.Settings
		retry.wasJobUnfinished = !job.Phase.HasEnded()
		if err := l.checkRetriable(job); err != nil && !wasStartedByRequest(job, retry.RequestID) {
			return nil, err
		}
		retry.reusesExistingPlan = !retry.wasJobUnfinished && job.HasReusableProgress()
		retry.mayPlanStreamAgain = job.MayPlanStreamAgain()
		retry.hasIncompleteUploads = !retry.wasJobUnfinished && job.AwaitsUploads
		retry.stages = job.Plan.GetStages()
		if job.FailedRetryProgress != nil {
			suspendedDraft = job.FailedRetryProgress.Plan.GetBookmark()
		}
		return jobDefinition(job), nil
	})
	if err != nil {
		return nil, err
	}
	// An earlier, suspended retry can't be resumed once another job has committed to its bookmark.
	if !retry.DiscardFailedRetry && suspendedDraft != nil {
		retry.DiscardFailedRetry = l.c.hasBookmarkAdvanced(ctx, suspendedDraft)
	}
	old, err = l.c.overflowReader.RestoreJobContext(ctx, old)
	if err != nil {
		return nil, storeReadError(err)
	}

	// Apply the request's changes, and validate the result.
	toRequestField := func(field string) string { return jobspec.RetryRequestField(r, field) }
	spec, faults := jobspec.ApplyRetryChanges(old.Spec, r)
	if err := rpc.ValidationError(faults); err != nil {
		return nil, rpc.RenameFields(err, toRequestField)
	}
	if err := checkUploads("programs", r.GetPrograms(), l.c.config.MaxUploadBytes); err != nil {
		return nil, err
	}
	uploads, changedPrograms := appendChangedPrograms(old.Uploads, r.GetPrograms())
	addsUploads := len(uploads) > len(old.Uploads)
	if !addsUploads && proto.Equal(spec, old.Spec) {
		return retry, nil
	}
	plansAgain := retry.mayPlanStreamAgain && len(jobspec.ChangedReadingOptions(old.Spec, spec)) > 0
	if plansAgain {
		retry.reusesExistingPlan = false
	}
	revised := &pb.SubmitJobRequest{Spec: spec, Uploads: uploads, User: r.GetUser()}
	if err := l.checkJobChangesForRetry(ctx, retry, old, revised); err != nil {
		return nil, rpc.RenameFields(err, toRequestField)
	}

	// Build the revision.
	changedCode := slices.Concat(changedPrograms, changedPythonModules(old.Spec, spec))
	retry.changedCodeFiles = slices.Compact(slices.Sorted(slices.Values(changedCode)))
	retry.Revision, retry.encodedLargeSpecFields = wire.BuildJobRevision(retry.settings, spec, uploads)
	retry.Revision.AwaitsUploads = addsUploads || retry.hasIncompleteUploads
	retry.Revision.PlansAgain = plansAgain
	settings := retry.Revision.Settings
	settings.FormerSecrets = collectReplacedSecrets(settings.FormerSecrets, old.Spec, spec)

	if retry.reusesExistingPlan {
		keepPlannedLimits(settings, old.Spec)
	} else {
		settings.PlannedLimits = nil
		settings.PlannedStepLimits = nil
		settings.PlannedStepNeeds = nil
	}
	return retry, nil
}

// keepPlannedLimits saves in a revised job's settings the limits and resources with which the job was first planned,
// because its finished batches depend on them. old is the job's spec before this revision.
func keepPlannedLimits(settings *facts.JobSettings, old *pb.JobSpec) {
	if settings.PlannedLimits == nil {
		settings.PlannedLimits = cmp.Or(old.Limits, &pb.Limits{})
		settings.PlannedStepLimits = jobspec.NewLimitsByStep(old)
		settings.PlannedStepNeeds = jobspec.NewNeedsByStep(old)
	}
}

// jobDefinition returns a job's spec and uploads. The caller must fill in their large fields with an
// overflow.Reader.
func jobDefinition(job *state.Job) *workpb.JobContext {
	return &workpb.JobContext{
		Spec:     wire.DecodeSpec(job.EncodedSpec),
		Uploads:  wire.DecodeUploads(job.EncodedUploads),
		Overflow: job.LargeSpecFieldsObject(),
	}
}

// checkJobChangesForRetry validates the changed job in the same way as a new submission. It also checks that this kind
// of change is allowed in a retry.
func (l *leader) checkJobChangesForRetry(ctx context.Context, retry *preparedRetry, old *workpb.JobContext, r *pb.SubmitJobRequest) error {
	caller, err := identifySubmitter(ctx, r.GetUser())
	if err != nil {
		return err
	}
	if err := checkSubmission(r); err != nil {
		return err
	}
	if err := checkUploads("programs", r.Uploads, l.c.config.MaxUploadBytes); err != nil {
		return err
	}

	name := l.idCodec.format(retry.Job)
	isOwner := caller.user == retry.settings.User || l.c.config.InProcessWorker
	needsOwner := len(r.Uploads) > len(old.Uploads) || len(jobspec.OwnerOnlyChanges(old.Spec, r.Spec)) > 0
	limitConflict := jobspec.NewLimitsByStep(r.Spec).FindConflict(retry.stages)
	planChanges := jobspec.ChangesRequiringReplan(old.Spec, r.Spec)
	readingChanges := jobspec.ChangedReadingOptions(old.Spec, r.Spec)
	switch {
	case len(readingChanges) > 0 && !retry.mayPlanStreamAgain:
		return rpc.InvalidFieldf("spec."+readingChanges[0], "a retry can change %s only for a stream that has processed nothing: "+
			"leave it out, or start a new job", readingChanges[0])
	case needsOwner && !isOwner:
		return rpc.Errorf(api.Forbidden, "only its owner, %q, may change the variables, the code or the labels of job %s: retry it without these changes", retry.settings.User, name)
	case len(planChanges) > 0 && retry.reusesExistingPlan:
		return rpc.InvalidFieldf("spec."+planChanges[0], "job %s has finished batches, whose plan depends on %s: leave that as it was, or start a new job", name, strings.Join(planChanges, ", "))
	case limitConflict != "" && retry.reusesExistingPlan:
		return rpc.InvalidFieldf("spec", "in job %s, %s: change it for both, or start a new job", name, limitConflict)
	case retry.reusesExistingPlan && changesSharedSlotResources(retry.stages, r.Spec):
		return rpc.InvalidFieldf("spec", "job %s has finished batches of an async or threaded function, whose batches share a slot, "+
			"so its cores and memory can't change: leave --cpus and --memory as they were, or start a new job", name)
	case proto.Size(r) > protocol.MaxMessageBytes:
		return rpc.Errorf(api.Invalid, "with these changes, job %s has more than %d bytes: put large values in files", name, protocol.MaxMessageBytes)
	case r.Spec.Priority > old.Spec.Priority:
		return checkPriority(ctx, r.Spec)
	}
	return nil
}

// changesSharedSlotResources reports whether a spec changes the resources of a planned stage whose leases share slots.
// Most of those leases have no slot of their own, so they could not provide the new resources.
func changesSharedSlotResources(stages []*workpb.StagePlan, spec *pb.JobSpec) bool {
	needs := jobspec.NewNeedsByStep(spec)
	return slices.ContainsFunc(stages, func(s *workpb.StagePlan) bool { return s.GetCalls().GetShared() && needs.ChangesStage(s) })
}

// appendChangedPrograms appends new and changed programs to a job's list of uploads. It returns the extended list and
// the names of the changed programs. Objects are immutable, so a changed program gets a new entry in the list, and the
// job uses the last entry with that name.
func appendChangedPrograms(existing, requested []*pb.Upload) (all []*pb.Upload, replaced []string) {
	all = slices.Clip(existing)
	latest := jobdata.LatestProgramUploads(existing)
	for i, upload := range requested {
		if !upload.GetProgram() {
			continue
		}
		content := resolveDuplicateUpload(requested, i)
		previous, isKnown := latest[upload.GetName()]
		if isKnown && haveSameContent(resolveDuplicateUpload(existing, previous), content) {
			continue
		}

		upload = proto.CloneOf(upload)
		upload.Sha256 = content.GetSha256()
		upload.SameAs = 0 // it referred to a position in the request's list
		all = append(all, upload)
		if isKnown {
			replaced = append(replaced, upload.GetName())
		}
	}
	return all, replaced
}

// resolveDuplicateUpload returns the upload that holds the content of files[i]. If that file duplicates another upload,
// it returns the other upload.
func resolveDuplicateUpload(files []*pb.Upload, i int) *pb.Upload {
	return files[originalUploadIndex(files, i)]
}

func haveSameContent(a, b *pb.Upload) bool {
	haveSameHash := len(a.GetSha256()) > 0 && bytes.Equal(a.GetSha256(), b.GetSha256())
	return haveSameHash || proto.Equal(a, b)
}

// changedPythonModules names the Python files whose code differs between two versions of a job.
func changedPythonModules(before, after *pb.JobSpec) (paths []string) {
	old := jobspec.FlattenedStages(before)
	for i, stage := range jobspec.FlattenedStages(after) {
		if pythonModuleVersion(stage) != pythonModuleVersion(old[i]) {
			path, _, _ := jobspec.ParsePythonReference(stage.GetPython())
			paths = append(paths, path)
		}
	}
	return paths
}

// pythonModuleVersion returns a string that identifies the code of a stage's Python module. This is the version that
// the module declares, or else its source text. Generated modules declare a version, because their text differs in each
// run.
func pythonModuleVersion(stage *pb.Stage) string {
	text := stage.GetPythonOptions().GetModule()
	isGenerated := strings.HasPrefix(stage.GetPython(), "<")
	if _, rest, found := strings.Cut(text, "# millrace-version:"); found && isGenerated {
		text, _, _ = strings.Cut(rest, "\n")
	}
	return text
}
