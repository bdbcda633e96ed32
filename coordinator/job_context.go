package coordinator

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"slices"
	"unicode/utf8"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A job context contains everything that the leases of one stage have in common, such as the spec and the stage's plan.
// The leader sends a context to each worker once, and leases refer to it by its digest, which keeps the leases small.
// Stage 0 is the planning stage, so its context contains the planner's inputs instead of a stage's plan.

// jobCache caches the messages that a job's leases need. It can be dropped at any time.
type jobCache struct {
	jobVersion uint64 // the job's FactCountAtLastReset when the other fields were decoded
	spec       *pb.JobSpec
	uploads    []*pb.Upload
	plan       *workpb.Plan
	// contextsByStage caches the result of cachedStageContext for each stage of plan.
	contextsByStage map[int]*workpb.JobContext
	loggedWarnings  map[workerWarningKey]bool // the warnings that were logged
}

// maxPreEncodedContextBytes is the size up to which a job context is encoded only once, so that all workers get
// the same bytes. The limit must stay below overflow.MaxInlineBytes, because offloadLargeFields needs to read the fields
// of larger contexts.
const maxPreEncodedContextBytes = 4 << 10

// cachedStageContext returns a stage's context for sending to workers, and caches it. A small context is returned
// pre-encoded, so only its fields Job, Digest and TraceParent can be read.
func (j *jobEntry) cachedStageContext(stage int, job, replaced *state.Job) *workpb.JobContext {
	// Drop the cache if the job was retried or restarted, or has begun a new round.
	if j.jobVersion != job.FactCountAtLastReset {
		j.jobCache = jobCache{jobVersion: job.FactCountAtLastReset}
	}
	// Drop the contexts if the job was planned or replanned.
	if j.contextsByStage == nil || j.plan != job.Plan {
		j.plan = job.Plan
		j.contextsByStage = map[int]*workpb.JobContext{}
	}
	if c := j.contextsByStage[stage]; c != nil {
		return c
	}

	c, body := j.buildStageContext(stage, job, replaced)
	// Store the encoded body as unknown fields, which protobuf sends without encoding them again.
	if len(body) <= maxPreEncodedContextBytes {
		c = &workpb.JobContext{Job: c.Job, Digest: c.Digest, TraceParent: c.TraceParent}
		c.ProtoReflect().SetUnknown(body)
	}
	j.contextsByStage[stage] = c
	return c
}

// buildStageContext builds the context of a stage. replaced is the job that this job replaces, or nil. The returned
// body is the context's encoding without the fields Digest and TraceParent.
func (j *jobEntry) buildStageContext(stage int, job, replaced *state.Job) (c *workpb.JobContext, body []byte) {
	if j.spec == nil {
		j.spec = wire.DecodeSpec(job.EncodedSpec)
	}
	j.cacheUploads(job)
	isPlanning := stage == 0

	c = &workpb.JobContext{
		Job:            uint64(j.id),
		JobId:          j.name,
		User:           job.Settings.User,
		Spec:           j.spec,
		Overflow:       job.LargeSpecFieldsObject(),
		PlanOnly:       job.PlanOnly,
		Uploads:        j.uploads,
		RetryNumber:    job.RetryNumber(),
		RepairMode:     job.OutputRepairMode(),
		EarlierCommits: job.OutputCommits,
	}
	if retrySkipsCommittedFiles(job, j.spec) {
		c.Spec = specWithSkipExisting(j.spec)
	}
	if first := job.Settings.WriterJob; first != 0 {
		c.WriterId = j.idCodec.format(model.JobID(first))
	}
	// A retry that keeps finished batches must be planned with the limits of the first plan.
	if limits := job.Settings.PlannedLimits; limits != nil && (isPlanning || job.StagePlan(stage).Replans) {
		c.Spec = model.ShallowCopy(c.Spec)
		c.Spec.Limits = limits
		c.PlannedStepLimits = job.Settings.PlannedStepLimits
		c.PlannedStepNeeds = job.Settings.PlannedStepNeeds
	}

	// Add the planner's inputs, or the part of the plan that this stage runs.
	if isPlanning || model.IsScanStage(job.StagePlan(stage)) {
		c.FileList = wire.FileListReference(job.Plan)
	}
	if isPlanning {
		c.Plan = planInheritedFromEarlierRun(job, replaced)
		c.NoAsyncFunctions = job.Settings.NoAsyncFunctions
		c.Widenings = job.FailureRequiringWiderTypes.GetWidenings()
		c.Groups = slices.DeleteFunc(slices.Clone(job.Settings.Groups), func(name string) bool { return !utf8.ValidString(name) })
		// A retry uses a file list only if the first plan did, so that the two plans can be compared.
		c.MayUseFileList = job.Plan == nil || job.Plan.FileList != nil
	} else {
		c.Plan = wire.CopyPlanWithoutInputs(job.Plan, nil)
		c.Stage = job.StagePlan(stage)
		c.IsRetriable = c.Stage.GetCommits() && job.CanRetryDeadLetters()
	}

	// Add what only some kinds of stage need.
	if c.Stage.GetCommits() {
		c.IsIncomplete = job.IsResultIncomplete()
		c.OmittedRecords = job.OmittedRecordsForBookmark()
	}
	// If the bookmark records the values of earlier runs, stage 1 of a retried job checks the files that hold
	// these values.
	readsValues := stage == 1 && protocol.TracksItemsByValue(job.Plan.GetBookmark())
	if (c.Stage.GetCommits() || readsValues) && job.LastRetriedAt != 0 {
		c.SubmittedUnixNanos = int64(job.SubmittedAt.Add(j.wallClockSkew))
	}
	if step := model.RepeatStep(c.Stage); step != nil {
		c.Stage = proto.CloneOf(c.Stage)
		model.RepeatStep(c.Stage).Round = job.CurrentIterationRound(step)
	} else if c.GetStage().GetReplans() {
		c.Plan.Stages = job.Plan.Stages
	}

	body = model.MustMarshal(c)
	sum := sha256.Sum256(body)
	c.Digest = hex.EncodeToString(sum[:])
	c.TraceParent = j.trace.traceParent
	return c, body
}

// planInheritedFromEarlierRun returns the parts of earlier plans that a job's planner must keep, or nil. replaced is
// the job that this job replaces, or nil.
func planInheritedFromEarlierRun(job, replaced *state.Job) (kept *workpb.Plan) {
	// Send the plan of the replaced job, so that the new job keeps its column types.
	if replaced != nil && replaced.Plan != nil {
		kept = wire.CopyPlanWithoutInputs(replaced.Plan, nil)
	}

	// An earlier commit has changed the output folder. Send parts of the first plan, so that the retry still gets
	// the same stages.
	if len(job.OutputCommits) > 0 {
		kept = &workpb.Plan{FileEncoding: job.Plan.GetFileEncoding(), Bookmark: job.Plan.GetBookmark()}
		// Keep the first plan's partitions too, because the topics may have changed since then.
		if p := job.Plan; len(p.GetPartitions()) > 0 {
			kept.Partitions = p.Partitions
			kept.Format = p.Format
			kept.Columns = p.Columns
		}
	}

	// A retry must write the results of Go functions in the form of those that it keeps. The planner recognizes an
	// earlier plan by its format, and assumes follows_go_json if there is none.
	keepsResults := job.ProgressBeforeRetry != nil || len(job.OutputCommits) > 0
	if keepsResults && model.CallsGoFunction(job.Plan) && !job.Plan.GetFollowsGoJson() {
		kept = cmp.Or(kept, &workpb.Plan{})
		kept.ResultFormat = job.Plan.GetResultFormat()
		kept.FollowsGoJson = false
	}

	// Pin the snapshots of the tables, which may have changed since the first plan.
	if pinned := slices.Concat(job.Plan.GetSnapshots(), job.PinnedTableSnapshots); len(pinned) > 0 {
		kept = cmp.Or(kept, &workpb.Plan{})
		kept.Snapshots = pinned
		kept.LakeSchema = job.Plan.GetLakeSchema()
	}
	return kept
}

// cacheUploads decodes and caches the list of files that the job's client uploads.
func (j *jobEntry) cacheUploads(job *state.Job) {
	if j.uploads == nil && len(job.EncodedUploads) > 0 {
		j.uploads = wire.DecodeUploads(job.EncodedUploads)
	}
}
